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

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from coterie.gossip import Peer, QueryAnswered, QueryAsked, QueryDone, UserEvent, UserEventsLost
from coterie.gossip.messaging.queries import MIN_DIRECT_QUERY_NUMBER
from coterie.gossip.transport import send_queue
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Exemption, Report, Rule
from coterie.sim.invariants.peer_state import ProcessId, process_id

MAX_DELIVERY_NS = SECOND
"""Maximum delivery latency of an event or a response in a run without faults. This is far above the
actual latency.
"""


ProcessTable = Mapping[tuple[str, int], ProcessId]
"""The process that ran as a member, by name and epoch."""


class SentEvent(NamedTuple):
    """A broadcast or query, as its origin sent it."""

    at: int
    topic: str
    payload: Any
    receivers: tuple[ProcessId, ...]
    """The processes required to deliver the event: the targets in the origin's member table."""
    targets: Collection[str]
    """The names of the targets. Empty if the event is for all members."""
    member_names: list[str]
    """The member name of each host at the time."""


@dataclass(slots=True)
class Deliveries:
    """The delivery state for a single pair of receiver and origin processes."""

    last: int = 0
    """The highest sequence number delivered, or 0."""
    lost: int = 0
    """The number of events reported as lost since the last delivery."""
    origin_name: str = ""
    """The name of the origin at the latest delivery."""
    numbers: set[int] = field(default_factory=set)


