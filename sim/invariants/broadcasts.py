"""Compares the broadcasts, queries and answers that members deliver with those that were sent.

The checker records every event with its content, and the processes that its origin knew as members
at that moment: each of these is owed the event. A process must deliver the events of an origin in
order, each at most once, and only events that were sent. When it skips some, it must have reported
at least as many as lost; of a large event each lost part counts. Whether all owed events have
arrived can only be decided once the network works again: see `owed`.

A query counts as an event for the members that it addresses. Each of them answers it at most once;
its answer arrives unchanged, and before the query ends. A query ends when all addressed members
that are running have answered, at the latest at its deadline.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from coterie.gossip import Peer, QueryAnswered, QueryAsked, QueryDone, UserEvent, UserEventsLost
from coterie.gossip.member import State
from coterie.gossip.messaging.queries import FIRST_CALL
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report
from coterie.sim.invariants.membership import Process

CALM_BOUND = SECOND
"""Limit on the delivery time of an event or an answer in a run without faults: far longer than it
takes."""


class Said(NamedTuple):
    """One event, as its origin sent it."""

    at: int
    topic: str
    payload: Any
    owed: tuple[Process, ...]
    """The processes that must deliver it: addressed, and members in the origin's table then."""
    only: Collection[str]
    """The names of the addressed members; empty for all."""


@dataclass(slots=True)
class Heard:
    """The events of one process of an origin that one process delivered."""

    last: int = 0
    """The greatest number delivered."""
    lost: int = 0
    """Events reported as lost since the last delivery."""
    numbers: dict[int, None] = field(default_factory=dict)


class BroadcastsChecker:
    """Checks the delivery of every broadcast and query."""

    def __init__(
        self,
        hosts: Sequence[Host],
        report: Report,
        process: Callable[[str, int], Process | None],
    ) -> None:
        self._hosts = hosts
        self._report = report
        self._process = process
        self._said: dict[Process, dict[int, Said]] = {}
        """By origin, and by number."""
        self._heard: dict[Process, dict[Process, Heard]] = {}
        """By receiver, and by origin."""
        self._told_lost: dict[tuple[int, int, str], int] = {}
        """Events reported as lost, by host and boot of the receiver, and name of the origin."""

    def said(
        self,
        host: Host,
        peer: Peer,
        number: int,
        topic: str,
        payload: Any,
        now: int,
        only: Collection[str] = (),
        *,
        is_filtered: bool = False,
    ) -> None:
        """A user sends a broadcast or a query, to all or to `only` some. Call this before any
        process delivers it. A query that `is_filtered` by tags is owed to no particular member.
        """
        known = {
            (claim.name, claim.epoch)
            for claim in peer._membership.claims()
            if claim.state in (State.ALIVE, State.SUSPECT)
        }
        owed = tuple(
            (other.index, other.boots)
            for other in self._hosts
            if other.peer is not None
            and other.running
            and (other.member, other.peer._membership.me.epoch) in known
            and (not only or other.member in only)
        )
        if is_filtered or number > FIRST_CALL:  # a direct query is not repaired or ordered
            owed = ()
        origin = host.index, host.boots
        self._said.setdefault(origin, {})[number] = Said(now, topic, payload, owed, only)

    def lost(self, host: Host, effect: UserEventsLost) -> None:
        """A process reported events as lost to its user."""
        key = host.index, host.boots, effect.origin
        self._told_lost[key] = self._told_lost.get(key, 0) + effect.missed
        for (index, _), heard in self._heard.get(key[:2], {}).items():
            if self._hosts[index].member == effect.origin:
                heard.lost += effect.missed

    def heard(self, host: Host, event: UserEvent | QueryAsked, now: int) -> None:
        """A process delivered a broadcast or a query to its user."""
        if isinstance(event, QueryAsked):
            name, boot, number = event.id
        else:
            name, boot, number = event.origin, event.boot, event.sequence
        words = f"{event.payload!r}, number {number} of {name}"
        origin, process = self._process(name, boot), (host.index, host.boots)
        events = self._said.get(origin, {}) if origin else {}
        said = events.get(number)
        self._report.checked("said", "in-order", "no-gap")
        if said is None or (said.topic, said.payload) != (event.topic, event.payload):
            self._report("said", host.name, now, f"{words} about {event.topic!r}")
        elif said.only and host.member not in said.only:
            self._report("said", host.name, now, f"{words}, sent only to {', '.join(said.only)}")
        if origin is None or number > FIRST_CALL:
            return
        heard = self._heard.setdefault(process, {}).setdefault(origin, Heard())
        if number <= heard.last:
            self._report("in-order", host.name, now, f"{words} after number {heard.last}")
        between = [
            each
            for each in range(heard.last + 1, number)
            if each in events and process in events[each].owed
        ]
        if heard.last == 0:  # losses may have been reported before the first delivery
            heard.lost = self._told_lost.get((*process, name), 0)
        if len(between) > heard.lost:
            detail = f"{words}: {len(between)} before it are missing, {heard.lost} reported as lost"
            self._report("no-gap", host.name, now, detail)
        heard.last, heard.lost = max(heard.last, number), 0
        heard.numbers[number] = None

    def owed(self) -> Iterator[tuple[Host, str, int, Said]]:
        """Events that are neither delivered nor reported as lost, where receiver and origin still
        run: the receiver, the name of the origin, the number, and the event.
        """
        for origin, events in self._said.items():
            source = self._hosts[origin[0]]
            if source.peer is None or not source.running or source.boots != origin[1]:
                continue
            for host in self._hosts:
                if host.peer is None or not host.running or host.paused:
                    continue
                process = host.index, host.boots
                heard = self._heard.get(process, {}).get(origin, Heard())
                missing = [
                    (host, source.name, number, said)
                    for number, said in events.items()
                    if process in said.owed and number not in heard.numbers
                ]
                # A report of losses has only a count, and only the oldest events are ever lost.
                yield from missing[self._told_lost.get((*process, source.member), 0) :]

    def waiting(self, core: Collection[str]) -> Iterator[str]:
        """In words: events within a core of members that have not arrived yet."""
        for host, origin, number, said in self.owed():
            if host.name in core and origin in core:
                sent = f"sent at {said.at / SECOND:.1f} s"
                yield f"{host.name} has not received number {number} of {origin}, {sent}"

    def examine(self, now: int, *, calm: bool) -> None:
        """In a run without faults, every event must arrive within `CALM_BOUND`."""
        if not calm:
            return
        self._report.checks["heard"] += sum(map(len, self._said.values()))
        for host, origin, number, said in self.owed():
            if now - said.at > CALM_BOUND:
                detail = f"number {number} of {origin}, sent {(now - said.at) / SECOND:.1f} s ago"
                self._report("heard", host.name, now, detail)


