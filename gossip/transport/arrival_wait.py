"""Lets a requester wait for data that is arriving, without waiting forever for unrelated data."""

from __future__ import annotations

from .transport import Transport


class ArrivalWait:
    """Waits for at most `max_frames` frames from a member, however long each of them takes."""

    def __init__(self, transport: Transport, max_frames: int) -> None:
        self._transport = transport
        self._max_frames = max_frames
        self._frames = 0
        self._frame: int | None = None

    def reset(self) -> None:
        """Start counting again, because the awaited data has made progress."""
        self._frames, self._frame = 0, None

    def should_wait(self, name: str, now: int) -> bool:
        """Return whether the data that is arriving from the member `name` is worth waiting for."""
        if not self._transport.is_arriving(name, now):
            return False
        frame = self._transport.arriving_frame(name)
        self._frames += frame is None or frame != self._frame
        self._frame = frame
        return self._frames <= self._max_frames