class BroadcastsChecker:
    """Checks the delivery of every broadcast and query."""

    def __init__(self, hosts: Sequence[Host], report: Report, processes: ProcessTable) -> None:
        self._hosts = hosts
        self._report = report
        self._processes = processes
        self._sent: dict[ProcessId, dict[int, SentEvent]] = {}
        """Sent events, by origin and sequence number."""
        self._deliveries: dict[ProcessId, dict[ProcessId, Deliveries]] = {}
        """Deliveries, by receiver and origin."""
        self._reported_losses: Counter[tuple[ProcessId, str]] = Counter()
        """The number of events reported as lost, by receiver and the origin's name."""
        self._displaced_at: dict[tuple[ProcessId, ProcessId], int] = {}
        """When an origin last listed another process under a receiver's name, by both processes."""
        self._sent_bytes = 0
        self._overflow_at: int | None = None
        """When the payloads first added up to half of a send queue. From then on, a full queue may
        drop an event even in a run without faults.
        """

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
        claims = peer.components.membership.claims()
        listed = {(claim.name, claim.epoch) for claim in claims if claim.state.running}
        receivers = tuple(
            process_id(other)
            for other in self._hosts
            if other.running and (not only or other.member in only)
            if (other.member, other.process.components.membership.me.epoch) in listed
        )
        if is_filtered or _is_direct_query(number):
            receivers = ()
        self._sent_bytes += len(repr(payload))
        if self._overflow_at is None and 2 * self._sent_bytes > send_queue.MAX_UNRELIABLE_BYTES:
            self._overflow_at = now
        names = [other.member for other in self._hosts]
        event = SentEvent(now, topic, payload, receivers, only, names)
        self._sent.setdefault(process_id(host), {})[number] = event

    def on_member_joined(self, host: Host, name: str, member_id: str, now: int) -> None:
        """Record the running processes that `host` has replaced with a new member `name`."""
        for other in self._hosts:
            if other.peer is not None and other.member == name and other.peer.id != member_id:
                self._displaced_at[process_id(host), process_id(other)] = now

    def on_events_lost(self, host: Host, effect: UserEventsLost) -> None:
        """Record a notification about lost events."""
        receiver = process_id(host)
        self._reported_losses[receiver, effect.origin] += effect.missed
        for origin, deliveries in self._deliveries.get(receiver, {}).items():
            if self._hosts[origin.host_index].member == effect.origin:
                deliveries.lost += effect.missed

    def on_deliver(self, host: Host, event: UserEvent | QueryAsked, now: int) -> None:
        """Check a broadcast or query delivered to the application on `host`."""
        if isinstance(event, QueryAsked):
            name, epoch, number = event.id
        else:
            name = event.origin
            epoch = event.boot
            number = event.sequence

        def report(rule: Rule, problem: str) -> None:
            label = f"{event.payload!r}, event {number} from {name}"
            self._report(rule, host.name, now, label + problem)

        origin = self._processes.get((name, epoch))
        receiver = process_id(host)
        events = self._sent.get(origin, {}) if origin else {}
        sent = events.get(number)
        self._report.checked(Rule.EVENT_INTEGRITY, Rule.EVENT_ORDER, Rule.NO_SILENT_GAP)
        if sent is None or (sent.topic, sent.payload) != (event.topic, event.payload):
            report(Rule.EVENT_INTEGRITY, f", was never sent on {event.topic!r}")
        elif sent.targets and host.member not in sent.targets:
            report(Rule.EVENT_INTEGRITY, f", sent only to {', '.join(sent.targets)}")
        if origin is None or _is_direct_query(number):
            return

        deliveries = self._deliveries.setdefault(receiver, {}).setdefault(origin, Deliveries())
        if deliveries.origin_name != name and deliveries.last:
            # The origin was renamed, and may repeat its events under the new name.
            self._report.exempt(Exemption.RENAMED_BEFORE_READY)
            deliveries.last = min(deliveries.last, number - 1)
        deliveries.origin_name = name
        if number <= deliveries.last:
            report(Rule.EVENT_ORDER, f", arrived after event {deliveries.last}")
        gap = [events[n] for n in range(deliveries.last + 1, number) if n in events]
        skipped = sum(self._is_owed(missed, origin, receiver) for missed in gap)
        # Losses may have been reported before the first delivery.
        if deliveries.last == 0:
            deliveries.lost = self._reported_losses[receiver, name]
        if skipped > deliveries.lost:
            problem = f": {skipped} events skipped, {deliveries.lost} reported lost"
            report(Rule.NO_SILENT_GAP, problem)
        deliveries.last = max(deliveries.last, number)
        deliveries.lost = 0
        deliveries.numbers.add(number)

    def _is_owed(self, sent: SentEvent, origin: ProcessId, receiver: ProcessId) -> bool:
        """Return whether `receiver` must deliver the event `sent`, or report its loss."""
        if receiver not in sent.receivers:
            return False
        indexes = origin.host_index, receiver.host_index
        is_renamed = any(sent.member_names[i] != self._hosts[i].member for i in indexes)
        is_displaced = self._displaced_at.get((origin, receiver), -1) >= sent.at
        return not (
            self._report.exempt(Exemption.RENAMED_AFTER_EVENT, when=is_renamed)
            or self._report.exempt(Exemption.RECEIVER_DISPLACED, when=is_displaced)
        )

    def undelivered(self) -> Iterator[tuple[Host, str, int, SentEvent]]:
        """Yield the events that have been neither delivered nor reported as lost.

        Each item holds the receiver, the origin's name, the sequence number and the event. Events
        are skipped if their origin (COORD-2) or their receiver is no longer running.
        """
        for origin, events in self._sent.items():
            source = self._hosts[origin.host_index]
            if not source.running or process_id(source) != origin:
                continue
            for host in self._hosts:
                if not host.running or host.paused:
                    continue
                receiver = process_id(host)
                deliveries = self._deliveries.get(receiver, {}).get(origin, Deliveries())
                missing = [
                    (host, source.name, number, sent)
                    for number, sent in events.items()
                    if number not in deliveries.numbers and self._is_owed(sent, origin, receiver)
                ]
                # A loss notification has only a count, but the oldest events are lost first.
                yield from missing[self._reported_losses[receiver, source.member] :]

    def describe_divergence(self, core: Collection[str]) -> Iterator[str]:
        """Describe the undelivered events within `core`, the hosts that must converge."""
        for host, origin, number, sent in self.undelivered():
            if host.name in core and origin in core:
                when = f"sent at {sent.at / SECOND:.1f} s"
                yield f"{host.name} has not received event {number} from {origin}, {when}"

    def check_latency(self, now: int) -> None:
        """Check the delivery latency of every event. The run must have had no faults."""
        self._report.checks[Rule.EVENT_LATENCY] += sum(map(len, self._sent.values()))
        for host, origin, number, sent in self.undelivered():
            if self._overflow_at is not None and self._overflow_at < sent.at + MAX_DELIVERY_NS:
                self._report.exempt(Exemption.SEND_QUEUE_FULL)
            elif now - sent.at > MAX_DELIVERY_NS:
                age = (now - sent.at) / SECOND
                detail = f"missing event {number} from {origin}, sent {age:.1f} s ago"
                self._report(Rule.EVENT_LATENCY, host.name, now, detail)


