"""Reassembles large events from their parts, which must already be in order."""

from collections import Counter, OrderedDict
from collections.abc import Callable

from coterie.gossip.wire.user_messages import Event, EventPart, SequencedMessage, join_parts

MAX_PARTIAL_EVENTS = 256
"""Maximum number of partially received events, about 17 MiB in total. The event with the least
recent progress is evicted first, and reported as lost.
"""


class Reassembler:
    """Holds one partial event per origin. `on_lost` gets the origin of an evicted event."""

    def __init__(self, *, on_lost: Callable[[str], None], counts: Counter[str]) -> None:
        self._on_lost = on_lost
        self._counts = counts
        self.partial_events: OrderedDict[str, list[EventPart]] = OrderedDict()

    def add(self, event: SequencedMessage) -> Event | None:
        """Add the next event or part from an origin, and return the event if it is complete.

        Return None while parts are outstanding, or if the first parts of the event were lost.
        """
        parts = self.partial_events.pop(event.origin, [])
        if not isinstance(event, EventPart):
            return event
        if event.part_index != len(parts) or (parts and parts[0].last != event.last):
            return None
        parts.append(event)
        if event.part_index + 1 == event.total:
            complete = join_parts(event, b"".join([part.data for part in parts]))
            self._counts["malformed" if complete is None else "in parts"] += 1
            return complete
        self.partial_events[event.origin] = parts
        if len(self.partial_events) > MAX_PARTIAL_EVENTS:
            origin, _ = self.partial_events.popitem(last=False)
            self._on_lost(origin)
        return None

    def drop(self, origin: str) -> int:
        """Discard the partial event from `origin`, and return the number of discarded parts."""
        return len(self.partial_events.pop(origin, ()))

    def check(self) -> None:
        assert len(self.partial_events) <= MAX_PARTIAL_EVENTS, "too many partial events"
