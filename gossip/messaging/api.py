"""Messaging between users: events to all members, and queries with their answers.

This part of `Peer` routes calls and messages to `broadcasts`, which sends and orders events, and to
`queries`. It also encodes values into payloads, and decodes them.
"""

from __future__ import annotations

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
    """Owns the components for broadcasts, queries and RPCs, and routes messages to them."""

    def __init__(self, shared: Shared) -> None:
        self._membership = shared.membership
        self._outbox = shared.outbox
        self.broadcasts = Broadcasts(shared, deliver=self._deliver, lost=self._lost)
        self.calls = Calls(shared)
        self.queries = Queries(
            shared,
            self.calls,
            emit=self._emit,
            decode=self._decoded,
            counts=self.broadcasts.counts,
        )

    # For users.

    def broadcast(self, topic: str, payload: Any, now: int) -> int:
        """Implement `Peer.broadcast`."""
        _check_topic(topic)
        event = Broadcast("", 0, 0, topic, _encoded(payload, MAX_LARGE_PAYLOAD))
        return self.broadcasts.publish(event, now)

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
        """Implement `Peer.query`."""
        _check_topic(topic)
        milliseconds = timeout // MILLISECOND
        if not 1 <= milliseconds <= MAX_TIMEOUT:
            raise ValueError(f"a query waits from 1 ms to {MAX_TIMEOUT // 1000} s")
        if type(relays) is not int or not 0 <= relays <= MAX_RELAYS:
            raise ValueError(f"answers go through at most {MAX_RELAYS} relays, not {relays!r}")
        meant = where or Where()
        is_direct = not relays and self.queries.may_call(meant)
        data = _encoded(payload, MAX_DIRECT_PAYLOAD if is_direct else MAX_LARGE_PAYLOAD)
        self.queries.admit()
        if is_direct:
            number = self.queries.call(meant.names, topic, data, now + timeout, now)
            self.queries.on_gone()
            return number
        query = Query("", 0, 0, topic, data, milliseconds, relays, meant)
        number = self.broadcasts.publish(query, now, self.queries.opened)
        self.queries.on_gone()
        return number

    def answer(self, query: QueryId, payload: Any, now: int) -> bool:
        """Implement `Peer.answer`."""
        return self.queries.answer(query, _encoded(payload, self.queries.room_for(query)), now)

    def counts(self) -> Mapping[str, int]:
        """Implement `Peer.user_counts`."""
        counts = self.broadcasts.counts
        dropped = self._outbox.transmit_queue.dropped
        more = {"not passed on": dropped} if dropped else {}
        return {name: counts[name] for name in sorted(counts)} | more

    # Received.

    def on_message(self, message: UserMessage, sender: str, epoch: int, now: int) -> None:
        if isinstance(message, Broadcast | Query | Part):
            self.broadcasts.on_event(message, sender, now)
            return
        known = self._membership.get(sender)
        if known is None or known.epoch != epoch:
            return  # answers and repairs are between members
        match message:
            case Heads():
                self.broadcasts.on_heads(message, sender, now)
            case Lacking():
                self.broadcasts.on_lacking(message, known)
            case Begins():
                self.broadcasts.on_begins(message, sender, now)
            case Taken():
                self.broadcasts.on_taken(message, sender, now)
            case Call() | Called() | Reply():
                self.calls.take(message, known, now)
            case Answer():
                self.queries.on_answer(message, known)
            case Answered():
                self.queries.on_answered(message, known)

    def on_member_event(self, event: MemberEvent) -> None:
        """Tell `broadcasts` and `queries` of a member that came or went."""
        name = event.member.name
        if isinstance(event, MemberJoined):
            known = self._membership.get(name)
            if known is not None:
                self.broadcasts.on_joined(name, known.epoch)
        elif isinstance(event, MemberRecovered):
            self.broadcasts.on_recovered(name)
        elif isinstance(event, MemberFailed | MemberLeft):
            self.queries.on_gone()

    # To users.

    def _deliver(self, event: Event, now: int) -> None:
        """Hand the next event of an origin to our user."""
        if isinstance(event, Query):
            self.queries.on_query(event, now)
            return
        value = self._decoded(event.payload)
        if value is None:
            self.broadcasts.counts["malformed"] += 1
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

    def check(self) -> None:
        self.broadcasts.check()
        self.queries.check()
        self.calls.check()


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
