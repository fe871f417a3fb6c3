"""Messaging between users: events to all members, and queries with their answers.

This part of `Peer` routes calls and messages to `broadcasts`, which sends and orders events, and to
`queries`. It also encodes values into payloads, and decodes them.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from typing import Any

from coterie.crdt import CrdtError
from coterie.crdt.values import check_value, normalise, pack, unpack
from coterie.gossip.effects import (
    MemberEvent,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberRecovered,
    QueryId,
    UserEffect,
    UserEvent,
    UserEventsLost,
)
from coterie.gossip.members.membership import Membership
from coterie.gossip.outbox import Outbox
from coterie.gossip.peer_context import Shared
from coterie.gossip.rpc import Calls
from coterie.gossip.timing import MILLISECOND
from coterie.gossip.wire.query_filter import Where
from coterie.gossip.wire.user_messages import (
    MAX_DIRECT_PAYLOAD,
    MAX_LARGE_PAYLOAD,
    MAX_RELAYS,
    MAX_TIMEOUT,
    MAX_TOPIC_BYTES,
    Answer,
    Answered,
    Begins,
    Broadcast,
    Call,
    Called,
    Event,
    Heads,
    Lacking,
    Part,
    Query,
    Reply,
    Taken,
    UserMessage,
    is_topic,
)

from .broadcasts import Broadcasts
from .queries import Queries


class Messaging:
    """The calls of `Peer` for events and queries."""

    phase: str
    _membership: Membership
    _outbox: Outbox

    @abstractmethod
    def _settle(self, now: int) -> None: ...

    def _make_messaging(self, shared: Shared) -> None:
        self._broadcasts = Broadcasts(shared, deliver=self._deliver, lost=self._lost)
        self._calls = Calls(shared)
        self._queries = Queries(
            shared,
            self._calls,
            emit=self._emit,
            decode=self._decoded,
            counts=self._broadcasts.counts,
        )

    # For users.

    def broadcast(self, topic: str, payload: Any, now: int) -> int:
        """Send an event to the users of all members, this one's included; its number.

        `ValueError` or `TypeError` for a topic or a payload that cannot be carried,
        `TooManyEvents` while there is no room: `broadcast_wait` says for how long.
        """
        _check_topic(topic)
        event = Broadcast("", 0, 0, topic, _encoded(payload, MAX_LARGE_PAYLOAD))
        sequence = self._broadcasts.publish(event, now)
        self._settle(now)
        return sequence

    def broadcast_wait(self, now: int) -> int:
        """How long until there is room for another event or query, in nanoseconds; usually 0."""
        return self._broadcasts.wait(now)

    def query(
        self,
        topic: str,
        payload: Any,
        timeout: int,
        now: int,
        *,
        where: Where | None = None,
        relays: int = 0,
    ) -> int:
        """Ask the users of the members that `where` selects; the number of the query.

        Answers come as `QueryAnswered` until `QueryDone`, which comes when all have answered or
        after `timeout` (ns). Each answer comes through so many `relays` besides. Without any, a
        query that names its members goes to these alone. Errors are those of `broadcast`.
        """
        _check_topic(topic)
        milliseconds = timeout // MILLISECOND
        if not 1 <= milliseconds <= MAX_TIMEOUT:
            raise ValueError(f"a query waits from 1 ms to {MAX_TIMEOUT // 1000} s")
        if type(relays) is not int or not 0 <= relays <= MAX_RELAYS:
            raise ValueError(f"answers go through at most {MAX_RELAYS} relays, not {relays!r}")
        meant = where or Where()
        is_direct = not relays and self._queries.may_call(meant)
        data = _encoded(payload, MAX_DIRECT_PAYLOAD if is_direct else MAX_LARGE_PAYLOAD)
        self._queries.admit()
        if is_direct:
            number = self._queries.call(meant.names, topic, data, now + timeout, now)
            self._queries.on_gone()
            self._settle(now)
            return number
        query = Query("", 0, 0, topic, data, milliseconds, relays, meant)
        number = self._broadcasts.publish(query, now, self._queries.opened)
        self._queries.on_gone()
        self._settle(now)
        return number

    def answer(self, query: QueryId, payload: Any, now: int) -> bool:
        """Answer a query, once. False when its time is up, or it has been answered.

        `ValueError` or `TypeError` for a payload that cannot be carried.
        """
        answered = self._queries.answer(
            query, _encoded(payload, self._queries.room_for(query)), now
        )
        self._settle(now)
        return answered

    def decline(self, query: QueryId, now: int) -> None:
        """Say that no handler here answers this query, so that the asker need not wait."""
        self._queries.answer(query, None, now)
        self._settle(now)

    def cancel_query(self, number: int) -> None:
        """Forget a query of ours; answers to it are dropped."""
        self._queries.cancel(number)

    def user_counts(self) -> Mapping[str, int]:
        """Counts of what became of events, queries and answers, by name."""
        counts = self._broadcasts.counts
        dropped = self._outbox.transmit_queue.dropped
        more = {"not passed on": dropped} if dropped else {}
        return {name: counts[name] for name in sorted(counts)} | more

    # Received.

    def _on_user_message(self, message: UserMessage, sender: str, epoch: int, now: int) -> None:
        if isinstance(message, Broadcast | Query | Part):
            self._broadcasts.on_event(message, sender, now)
            return
        known = self._membership.get(sender)
        if known is None or known.epoch != epoch:
            return  # answers and repairs are between members
        match message:
            case Heads():
                self._broadcasts.on_heads(message, sender, now)
            case Lacking():
                self._broadcasts.on_lacking(message, known)
            case Begins():
                self._broadcasts.on_begins(message, sender, now)
            case Taken():
                self._broadcasts.on_taken(message, sender, now)
            case Call() | Called() | Reply():
                self._calls.take(message, known, now)
            case Answer():
                self._queries.on_answer(message, known)
            case Answered():
                self._queries.on_answered(message, known)

    def _on_member_event(self, event: MemberEvent) -> None:
        """Tell `broadcasts` and `queries` of a member that came or went."""
        name = event.member.name
        if isinstance(event, MemberJoined):
            known = self._membership.get(name)
            if known is not None:
                self._broadcasts.on_joined(name, known.epoch)
        elif isinstance(event, MemberRecovered):
            self._broadcasts.on_recovered(name)
        elif isinstance(event, MemberFailed | MemberLeft):
            self._queries.on_gone()

    # To users.

    def _deliver(self, event: Event, now: int) -> None:
        """Hand the next event of an origin to our user."""
        if isinstance(event, Query):
            self._queries.on_query(event, now)
            return
        value = self._decoded(event.payload)
        if value is None:
            self._broadcasts.counts["malformed"] += 1
            return
        size = len(event.payload)
        self._emit(UserEvent(event.origin, event.topic, value[0], event.sequence, event.boot, size))

    def _lost(self, origin: str, missed: int) -> None:
        self._emit(UserEventsLost(origin, missed))

    def _emit(self, effect: UserEffect) -> None:
        self._outbox.effects.append(effect)

    def _decoded(self, payload: bytes) -> tuple[Any] | None:
        try:
            return (check_value(unpack(payload)),)
        except CrdtError:
            return None

    def _check_messaging(self) -> None:
        self._broadcasts.check()
        self._queries.check()
        self._calls.check()


def _check_topic(topic: str) -> None:
    if not is_topic(topic):
        raise ValueError(f"a topic is text of 1 to {MAX_TOPIC_BYTES} bytes, not {topic!r}")


def _encoded(payload: Any, limit: int) -> bytes:
    data = pack(normalise(payload))
    if len(data) > limit:
        raise ValueError(
            f"a payload has at most {limit} bytes when encoded, and this one {len(data)}"
        )
    return data