LATE = 2 * SECOND
"""Limit on the time that a query may outlast its deadline: the process may be slow."""


@dataclass(slots=True)
class Asked:
    """One query, with the answers to it."""

    until: int
    """Its deadline, by the clock of the asking process."""
    given: dict[str, tuple[Any, int]] = field(default_factory=dict)
    """The answers that users gave, with the time of each, by member."""
    answers: dict[str, None] = field(default_factory=dict)
    """The members whose answers were delivered."""
    over: bool = False


class QueriesChecker:
    """Checks every query and every answer."""

    def __init__(self, report: Report, process: Callable[[str, int], Process | None]) -> None:
        self._report = report
        self._process = process
        self._asked: dict[tuple[int, int, int], Asked] = {}
        """By host, boot and number."""

    def asked(self, host: Host, number: int, until: int) -> None:
        """A user sends a query, with this deadline by the monotonic clock of the process."""
        self._asked[host.index, host.boots, number] = Asked(until)

    def given(self, host: Host, asked: QueryAsked, answer: Any, now: int) -> None:
        """The user of a process answers a query; its member still counts it as open."""
        source = self._process(asked.id.asker, asked.id.boot)
        query = None if source is None else self._asked.get((*source, asked.id.number))
        if query is not None:
            query.given[host.member] = answer, now

    def answered(self, host: Host, effect: QueryAnswered, now: int) -> None:
        """An answer is delivered to the user that asked."""
        query = self._asked[host.index, host.boots, effect.query]
        words = f"query {effect.query}, answered by {effect.responder} with {effect.payload!r}"
        self._report.checked("answered")
        if query.over:
            self._report("answered", host.name, now, f"{words}, after its end")
        if effect.responder in query.answers:
            self._report("answered", host.name, now, f"{words}, more than once")
        given, _ = query.given.get(effect.responder, (None, 0))
        if given != effect.payload:
            self._report("answered", host.name, now, f"{words}, but the answer was {given!r}")
        query.answers[effect.responder] = None

    def done(self, host: Host, peer: Peer, effect: QueryDone, now: int, *, calm: bool) -> None:
        """A user is told that a query has ended."""
        query = self._asked[host.index, host.boots, effect.query]
        words, clock = f"query {effect.query}", host.clocks.monotonic()
        self._report.checked("over")
        if query.over:
            self._report("over", host.name, now, f"{words} ended twice")
        query.over = True
        for name in effect.silent:
            known = peer._membership.get(name)
            if name in query.answers:
                self._report("over", host.name, now, f"{words}: {name} answered, listed as silent")
            if clock < query.until and known is not None and known.state.running:
                left = (query.until - clock) / SECOND
                self._report(
                    "over", host.name, now, f"{words}: ended {left:.3f} s early, no {name}"
                )
            _, at = query.given.get(name, (None, now))
            if calm and now > at + CALM_BOUND:
                self._report(
                    "over", host.name, now, f"{words}: the answer of {name} did not arrive"
                )

    def examine(self, hosts: Sequence[Host], now: int) -> None:
        """Check that no query has outlived its deadline."""
        for (index, boots, number), query in self._asked.items():
            host = hosts[index]
            if query.over or host.boots != boots or host.peer is None or host.paused:
                continue
            over = host.clocks.monotonic() - query.until
            if over > LATE and not host.service and host.running:
                self._report("over", host.name, now, f"query {number}: {over / SECOND:.1f} s late")
