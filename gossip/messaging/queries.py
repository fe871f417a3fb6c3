"""Queries to the users of many members, and their answers.

A query travels as an event (`broadcasts`). Each member decides by itself whether the filter selects
it. Its user answers, or the member says that it has no handler. So the asker knows when all running
members have answered, and need not wait for the time-out.

*Answers* go to the asker directly, and through as many relays as the query asked for. They are sent
again, from the second time on through one relay at least, until the asker acknowledges them
(`Answered`) or the time is up. So neither loss nor a link that is down in one direction loses an
answer. A relay forwards each datagram once, and only from the author of the answer to a member: no
answer is multiplied on its way.

A query that names its members goes straight to these, as a call (`calls.py`). Nobody else gets a
datagram of it or of the answers, and both may be large.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgpack

from coterie.gossip import rpc as calls
from coterie.gossip.effects import QueryAnswered, QueryAsked, QueryDone, QueryId, UserEffect
from coterie.gossip.member import Claim, public_key
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import MILLISECOND
from coterie.gossip.wire.query_filter import Where
from coterie.gossip.wire.user_messages import (
    MAX_DIRECT_PAYLOAD,
    MAX_PAYLOAD,
    MAX_SEQUENCE,
    Answer,
    Answered,
    Query,
    encode_user,
    is_topic,
)

from .broadcasts import TooManyEvents

MAX_OPEN = 64
"""The most open queries of this member."""

MAX_ASKED = 512
"""The most queries of others that wait for our user; beyond that the oldest is given up."""

MAX_UNACKED = 512
"""The most answers of ours that are not acknowledged; beyond that the oldest is given up."""

MAX_TRIES = 6
"""The most times that an answer is sent. The pause doubles each time, from a quarter of a gossip
interval to eight of them.
"""


CALL = 1
"""The kind of calls that are queries."""

FIRST_CALL = 2**62
"""Queries that are calls have greater numbers than events, and count down."""


@dataclass(slots=True)
class Open:
    """A query of ours."""

    expected: dict[str, None]
    """The selected members that ran when it was sent, and have not answered."""
    answered: dict[str, None]
    calls: list[int]
    """The numbers of the calls by which it went to its members."""


@dataclass(slots=True)
class Asked:
    """A query of another member that waits for our user."""

    until: int
    relays: int = 0
    answer: calls.Answer | None = None
    """Replies to it, if it came as a call."""
    is_direct: bool = False


@dataclass(slots=True)
class Reply:
    """An answer of ours that the asker may not have."""

    frame: bytes
    relays: int
    until: int
    due: int
    tries: int = 0


class Queries:
    """Asks, and answers; `emit` tells users, `decode` turns a payload into a value or None when it
    is none.
    """

    def __init__(
        self,
        shared: Shared,
        calls: calls.Calls,
        *,
        emit: Callable[[UserEffect], None],
        decode: Callable[[bytes], tuple[Any] | None],
        counts: Counter[str],
    ) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Queries)
        self._random = shared.random.stream("queries")
        self._outbox = shared.outbox
        self._calls = calls
        calls.handlers[CALL] = self._on_call
        self._emit = emit
        self._decode = decode
        self._counts = counts
        self._open: dict[int, Open] = {}
        """By number: it is never used again within a process, also if its boot is renumbered."""
        self._number = MAX_SEQUENCE
        """The last number of a query that is no event: these count down, and events count up."""
        self._asked: OrderedDict[QueryId, Asked] = OrderedDict()
        self._unacked: OrderedDict[QueryId, Reply] = OrderedDict()

    # Asking.

    def admit(self) -> None:
        """`TooManyEvents` when no further query can be open."""
        if len(self._open) >= MAX_OPEN:
            raise TooManyEvents(f"more than {MAX_OPEN} queries are open")

    def opened(self, query: Query, now: int) -> None:
        """A query of ours is about to be sent."""
        me, meant = self._membership.me, query.where
        there = [me, *self._membership.others()]
        tags = self._membership.tags
        expected = [c.name for c in there if meant.selects(c.name, dict(tags.of(c)))]
        self._begin(query.sequence, expected, now + query.timeout * MILLISECOND)

    def _begin(self, number: int, expected: Iterable[str], until: int) -> Open:
        self._counts["queries sent"] += 1
        self._open[number] = open_ = Open(dict.fromkeys(expected), {}, [])
        self._timers.set(("query", number), until, lambda _: self._close(number))
        return open_

    def may_call(self, where: Where) -> bool:
        """Whether a query names its members, and all of these take calls: those of the first
        releases do not.
        """
        if not where.names or where.conditions:
            return False
        known = map(self._membership.get, where.names)
        return all(claim is None or public_key(claim.more) for claim in known)

    def call(self, names: Iterable[str], topic: str, payload: bytes, until: int, now: int) -> int:
        """Ask those of these members that run; the number of the query."""
        me = self._membership.me
        running = {each.name: each for each in (me, *self._membership.others())}
        expected = [running[name] for name in dict.fromkeys(names) if name in running]
        self._number -= 1
        number = self._number
        open_ = self._begin(number, [each.name for each in expected], until)
        for each in expected:
            if each is me:
                self._ask_user(
                    QueryId(me.name, me.epoch, number),
                    topic,
                    payload,
                    Asked(until, is_direct=True),
                    now,
                )
            else:
                body = msgpack.packb((number, topic, payload))
                then = partial(self._replied, number, each.name)
                open_.calls.append(self._calls.call(each, CALL, body, until, now, then))
        return number

    def _replied(self, number: int, name: str, body: bytes | None, _: int) -> None:
        if body is not None:
            me = self._membership.me
            self._take(Answer(me.name, me.epoch, number, name, body or None))

    def _close(self, number: int) -> None:
        silent = tuple(self._open[number].expected)
        self.cancel(number)
        self._emit(QueryDone(number, silent))

    def cancel(self, number: int) -> None:
        """Forget our query of this number; its answers are dropped from now on."""
        open_ = self._open.pop(number, None)
        if open_ is not None:
            self._timers.stop(("query", number))
            for call in open_.calls:
                self._calls.cancel(call)

    def _take(self, answer: Answer) -> None:
        """Take in an answer to a query of ours."""
        open_ = self._open.get(answer.sequence)
        if open_ is None:
            self._counts["late answers"] += 1
            return
        if answer.responder in open_.answered:
            self._counts["known answers"] += 1
            return
        value = None if answer.payload is None else self._decode(answer.payload)
        if answer.payload is not None and value is None:
            self._counts["malformed"] += 1
            return
        open_.answered[answer.responder] = None
        open_.expected.pop(answer.responder, None)
        if value is not None:
            self._counts["answers"] += 1
            self._emit(QueryAnswered(answer.sequence, answer.responder, value[0]))
        self._look(answer.sequence, open_)

    def _look(self, number: int, open_: Open) -> None:
        """Close a query when no running member is left that has to answer."""
        known = map(self._membership.get, open_.expected)
        if not any(claim is not None and claim.state.running for claim in known):
            self._close(number)

    def on_gone(self) -> None:
        """A member is gone: close the queries that waited only for its answer."""
        for number, open_ in list(self._open.items()):
            self._look(number, open_)

    # Answering.

    def on_query(self, query: Query, now: int) -> None:
        """Pass a query on to our user, if it selects this member."""
        me = self._membership.me
        if query.where.selects(me.name, dict(self._membership.tags.of(me))):
            number = QueryId(query.origin, query.boot, query.sequence)
            asked = Asked(now + query.timeout * MILLISECOND, query.relays)
            self._ask_user(number, query.topic, query.payload, asked, now)

    def _on_call(
        self, caller: Claim, body: bytes, until: int, answer: calls.Answer, now: int
    ) -> None:
        """Pass a query to this member on to our user."""
        try:
            asked, topic, payload = msgpack.unpackb(body)
        except (ValueError, TypeError, msgpack.UnpackException):
            asked = topic = payload = None
        if type(asked) is not int or not is_topic(topic) or type(payload) is not bytes:
            self._counts["malformed"] += 1
            return
        number = QueryId(caller.name, caller.epoch, asked)
        self._ask_user(number, topic, payload, Asked(until, 0, answer, is_direct=True), now)

    def _ask_user(
        self, number: QueryId, topic: str, payload: bytes, asked: Asked, now: int
    ) -> None:
        value = self._decode(payload)
        if value is None:
            self._counts["malformed"] += 1
            return
        self._counts["queries received"] += 1
        self._asked[number] = asked
        if len(self._asked) > MAX_ASKED:
            self._asked.popitem(last=False)
            self._counts["queries given up"] += 1
        self._emit(QueryAsked(number, topic, value[0], asked.until - now))

    def room_for(self, number: QueryId) -> int:
        """The most bytes of an answer to this query."""
        asked = self._asked.get(number)
        return MAX_DIRECT_PAYLOAD if asked is not None and asked.is_direct else MAX_PAYLOAD

    def answer(self, number: QueryId, payload: bytes | None, now: int) -> bool:
        """Answer a query; None says that there is no handler. False when its time is up, or it was
        answered.
        """
        asked = self._asked.pop(number, None)
        if asked is None or asked.until <= now:
            self._counts["late answers"] += 1
            return False
        if asked.answer is not None:
            asked.answer(payload or b"", now)
            return True
        me = self._membership.me
        answer = Answer(*number, me.name, payload)
        if number.asker == me.name:
            self._take(answer)
            return True
        self._unacked[number] = reply = Reply(encode_user(answer), asked.relays, asked.until, now)
        if len(self._unacked) > MAX_UNACKED:
            self._unacked.popitem(last=False)
            self._counts["answers given up"] += 1
        self._send(number, reply, now)
        self._plan()
        return True

    def _send(self, number: QueryId, reply: Reply, now: int) -> None:
        asker = self._membership.get(number.asker)
        if asker is not None and asker.epoch == number.boot:
            self._outbox.send(asker, reply.frame)
            others = [o for o in self._membership.others() if o.name != number.asker]
            through = max(reply.relays, min(reply.tries, 1))
            for relay in self._random.sample(others, min(through, len(others))):
                self._outbox.send(relay, reply.frame)
        reply.due = now + (self._timing.gossip_interval << reply.tries) // 4
        reply.tries += 1

    def _plan(self) -> None:
        if self._unacked:
            due = min(reply.due for reply in self._unacked.values())
            self._timers.set("answers", due, self._again)

    def _again(self, now: int) -> None:
        """Send the answers again that are not acknowledged."""
        for number, reply in list(self._unacked.items()):
            if reply.tries >= MAX_TRIES or reply.until <= now:
                del self._unacked[number]
                self._counts["unacknowledged answers"] += 1
            elif reply.due <= now:
                self._send(number, reply, now)
        self._plan()

    # Messages for this member, or to be forwarded.

    def on_answer(self, answer: Answer, sender: Claim) -> None:
        """Take in an answer to a query of ours, or forward it to its asker."""
        me = self._membership.me
        if answer.asker != me.name:
            if sender.name == answer.responder:
                self._relay(answer, answer.asker, answer.boot)
            return
        if answer.boot != me.epoch or self._membership.get(answer.responder) is None:
            self._counts["stray answers"] += 1
            return
        self._take(answer)
        # Back to the sender, which may be a relay: that may be the only path.
        receipt = Answered(answer.asker, answer.boot, answer.sequence, answer.responder)
        self._outbox.send(sender, encode_user(receipt))

    def on_answered(self, receipt: Answered, sender: Claim) -> None:
        """Stop sending the answer that the asker has, or forward this to the responder."""
        if receipt.responder == self._membership.me.name:
            self._unacked.pop(QueryId(receipt.asker, receipt.boot, receipt.sequence), None)
        elif sender.name == receipt.asker:
            self._relay(receipt, receipt.responder, None)

    def _relay(self, message: Answer | Answered, to: str, boot: int | None) -> None:
        """Forward a message, if its receiver is a running member."""
        known = self._membership.get(to)
        if known is not None and known.state.running and boot in (None, known.epoch):
            self._counts["relayed"] += 1
            self._outbox.send(known, encode_user(message))

    def check(self) -> None:
        assert len(self._open) <= MAX_OPEN, "too many queries are open"
        assert len(self._asked) <= MAX_ASKED, "too many queries wait"
        assert len(self._unacked) <= MAX_UNACKED, "too many answers wait"
        assert not self._unacked or "answers" in self._timers, "no timer sends answers again"
        for number in self._open:
            assert ("query", number) in self._timers, "a query that never ends"
