"""The transmit-limited queue for events of users, as `members/rumors.py` is for claims.

The least-sent event goes first, and each a limited number of times. Unlike a claim, an event never
replaces another. Beyond a bound the most-sent is dropped: it has travelled furthest, and members
that miss it request it.
"""

from __future__ import annotations

from sortedcontainers import SortedDict

MAX_QUEUED = 512
"""The most events in the queue: about what eight origins may send at once."""


SMALLEST = 16
"""The least bytes of an event: with less room, the search for one that fits ends."""


class TransmitQueue:
    """Frames of events, each with how often it was sent."""

    def __init__(self) -> None:
        self.frames: SortedDict[tuple[int, int], bytes] = SortedDict()
        """By how often each was sent, and in the order of arrival."""
        self._number = 0
        self.dropped = 0
        """How many were dropped before they had been sent as often as they should."""

    def __len__(self) -> int:
        return len(self.frames)

    def add(self, frame: bytes, sent: int) -> None:
        """Pass on this event, which was sent so many times already."""
        self._number += 1
        self.frames[sent, self._number] = frame
        if len(self.frames) > MAX_QUEUED:
            self.frames.popitem()
            self.dropped += 1

    def take(self, room: int, limit: int) -> list[bytes]:
        """Frames that fit into `room` bytes, least-sent first; each is dropped once it was sent
        `limit` times. One that does not fit is passed over: it gets its turn in an emptier
        datagram.
        """
        taken: list[tuple[int, int]] = []
        for place, frame in self.frames.items():
            if len(frame) <= room:
                room -= len(frame)
                taken.append(place)
            elif room < SMALLEST:
                break
        frames = [self.frames.pop(place) for place in taken]
        for (sent, _), frame in zip(taken, frames, strict=True):
            if sent + 1 < limit:
                self._number += 1
                self.frames[sent + 1, self._number] = frame
        return frames
