"""Checks delivered broadcasts, queries and responses against what was sent.

The checker records the content of every event, together with the processes that its origin listed
as members when it was sent. Each of these processes must deliver the event. A process must deliver
the events of an origin in order and at most once, and must not invent any. If it skips events, it
must have reported at least that many as lost; each lost part of a large event counts separately.
Whether every event has arrived can only be decided after the network has healed: see
`BroadcastsChecker.undelivered`.

A query counts as an event for the members that it targets. Each target responds at most once, and
its response must be delivered unmodified before the query completes. A query completes when all
running targets have responded, or at its deadline.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from coterie.gossip import Peer, QueryAnswered, QueryAsked, QueryDone, UserEvent, UserEventsLost
from coterie.gossip.member import State
from coterie.gossip.messaging.queries import MIN_DIRECT_QUERY_NUMBER
from coterie.gossip.transport import send_queue
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report
from coterie.sim.invariants.membership import Process

MAX_CALM_LATENCY_NS = SECOND
"""Maximum delivery latency of an event or a response in a run without faults. This is far above the
actual latency.
"""


class SentEvent(NamedTuple):
    """A broadcast or query, as its origin sent it."""

    at: int
    topic: str
    payload: Any
    receivers: tuple[Process, ...]
    """The processes required to deliver the event: the targets in the origin's member table."""
    only: Collection[str]
    """The names of the targets. Empty if the event is for all members."""
    names: tuple[str, ...]
    """The member name of each host at the time."""


