"""Repair of event streams: requests for missing events, and when to give them up.

The member that announced the events is asked first, for it has them; then the origin and other
members in turn. Only the origin knows where a stream begins. Requests go on as long as events come
in; after `PATIENCE` without any, the missing ones are given up.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from coterie.gossip.member import Claim
from coterie.gossip.peer_context import Shared
from coterie.gossip.wire.user_messages import Lacking, encode_user

from .event_stream import EventStream

PATIENCE = 25
"""The gossip intervals without progress after which missing events are given up."""

MAX_GAPS = 64
"""The most origins that are repaired at the same time. It also bounds the buffer of early events,
to `MAX_GAPS` times `MAX_WAITING`.
"""

ASKED = 32
"""The most events in one request: their datagrams fit the default receive buffer of a socket. When
all have come, the next request follows at once."""


@dataclass(slots=True)
class Gap:
    """The missing events of one origin."""

    teller: str
    since: int
    due: int
    at: int
    """The lowest missing number at the last progress; 0 while the beginning is unknown."""
    tries: int = 0
    asked: tuple[int, ...] = ()


class Repair:
    """Requests what `streams` lack; `give_up(origin, stream, teller, now)` ends a repair."""

    def __init__(
        self,
        shared: Shared,
        streams: Mapping[str, EventStream],
        give_up: Callable[[str, EventStream, str, int], None],
    ) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Repair)
        self._random = shared.random.stream("repair")
        self._outbox = shared.outbox
        self._streams = streams
        self._give_up = give_up
        self._gaps: dict[str, Gap] = {}

    def has_room(self, origin: str) -> bool:
        """Whether events of this origin may wait for others."""
        return origin in self._gaps or len(self._gaps) < MAX_GAPS

    def asked_for(self, origin: str, sequence: int) -> bool:
        gap = self._gaps.get(origin)
        return gap is not None and sequence in gap.asked

    def lack(self, origin: str, stream: EventStream, teller: str, now: int) -> None:
        """Request missing events of this origin, if they have not come after a moment."""
        gap, at = self._gaps.get(origin), stream.next or 0
        interval = self._timing.gossip_interval
        if gap is None:
            if len(self._gaps) >= MAX_GAPS:
                return
            # The beginning comes only from the origin, and only on request: do not wait for it.
            pause = interval // 4 if at else min(self._timing.push_delay, interval)
            self._gaps[origin] = Gap(teller, now, now + pause, at)
        elif gap.at != at:  # what was asked for comes in: ask for the rest sooner
            gap.at, gap.since, gap.tries = at, now, 0
            whole = len(gap.asked) == ASKED and at > gap.asked[-1]
            gap.due = now if whole else now + interval // 4
        self._plan()

    def stop(self, origin: str) -> None:
        """Nothing of this origin is missing any more."""
        self._gaps.pop(origin, None)

    def _plan(self) -> None:
        if self._gaps:
            due = min(gap.due for gap in self._gaps.values())
            self._timers.set("missing events", due, self._ask)

    def _ask(self, now: int) -> None:
        """Request the missing events that are due, or give them up."""
        for origin, gap in list(self._gaps.items()):
            if gap.due > now:
                continue
            stream = self._streams[origin]
            if now - gap.since > PATIENCE * self._timing.gossip_interval:
                del self._gaps[origin]
                self._give_up(origin, stream, gap.teller, now)
                continue
            asked = self._whom(origin, stream, gap)
            if asked is not None:
                gap.asked = stream.missing(ASKED)
                frame = encode_user(Lacking(origin, stream.boot, gap.asked))
                self._outbox.send(asked, frame)
            gap.tries += 1
            gap.due = now + self._timing.gossip_interval
        self._plan()

    def _whom(self, origin: str, stream: EventStream, gap: Gap) -> Claim | None:
        """The member to ask: first the one that told of the events, then the origin and others in
        turn.
        """
        if stream.next is None or gap.tries % 2:
            return self._membership.get(origin)
        if gap.tries == 0:
            return self._membership.get(gap.teller)
        others = self._membership.others()
        return self._random.choice(others) if others else None

    def check(self) -> None:
        assert len(self._gaps) <= MAX_GAPS, "too many origins are asked for"
        assert not self._gaps or "missing events" in self._timers, (
            "no timer requests what is missing"
        )
        for name, stream in self._streams.items():
            assert not stream.waiting or name in self._gaps, f"no request for events of {name}"
