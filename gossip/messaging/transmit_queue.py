"""The transmit-limited queue for user events. `members/rumors.py` is the equivalent for claims.

Events with the fewest transmissions are sent first, and each event is sent a limited number of
times. Unlike claims, events never replace each other. A full queue drops the most-transmitted
event, which has spread furthest. Members that miss the event recover it through gap repair.
"""

from sortedcontainers import SortedDict

MAX_QUEUED_EVENTS = 512
"""Maximum number of queued events: roughly what eight origins may send simultaneously."""

MIN_EVENT_BYTES = 16
"""Minimum size of an encoded event. The search for a fitting event stops below this capacity."""


class TransmitQueue:
    """Encoded events that are waiting to be piggybacked."""

    def __init__(self) -> None:
        self.frames: SortedDict[tuple[int, int], bytes] = SortedDict()
        """The frames, sorted by transmit count and then by insertion order."""
        self._sequence = 0
        self.dropped = 0
        """Number of events dropped before reaching their transmit limit."""

    def __len__(self) -> int:
        return len(self.frames)

    def add(self, frame: bytes, transmits: int) -> None:
        """Queue an event that has already been sent `transmits` times."""
        self._sequence += 1
        self.frames[transmits, self._sequence] = frame
        if len(self.frames) > MAX_QUEUED_EVENTS:
            self.frames.popitem()
            self.dropped += 1

    def take(self, capacity: int, limit: int) -> list[bytes]:
        """Return frames of up to `capacity` bytes in total, and count them as transmitted.

        A frame is removed after `limit` transmissions. A frame that does not fit is skipped, and
        waits for a datagram with more free space.
        """
        taken: list[tuple[int, int]] = []
        for key, frame in self.frames.items():
            if len(frame) <= capacity:
                capacity -= len(frame)
                taken.append(key)
            elif capacity < MIN_EVENT_BYTES:
                break
        frames = [self.frames.pop(key) for key in taken]
        for (transmits, _), frame in zip(taken, frames, strict=True):
            if transmits + 1 < limit:
                self._sequence += 1
                self.frames[transmits + 1, self._sequence] = frame
        return frames
