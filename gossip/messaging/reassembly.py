"""Puts the parts of large events together, after they have been brought into order."""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable

from coterie.gossip.wire.user_messages import Event, Numbered, Part, join_parts

MAX_BEGUN = 256
"""The most origins with an event of which some parts have come: for some 17 MiB. Beyond that the
one whose last part came first is lost."""


class Assembly:
    """The events that have begun to arrive, at most one of each origin; `lost` gets the origin of
    one that is given up for want of room.
    """

    def __init__(self, *, lost: Callable[[str], None], counts: Counter[str]) -> None:
        self._lost = lost
        self._counts = counts
        self.begun: OrderedDict[str, list[Part]] = OrderedDict()

    def add(self, event: Numbered) -> Event | None:
        """The event that is whole with this one, the next of its origin. None while parts are to
        come, and for the rest of an event whose beginning was lost.
        """
        before = self.begun.pop(event.origin, [])
        if not isinstance(event, Part):
            return event
        if event.place != len(before) or (before and before[0].last != event.last):
            return None
        before.append(event)
        if event.place + 1 == event.total:
            whole = join_parts(event, b"".join([part.data for part in before]))
            self._counts["malformed" if whole is None else "in parts"] += 1
            return whole
        self.begun[event.origin] = before
        if len(self.begun) > MAX_BEGUN:
            self._lost(self.begun.popitem(last=False)[0])
        return None

    def drop(self, origin: str) -> None:
        """The rest of the event that has begun is lost."""
        self.begun.pop(origin, None)

    def check(self) -> None:
        assert len(self.begun) <= MAX_BEGUN, "too many events have begun to arrive"
