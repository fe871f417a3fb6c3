"""Mutants of broadcasts, queries, leaving and tags; see `mutants`."""

from __future__ import annotations

from typing import Any

from coterie.gossip import QueryAnswered, UserEvent
from coterie.gossip.leave import Leave
from coterie.gossip.member import Claim, State
from coterie.gossip.members import membership
from coterie.gossip.members.membership import Membership
from coterie.gossip.members.tombstones import Tombstones
from coterie.gossip.messaging.broadcasts import Broadcasts
from coterie.gossip.messaging.event_stream import EventStream
from coterie.gossip.messaging.gap_repair import Repair
from coterie.gossip.messaging.queries import Queries
from coterie.gossip.probing.prober import Pending, Prober
from coterie.gossip.wire.query_filter import Where


def events_come_twice(patch: Any) -> None:
    """Every third event of an origin is delivered twice."""
    honest = EventStream.ready

    def ready(self: EventStream) -> Any:
        for event in honest(self):
            yield from [event] * (1 + (event.sequence % 3 == 0))

    patch.setattr(EventStream, "ready", ready)


def events_in_no_order(patch: Any) -> None:
    """An event that arrives early is delivered before the events that precede it."""
    honest = EventStream.ready

    def ready(self: EventStream) -> Any:
        if self.waiting and self.next is not None:
            self.next = min(self.waiting)
        return honest(self)

    patch.setattr(EventStream, "ready", ready)


def losses_are_not_told(patch: Any) -> None:
    """Lost events are not reported as lost."""
    patch.setattr(Broadcasts, "_skip", lambda self, origin, stream, to: stream.skip(to))


def nothing_is_repaired(patch: Any) -> None:
    """Members do not request missing events."""
    patch.setattr(Repair, "lack", lambda self, origin, stream, teller, now: None)
    patch.setattr(Repair, "check", lambda self: None)


def events_are_not_passed_on(patch: Any) -> None:
    """Events reach only the members that gossip happens to choose."""
    nothing_is_repaired(patch)
    patch.setattr(Broadcasts, "_pass_on", lambda self, frame, spare, now: None)


def other_words(patch: Any) -> None:
    """Broadcasts are delivered with another payload."""
    honest = UserEvent.__init__

    def init(self: UserEvent, origin: str, topic: str, payload: Any, *rest: Any) -> None:
        honest(self, origin, topic, f"{payload}!", *rest)

    patch.setattr(UserEvent, "__init__", init)


def everybody_is_asked(patch: Any) -> None:
    """A query is delivered at every member, whatever its filter says."""
    patch.setattr(Where, "selects", lambda self, name, tags: True)


def answers_count_twice(patch: Any) -> None:
    """A duplicated answer is delivered again."""
    honest = Queries._take

    def take(self: Queries, answer: Any) -> None:
        open_ = self._open.get(answer.sequence)
        if open_ is not None:
            open_.answered.pop(answer.responder, None)
        honest(self, answer)

    patch.setattr(Queries, "_take", take)


def answers_after_the_end(patch: Any) -> None:
    """An answer that arrives after the end of the query is delivered."""
    honest = Queries._take

    def take(self: Queries, answer: Any) -> None:
        if answer.sequence not in self._open and answer.payload is not None:
            value = self._decode(answer.payload)
            self._emit(QueryAnswered(answer.sequence, answer.responder, (value or (None,))[0]))
        honest(self, answer)

    patch.setattr(Queries, "_take", take)


def one_answer_is_enough(patch: Any) -> None:
    """A query ends with its first answer."""
    patch.setattr(Queries, "_look", lambda self, number, open_: self._close(number))


def leaves_without_a_word(patch: Any) -> None:
    """A member leaves without announcing it."""
    patch.setattr(Leave, "begin", lambda self, now, handover: self._done())


def goodbyes_are_not_answered(patch: Any) -> None:
    """A leaving member ignores the acknowledgements of its leave."""
    patch.setattr(Leave, "on_ack", lambda self, sequence, now: None)


def forced_leave_gives_way(patch: Any) -> None:
    """A claim that a member failed replaces the one that it was forced to leave."""

    def order(self: Claim) -> tuple[int, int, State]:
        forced = self.state is State.LEFT and self.accuser
        return self.epoch, self.incarnation, State.SUSPECT if forced else self.state

    patch.setattr(Claim, "order", property(order))


def anybody_can_be_made_to_leave(patch: Any) -> None:
    """A forced leave also removes a member that is alive."""
    patch.setattr(membership, "_GIVEN_UP", (State.ALIVE, State.SUSPECT, State.FAILED))


def tags_without_a_new_incarnation(patch: Any) -> None:
    """New tags do not raise the incarnation."""

    def retag(self: Membership, tags: Any) -> None:
        self._declare(self.me._replace(tags=tags))

    patch.setattr(Membership, "retag", retag)


def epochs_are_not_compared(patch: Any) -> None:
    """A new boot does not outrank claims about the one before it."""

    def order(self: Claim) -> tuple[int, int, State]:
        return 0, self.incarnation, self.state

    patch.setattr(Claim, "order", property(order))


def blames_a_boot_for_the_last_one(patch: Any) -> None:
    """A restarted member is accused because its last boot did not answer."""
    honest = Prober._judge_probe

    def judge(self: Prober, pending: Pending, now: int) -> None:
        known = self._membership.get(pending.target.name)
        if known:
            pending.target = known
        honest(self, pending, now)

    patch.setattr(Prober, "_judge_probe", judge)


def forgets_the_last_word(patch: Any) -> None:
    """Any old claim about a forgotten member is accepted."""
    patch.setattr(Tombstones, "of", lambda self, claim: None)