def _is_direct_query(number: int) -> bool:
    """Return whether a query goes straight to its targets, without ordering or gap repair."""
    return number > MIN_DIRECT_QUERY_NUMBER


MAX_QUERY_OVERRUN_NS = 2 * SECOND
"""Maximum time by which a query may overrun its deadline, to allow for a slow process."""


@dataclass(slots=True)
class QueryRecord:
    """A query and its responses."""

    deadline: int
    """The deadline, on the requester's monotonic clock."""
    sent_responses: dict[str, tuple[Any, int]] = field(default_factory=dict)
    """The response that each member's application sent, and when."""
    responders: set[str] = field(default_factory=set)
    """The members whose responses have been delivered."""
    is_complete: bool = False


class QueriesChecker:
    """Checks the responses to every query, and its completion."""

    def __init__(self, report: Report, processes: ProcessTable) -> None:
        self._report = report
        self._processes = processes
        self._queries: dict[tuple[ProcessId, int], QueryRecord] = {}
        """Queries, by requester and query number."""

    def on_query_sent(self, host: Host, number: int, deadline: int) -> None:
        """Record a query. `deadline` is on the monotonic clock of the requesting process."""
        self._queries[process_id(host), number] = QueryRecord(deadline)

    def on_response_sent(self, host: Host, request: QueryAsked, payload: Any, now: int) -> None:
        """Record the response of an application to a query that is still open at its member."""
        name, epoch, number = request.id
        requester = self._processes.get((name, epoch))
        if requester is not None and (query := self._queries.get((requester, number))):
            query.sent_responses[host.member] = payload, now

    def on_response(self, host: Host, effect: QueryAnswered, now: int) -> None:
        """Check a response delivered to the requester."""
        query = self._queries[process_id(host), effect.query]
        label = f"response {effect.payload!r} from {effect.responder} to query {effect.query}"
        self._report.checked(Rule.RESPONSE_INTEGRITY)
        report = partial(self._report, Rule.RESPONSE_INTEGRITY, host.name, now)
        if query.is_complete:
            report(f"{label} arrived after completion")
        if effect.responder in query.responders:
            report(f"{label} was delivered twice")
        sent_payload, _ = query.sent_responses.get(effect.responder, (None, 0))
        if sent_payload != effect.payload:
            report(f"{label} was sent as {sent_payload!r}")
        query.responders.add(effect.responder)

    def on_query_done(
        self, host: Host, peer: Peer, effect: QueryDone, now: int, *, fault_free: bool
    ) -> None:
        """Check a query's completion, which must be unique and must not omit responses."""
        query = self._queries[process_id(host), effect.query]
        label = f"query {effect.query}"
        remaining = query.deadline - host.clocks.monotonic()
        self._report.checked(Rule.QUERY_COMPLETION)
        report = partial(self._report, Rule.QUERY_COMPLETION, host.name, now)
        if query.is_complete:
            report(f"{label} completed twice")
        query.is_complete = True
        for name in effect.silent:
            claim = peer.components.membership.get(name)
            if name in query.responders:
                report(f"{label} lists responder {name} as silent")
            if remaining > 0 and claim is not None and claim.state.running:
                report(f"{label} completed {remaining / SECOND:.3f} s early, without {name}")
            _, sent_at = query.sent_responses.get(name, (None, now))
            if fault_free and now > sent_at + MAX_DELIVERY_NS:
                report(f"{label}: the response from {name} did not arrive")

    def check_deadlines(self, hosts: Sequence[Host], now: int) -> None:
        """Report the queries still open after their deadlines."""
        for (requester, number), query in self._queries.items():
            host = hosts[requester.host_index]
            if query.is_complete or process_id(host) != requester or not host.running:
                continue
            overrun = host.clocks.monotonic() - query.deadline
            if overrun > MAX_QUERY_OVERRUN_NS and not host.paused and not host.service_time_ns:
                detail = f"query {number} is {overrun / SECOND:.1f} s overdue"
                self._report(Rule.QUERY_COMPLETION, host.name, now, detail)