@dataclass(slots=True)
class Deliveries:
    """The delivery state for a single pair of receiver and origin processes."""

    last: int = 0
    """The highest sequence number delivered."""
    lost: int = 0
    """The number of events reported as lost since the last delivery."""
    name: str = ""
    """The name of the origin at the latest delivery."""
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
        self._sent: dict[Process, dict[int, SentEvent]] = {}
        """Sent events, by origin and sequence number."""
        self._deliveries: dict[Process, dict[Process, Deliveries]] = {}
        """Deliveries, by receiver and origin."""
        self._reported_losses: dict[tuple[int, int, str], int] = {}
        """The number of events reported as lost, by the receiver's host and boot and the origin's
        name.
        """
        self._displaced_at: dict[tuple[Process, Process], int] = {}
        """When an origin last listed another process under a receiver's name, by both processes."""
        self._sent_bytes = 0
        self._overflow_at: int | None = None
        """When the events first added up to half of a send queue, which a plan can shrink."""

    def on_send(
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
        """Record a broadcast or query. Call this before any process delivers it.

        `only` names the targets, and is empty to target all members. If a query `is_filtered` by
        tags, no particular member is required to deliver it.
        """
        known = {
            (claim.name, claim.epoch)
            for claim in peer._membership.claims()
            if claim.state in (State.ALIVE, State.SUSPECT)
        }
        receivers = tuple(
            (other.index, other.boots)
            for other in self._hosts
            if other.peer is not None
            and other.running
            and (other.member, other.peer._membership.me.epoch) in known
            and (not only or other.member in only)
        )
        # Direct queries are neither ordered nor retransmitted by gap repair.
        if is_filtered or number > MIN_DIRECT_QUERY_NUMBER:
            receivers = ()
        self._sent_bytes += len(repr(payload))
        if self._overflow_at is None and 2 * self._sent_bytes > send_queue.MAX_UNRELIABLE_BYTES:
            self._overflow_at = now
        origin = host.index, host.boots
        self._sent.setdefault(origin, {})[number] = SentEvent(
            now, topic, payload, receivers, only, tuple([each.member for each in self._hosts])
        )

    def on_member_joined(self, host: Host, name: str, member_id: str, now: int) -> None:
        """Record the running processes that `host` has replaced with another holder of `name`."""
        for other in self._hosts:
            if other.peer is not None and other.member == name and other.peer.id != member_id:
                self._displaced_at[(host.index, host.boots), (other.index, other.boots)] = now

    def on_events_lost(self, host: Host, effect: UserEventsLost) -> None:
        """Record a notification about lost events."""
        key = host.index, host.boots, effect.origin
        self._reported_losses[key] = self._reported_losses.get(key, 0) + effect.missed
        for (index, _), deliveries in self._deliveries.get(key[:2], {}).items():
            if self._hosts[index].member == effect.origin:
                deliveries.lost += effect.missed

    def on_deliver(self, host: Host, event: UserEvent | QueryAsked, now: int) -> None:
        """Check a broadcast or query delivered to the application on `host`."""
        if isinstance(event, QueryAsked):
            name, boot, number = event.id
        else:
            name, boot, number = event.origin, event.boot, event.sequence
        label = f"{event.payload!r}, event {number} from {name}"
        origin, process = self._process(name, boot), (host.index, host.boots)
        events = self._sent.get(origin, {}) if origin else {}
        sent = events.get(number)
        self._report.checked("said", "in-order", "no-gap")
        if sent is None or (sent.topic, sent.payload) != (event.topic, event.payload):
            self._report("said", host.name, now, f"{label}, was never sent on {event.topic!r}")
        elif sent.only and host.member not in sent.only:
            self._report("said", host.name, now, f"{label}, sent only to {', '.join(sent.only)}")
        if origin is None or number > MIN_DIRECT_QUERY_NUMBER:
            return
        deliveries = self._deliveries.setdefault(process, {}).setdefault(origin, Deliveries())
        if deliveries.name != name and deliveries.last:
            self._report.exempt("the origin was renamed before it was ready")
            deliveries.last = min(deliveries.last, number - 1)
        deliveries.name = name
        if number <= deliveries.last:
            self._report(
                "in-order", host.name, now, f"{label}, arrived after event {deliveries.last}"
            )
        skipped = [
            each
            for each in range(deliveries.last + 1, number)
            if each in events and self._is_owed(events[each], origin, process)
        ]
        # Losses may have been reported before the first delivery.
        if deliveries.last == 0:
            deliveries.lost = self._reported_losses.get((*process, name), 0)
        if len(skipped) > deliveries.lost:
            detail = f"{label}: {len(skipped)} events skipped, {deliveries.lost} reported lost"
            self._report("no-gap", host.name, now, detail)
        deliveries.last, deliveries.lost = max(deliveries.last, number), 0
        deliveries.numbers[number] = None

    def _is_owed(self, sent: SentEvent, origin: Process, receiver: Process) -> bool:
        """Return whether `receiver` must deliver the event `sent`, or report its loss."""
        if receiver not in sent.receivers:
            return False
        if any(sent.names[index] != self._hosts[index].member for index, _ in (origin, receiver)):
            self._report.exempt("the origin or the receiver was renamed after the event")
            return False
        if self._displaced_at.get((origin, receiver), -1) >= sent.at:
            self._report.exempt("another process took the receiver's name after the event")
            return False
        return True

    def undelivered(self) -> Iterator[tuple[Host, str, int, SentEvent]]:
        """Yield the events that have been neither delivered nor reported as lost.

        Each item holds the receiver, the origin's name, the sequence number and the event. Events
        are skipped if their origin or receiver is no longer running.
        """
        for origin, events in self._sent.items():
            source = self._hosts[origin[0]]
            if source.peer is None or not source.running or source.boots != origin[1]:
                continue
            for host in self._hosts:
                if host.peer is None or not host.running or host.paused:
                    continue
                process = host.index, host.boots
                deliveries = self._deliveries.get(process, {}).get(origin, Deliveries())
                missing = [
                    (host, source.name, number, sent)
                    for number, sent in events.items()
                    if number not in deliveries.numbers and self._is_owed(sent, origin, process)
                ]
                # A loss notification has only a count, but the oldest events are lost first.
                yield from missing[self._reported_losses.get((*process, source.member), 0) :]

    def describe_divergence(self, core: Collection[str]) -> Iterator[str]:
        """Describe the undelivered events between members of `core`."""
        for host, origin, number, sent in self.undelivered():
            if host.name in core and origin in core:
                when = f"sent at {sent.at / SECOND:.1f} s"
                yield f"{host.name} has not received event {number} from {origin}, {when}"

    def check_latency(self, now: int, *, calm: bool) -> None:
        """Check the delivery latency of every event if the run has had no faults."""
        if not calm:
            return
        self._report.checks["heard"] += sum(map(len, self._sent.values()))
        for host, origin, number, sent in self.undelivered():
            if self._overflow_at is not None and self._overflow_at < sent.at + MAX_CALM_LATENCY_NS:
                self._report.exempt("a full send queue may have dropped the event")
            elif now - sent.at > MAX_CALM_LATENCY_NS:
                age = (now - sent.at) / SECOND
                detail = f"missing event {number} from {origin}, sent {age:.1f} s ago"
                self._report("heard", host.name, now, detail)


MAX_QUERY_OVERRUN_NS = 2 * SECOND
"""Maximum time by which a query may overrun its deadline, to allow for a slow process."""


@dataclass(slots=True)
class QueryRecord:
    """A query and its responses."""

    deadline: int
    """The deadline, on the requester's monotonic clock."""
    sent_responses: dict[str, tuple[Any, int]] = field(default_factory=dict)
    """The response that each member's application sent, and when."""
    responders: dict[str, None] = field(default_factory=dict)
    """The members whose responses have been delivered."""
    is_complete: bool = False


class QueriesChecker:
    """Checks the responses to every query, and its completion."""

    def __init__(self, report: Report, process: Callable[[str, int], Process | None]) -> None:
        self._report = report
        self._process = process
        self._queries: dict[tuple[int, int, int], QueryRecord] = {}
        """Queries, by host, boot and query number."""

    def on_query_sent(self, host: Host, number: int, deadline: int) -> None:
        """Record a query. `deadline` is on the monotonic clock of the requesting process."""
        self._queries[host.index, host.boots, number] = QueryRecord(deadline)

    def on_response_sent(self, host: Host, asked: QueryAsked, answer: Any, now: int) -> None:
        """Record the response of an application to a query that is still open at its member."""
        source = self._process(asked.id.asker, asked.id.boot)
        query = None if source is None else self._queries.get((*source, asked.id.number))
        if query is not None:
            query.sent_responses[host.member] = answer, now

    def on_response(self, host: Host, effect: QueryAnswered, now: int) -> None:
        """Check a response delivered to the requester."""
        query = self._queries[host.index, host.boots, effect.query]
        label = f"response {effect.payload!r} from {effect.responder} to query {effect.query}"
        self._report.checked("answered")
        if query.is_complete:
            self._report("answered", host.name, now, f"{label} arrived after completion")
        if effect.responder in query.responders:
            self._report("answered", host.name, now, f"{label} was delivered twice")
        sent_payload, _ = query.sent_responses.get(effect.responder, (None, 0))
        if sent_payload != effect.payload:
            self._report("answered", host.name, now, f"{label} was sent as {sent_payload!r}")
        query.responders[effect.responder] = None

    def on_query_done(
        self, host: Host, peer: Peer, effect: QueryDone, now: int, *, calm: bool
    ) -> None:
        """Check a query's completion, which must be unique and must not omit responses."""
        query = self._queries[host.index, host.boots, effect.query]
        label, clock = f"query {effect.query}", host.clocks.monotonic()
        self._report.checked("over")
        if query.is_complete:
            self._report("over", host.name, now, f"{label} completed twice")
        query.is_complete = True
        for name in effect.silent:
            known = peer._membership.get(name)
            if name in query.responders:
                self._report("over", host.name, now, f"{label} lists responder {name} as silent")
            if clock < query.deadline and known is not None and known.state.running:
                remaining = (query.deadline - clock) / SECOND
                self._report(
                    "over",
                    host.name,
                    now,
                    f"{label} completed {remaining:.3f} s early, without {name}",
                )
            _, at = query.sent_responses.get(name, (None, now))
            if calm and now > at + MAX_CALM_LATENCY_NS:
                self._report(
                    "over", host.name, now, f"{label}: the response from {name} did not arrive"
                )

    def check_deadlines(self, hosts: Sequence[Host], now: int) -> None:
        """Report the queries still open after their deadlines."""
        for (index, boots, number), query in self._queries.items():
            host = hosts[index]
            if query.is_complete or host.boots != boots or host.peer is None or host.paused:
                continue
            overrun = host.clocks.monotonic() - query.deadline
            if overrun > MAX_QUERY_OVERRUN_NS and not host.service_time_ns and host.running:
                self._report(
                    "over", host.name, now, f"query {number} is {overrun / SECOND:.1f} s overdue"
                )
