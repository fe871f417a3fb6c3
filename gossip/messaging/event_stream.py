"""The events of one origin at another member: a reorder buffer that delivers each once, in order. A
part of a large event is an event here.

`next` is the lowest number that was not delivered yet; it is None until the origin has said where
the stream begins for this member. Early events wait. Delivered and waiting events are *kept* in
their encoded form, for members that lack them.

This module knows no time and no network; `repair` decides which member to ask, and when to give up.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from sortedcontainers import SortedDict

from coterie.gossip.wire.user_messages import Numbered, Part

MAX_KEPT = 2048
"""The most events of one origin that are kept: more than it may send in a gossip interval."""

MAX_KEPT_BYTES = 512 * 1024
"""The most bytes that are kept of one origin: more than it may send in a gossip interval."""

MAX_WAITING = 256
"""The most events of one origin that wait for earlier ones: three of the largest."""

CALM = 5
"""The most events of an origin in a gossip interval that are passed on one by one; further ones are
a burst, which travels packed and without detours: see `bursts`."""


@dataclass(slots=True)
class EventStream:
    """What is known of one boot of an origin."""

    boot: int
    next: int | None = None
    greatest: int = 0
    """The greatest number that is known to exist."""
    kept: SortedDict[int, bytes] = field(default_factory=SortedDict)
    kept_bytes: int = 0
    waiting: dict[int, Numbered] = field(default_factory=dict)
    _interval: int = 0
    """The latest gossip interval in which events came, and how many in it and in the one before."""
    _came: tuple[int, int] = (0, 0)

    @property
    def lacking(self) -> bool:
        """Whether known events are missing, or the beginning is unknown."""
        return self.next is None or self.next <= self.greatest

    def is_news(self, sequence: int) -> bool:
        """Whether this event is neither delivered nor waiting."""
        return sequence not in self.waiting and (self.next is None or sequence >= self.next)

    def hear_of(self, sequence: int) -> None:
        """Note that an event with this number exists."""
        self.greatest = max(self.greatest, sequence)

    def is_burst(self, interval: int) -> bool:
        """Count an event that comes in the gossip interval of this number; True when there were too
        many lately to pass on each.
        """
        now, before = self._came
        if interval != self._interval:
            now, before = 0, now if interval == self._interval + 1 else 0
            self._interval = interval
        self._came = now + 1, before
        return now >= CALM or before > CALM

    def take(self, event: Numbered, frame: bytes) -> bool:
        """Add a new event. False when there is no room: too many earlier ones wait."""
        self.hear_of(event.last if isinstance(event, Part) else event.sequence)
        if event.sequence != self.next and len(self.waiting) >= MAX_WAITING:
            furthest = max(self.waiting)
            if event.sequence > furthest:
                return False
            del self.waiting[furthest]  # it will be asked for again, when its turn comes
        self.waiting[event.sequence] = event
        self.keep(event.sequence, frame)
        return True

    def keep(self, sequence: int, frame: bytes) -> None:
        """Keep an event for members that lack it."""
        self.kept_bytes += len(frame) - len(self.kept.get(sequence, b""))  # it may come again
        self.kept[sequence] = frame
        while len(self.kept) > MAX_KEPT or self.kept_bytes > MAX_KEPT_BYTES:
            self.kept_bytes -= len(self.kept.popitem(0)[1])

    def begin(self, sequence: int) -> None:
        """Begin the stream with this event; earlier ones are not meant for this member."""
        if self.next is None:
            self.next = sequence
            self.greatest = max(self.greatest, sequence - 1)
            self.waiting = {at: event for at, event in self.waiting.items() if at >= sequence}

    def ready(self) -> Iterator[Numbered]:
        """Take the events that can be delivered now, in order."""
        while self.next is not None and self.next in self.waiting:
            event = self.waiting.pop(self.next)
            self.next += 1
            yield event

    def missing(self, limit: int) -> tuple[int, ...]:
        """The lowest missing numbers."""
        found: list[int] = []
        if self.next is not None:
            at = self.next
            while at <= self.greatest and len(found) < limit:
                if at not in self.waiting:
                    found.append(at)
                at += 1
        return tuple(found)

    def skip(self, to: int | None = None) -> int:
        """Give up the missing events before `to`, or before the next one that waits; returns their
        number.
        """
        begin = 1 if self.next is None else self.next
        following = min(self.waiting, default=self.greatest + 1)
        target = following if to is None else min(to, following)
        self.next = max(begin, target)
        self.greatest = max(self.greatest, self.next - 1)
        return self.next - begin

    def check(self) -> None:
        assert len(self.kept) <= MAX_KEPT, "too many events are kept"
        assert self.kept_bytes == sum(map(len, self.kept.values())), "their size is out of step"
        assert len(self.waiting) <= MAX_WAITING, "too many events wait"
        assert self.next is None or self.next not in self.waiting, "an event was not delivered"
        assert self.next is None or self.next <= self.greatest + 1, "delivered beyond what there is"
