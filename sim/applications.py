"""Stands in for the application of each member: receives its events, and responds to queries."""

from collections.abc import Callable
from typing import NamedTuple

from coterie.gossip import MemberEvent, Peer, QueryAsked, UserEffect
from coterie.sim.environment.event_queue import SECOND, EventQueue
from coterie.sim.environment.host import Host
from coterie.sim.environment.trace import Kind, member_event_payload
from coterie.sim.invariants import Checkers
from coterie.sim.recorder import Recorder


class QueryBehavior(NamedTuple):
    """How the simulated applications respond to a query."""

    delay_ns: int = 0
    declines: bool = False


class Applications:
    """The applications on all hosts. Calls `perform`, which is `Driver.perform`, to respond."""

    def __init__(
        self,
        queue: EventQueue,
        recorder: Recorder,
        checkers: Checkers,
        perform: Callable[[Host, Peer, int], None],
    ) -> None:
        self._queue = queue
        self._recorder = recorder
        self._checkers = checkers
        self._perform = perform
        self.member_events: list[tuple[float, str, MemberEvent]] = []
        """All membership events so far, as (virtual seconds, node, event)."""
        self.query_behaviors: dict[tuple[str, int], QueryBehavior] = {}
        """The behavior for each query, by requester and query number."""

    def on_member_event(self, host: Host, event: MemberEvent) -> None:
        """Deliver a membership event to the application on `host`."""
        now = self._queue.now
        self._recorder.record(Kind.MEMBER, host, member_event_payload(event))
        self.member_events.append((now / SECOND, host.name, event))
        self._checkers.on_member_event(host, event, now, fault_free=self._recorder.is_fault_free)

    def on_user_effect(self, host: Host, effect: UserEffect) -> None:
        """Deliver a broadcast, a query or a response. For a query, also schedule the response."""
        now = self._queue.now
        self._recorder.record(Kind.HEAR, host, repr(effect).encode())
        host.received.append(effect)
        self._checkers.on_user_effect(host, effect, now, fault_free=self._recorder.is_fault_free)
        if isinstance(effect, QueryAsked) and host.peer is not None:
            due = now + self._behavior_for(effect).delay_ns
            self._queue.put(due, self._respond_to_query, host, host.peer, effect)

    def _behavior_for(self, query: QueryAsked) -> QueryBehavior:
        return self.query_behaviors.get((query.id.asker, query.id.number), QueryBehavior())

    def _respond_to_query(self, host: Host, peer: Peer, query: QueryAsked) -> None:
        """Answer or decline a query, unless the process is paused or has exited."""
        if host.peer is not peer or host.paused:
            return
        clock = host.clocks.monotonic()
        self._recorder.record_action(host, repr(query.id))
        if self._behavior_for(query).declines:
            peer.decline(query.id, clock)
        else:
            # Each response in a run is unique, so that the checker can identify it.
            answer = [host.name, query.id.number, query.topic]
            self._checkers.queries.on_response_sent(host, query, answer, self._queue.now)
            peer.answer(query.id, answer, clock)
        self._perform(host, peer, clock)
