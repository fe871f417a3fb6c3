"""Mutants of broadcasts, queries, leaving and tags. See `mutants`."""

from typing import Any

from coterie.gossip import QueryAnswered, UserEvent
from coterie.gossip.lifecycle.leave import Leave
from coterie.gossip.member import Claim, State
from coterie.gossip.members import membership
from coterie.gossip.members.membership import Membership
from coterie.gossip.members.tombstones import Tombstones
from coterie.gossip.messaging.broadcasts import Broadcasts
from coterie.gossip.messaging.event_stream import EventStream
from coterie.gossip.messaging.gap_repair import GapRepair
from coterie.gossip.messaging.queries import Queries
from coterie.gossip.probing.prober import PendingProbe, Prober
from coterie.gossip.wire.query_filter import Where


def delivers_events_twice(patch: Any) -> None:
    """Deliver every third event of an origin twice."""
    original = EventStream.ready

    def ready(self: EventStream) -> Any:
        for event in original(self):
            yield from [event] * (1 + (event.sequence % 3 == 0))

    patch.setattr(EventStream, "ready", ready)


def delivers_events_out_of_order(patch: Any) -> None:
    """Deliver an event that arrives early without waiting for its predecessors."""
    original = EventStream.ready

    def ready(self: EventStream) -> Any:
        if self.waiting and self.next is not None:
            self.next = min(self.waiting)
        return original(self)

    patch.setattr(EventStream, "ready", ready)


def does_not_report_lost_events(patch: Any) -> None:
    """Skip lost events without reporting them."""
    patch.setattr(Broadcasts, "_skip", lambda self, origin, stream, to: stream.skip(to))


def never_repairs_gaps(patch: Any) -> None:
    """Never request missing events."""
    patch.setattr(GapRepair, "request_missing", lambda self, origin, stream, source, now: None)
    patch.setattr(GapRepair, "check", lambda self: None)


def does_not_forward_events(patch: Any) -> None:
    """Neither forward nor repair events, so that they reach only some members."""
    never_repairs_gaps(patch)
    patch.setattr(Broadcasts, "_gossip", lambda self, frame, spare, now: None)


def alters_payloads(patch: Any) -> None:
    """Deliver broadcasts with a modified payload."""
    original = UserEvent.__init__

    def init(self: UserEvent, origin: str, topic: str, payload: Any, *rest: Any) -> None:
        original(self, origin, topic, f"{payload}!", *rest)

    patch.setattr(UserEvent, "__init__", init)


def ignores_query_filters(patch: Any) -> None:
    """Deliver a query at every member, regardless of its filter."""
    patch.setattr(Where, "selects", lambda self, name, tags: True)


def delivers_duplicate_responses(patch: Any) -> None:
    """Deliver a duplicated response again."""
    original = Queries._accept_response

    def take(self: Queries, answer: Any) -> None:
        open_ = self._open.get(answer.sequence)
        if open_ is not None:
            open_.answered.pop(answer.responder, None)
        original(self, answer)

    patch.setattr(Queries, "_accept_response", take)


def delivers_late_responses(patch: Any) -> None:
    """Deliver a response that arrives after the query has completed."""
    original = Queries._accept_response

    def take(self: Queries, answer: Any) -> None:
        if answer.sequence not in self._open and answer.payload is not None:
            value = self._decode(answer.payload)
            self._emit(QueryAnswered(answer.sequence, answer.responder, (value or (None,))[0]))
        original(self, answer)

    patch.setattr(Queries, "_accept_response", take)


def completes_query_on_first_response(patch: Any) -> None:
    """Complete a query as soon as the first response arrives."""
    patch.setattr(Queries, "_close_if_complete", lambda self, number, open_: self._close(number))


def leaves_without_announcement(patch: Any) -> None:
    """Leave the cluster without announcing it."""
    patch.setattr(Leave, "begin", lambda self, now, time_limit: self._finish(now))


def ignores_leave_acks(patch: Any) -> None:
    """Ignore the acknowledgements of a leave announcement."""
    patch.setattr(Leave, "on_ack", lambda self, sequence, now: None)


def failure_outranks_forced_leave(patch: Any) -> None:
    """Let a failure claim replace the claim that a member was forced to leave."""

    def order(self: Claim) -> tuple[int, int, State]:
        forced = self.state is State.LEFT and self.accuser
        return self.epoch, self.incarnation, State.SUSPECT if forced else self.state

    patch.setattr(Claim, "order", property(order))


def force_leave_removes_live_members(patch: Any) -> None:
    """Let a forced leave remove a member that is alive."""
    patch.setattr(membership, "_FORCE_LEAVE_STATES", (State.ALIVE, State.SUSPECT, State.FAILED))


def tags_without_a_new_incarnation(patch: Any) -> None:
    """Change the tags without raising the incarnation."""

    def retag(self: Membership, tags: Any) -> None:
        self._announce(self.me._replace(tags=tags))

    patch.setattr(Membership, "retag", retag)


def epochs_are_not_compared(patch: Any) -> None:
    """Ignore epochs, so that a restarted member does not outrank claims about its previous boot."""

    def order(self: Claim) -> tuple[int, int, State]:
        return 0, self.incarnation, self.state

    patch.setattr(Claim, "order", property(order))


def blames_new_epoch_for_missed_probe(patch: Any) -> None:
    """Accuse a restarted member because its previous process did not acknowledge a probe."""
    original = Prober._conclude_probe

    def judge(self: Prober, pending: PendingProbe, now: int) -> None:
        known = self._membership.get(pending.target.name)
        if known:
            pending.target = known
        original(self, pending, now)

    patch.setattr(Prober, "_conclude_probe", judge)


def ignores_member_tombstones(patch: Any) -> None:
    """Accept any old claim about a reaped member."""
    patch.setattr(Tombstones, "last_claim", lambda self, claim: None)
