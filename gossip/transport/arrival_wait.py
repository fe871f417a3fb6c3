"""Lets a requester wait for data that is arriving, without waiting forever for unrelated data."""

from .transport import Transport


class ArrivalWait:
    """Waits for at most `max_frames` frames from a member, however long each of them takes."""

    def __init__(self, transport: Transport, max_frames: int) -> None:
        self._transport = transport
        self._max_frames = max_frames
        self._frame_count = 0
        self._current_frame: int | None = None

    def reset(self) -> None:
        """Start counting again, because the awaited data has made progress."""
        self._frame_count = 0
        self._current_frame = None

    def try_extend(self, name: str, now: int) -> bool:
        """Count the frame that is arriving from `name`, and return whether to keep waiting."""
        if not self._transport.is_arriving(name, now):
            return False
        frame = self._transport.arriving_frame(name)
        if frame is None or frame != self._current_frame:
            self._frame_count += 1
        self._current_frame = frame
        return self._frame_count <= self._max_frames
