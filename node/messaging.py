"""Broadcasts and queries between the programs that embed nodes.

`node.broadcasts()` and `await node.query(…)` are iterated over; `node.answer(topic, function)` lets
a function answer queries. A slow reader never slows the node down: it gets `Lagged`. A query is
declined when its topic has no function here, or the function fails, so that the asking member need
not wait for this one.
"""

from __future__ import annotations

import inspect
import logging
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakSet, ref

import trio

from coterie import gossip
from coterie.node.durations import NS, check_timeout
from coterie.node.errors import NodeBusy, NodeClosed
from coterie.node.log_events import log_event
from coterie.node.node_lock import uninterrupted
from coterie.node.subscriptions import EventReader, Nothing, Reader

log = logging.getLogger("coterie")

BUSY_MAX = 64
"""Questions that are answered at the same time; further ones are declined."""

INTERNAL = "coterie."
"""Begins the topics of queries that nodes make by themselves."""

TOPICS_MAX = 256
"""The most topics of messages that are remembered, of broadcasts and of queries."""

Broadcast = gossip.UserEvent | gossip.UserEventsLost
"""What a reader of broadcasts gets: an event, or that some were lost."""

Selection = gossip.Where | Mapping[str, str] | Iterable[str] | None
"""Selects the members for a query: the result of `where(…)`, tags with their texts, or names."""


@dataclass(frozen=True, slots=True)
class Question:
    """What the answering function gets. It returns the answer: plain data of up to 800 bytes, or of
    16 MiB if the question names its members.
    """

    asker: str
    topic: str
    payload: Any


Answerer = Callable[[Question], Any]
"""A function that returns the answer to a question; it may be async."""


class BroadcastReader(EventReader[Broadcast]):
    """Iterates over the events of one topic, or of all, for one reader."""

    def __init__(self, topic: str | None) -> None:
        super().__init__()
        self._topic = topic

    def notice(self, event: Broadcast) -> None:
        """An event arrived. Lost events may have been of any topic, so every reader is told; so are
        membership events, if `Node.subscribe_all` gave this reader those too.
        """
        if not isinstance(event, gossip.UserEvent) or self._topic in (None, event.topic):
            super().notice(event)

    heard = notice  # the earlier name


class Listener(BroadcastReader):
    """Hands each event of a topic, and each loss, to a function that returns at once: in the node's
    thread, so that nothing waits to be read.
    """

    def __init__(self, topic: str, hear: Callable[[Broadcast], None]) -> None:
        super().__init__(topic)
        self._hear = hear

    def notice(self, event: Broadcast) -> None:
        """An event arrived."""
        if not isinstance(event, gossip.UserEvent) or event.topic == self._topic:
            self._hear(event)


class Answers(Reader[gossip.QueryAnswered]):
    """Iterates over the answers to one query, as they arrive: `responder` and `payload`. It ends
    when all members have answered, or when the time is up.
    """

    def __init__(self) -> None:
        super().__init__()
        self.silent: tuple[str, ...] = ()
        """The members that did not answer; known when the iteration has ended."""
        self._pending: deque[gossip.QueryAnswered] = deque()

    def answered(self, answer: gossip.QueryAnswered) -> None:
        """A member answered."""
        self._pending.append(answer)
        self.news.set()

    def close(self, silent: tuple[str, ...] = ()) -> None:
        """There will be no more answers."""
        self.silent = silent
        super().close()

    def poll(self) -> gossip.QueryAnswered | Nothing:
        if self._pending:
            return self._pending.popleft()
        return self._none_left()


@uninterrupted
class Messaging:
    """The broadcasts and queries of one node: its readers, its open queries, and the functions that
    answer those of others.

    `active` returns the peer, or raises `NodeClosed`; `now` is the time for it; `do` has it do
    something, and carries out its effects.
    """

    def __init__(
        self, active: Callable[[], gossip.Peer], now: Callable[[], int], do: Callable[..., Any]
    ) -> None:
        self._active = active
        self._now = now
        self._do = do
        self.readers: WeakSet[EventReader[Any]] = WeakSet()
        """Readers of broadcasts; each selects its topic itself."""
        self._answers: dict[int, ref[Answers]] = {}
        """The readers of the queries that have not ended, by their numbers."""
        self._answerers: dict[str, Answerer] = {}
        self.nursery: trio.Nursery | None = None
        """The answering functions run in this nursery."""
        self.busy = 0
        """The number of questions that are being answered."""
        self._broadcast_topics: OrderedDict[str, None] = OrderedDict()
        self._query_topics: OrderedDict[str, None] = OrderedDict()

    # For users.

    def answer(self, topic: str, function: Answerer | None) -> None:
        """Set the function that answers queries about a topic; None removes it."""
        if function is None:
            self._answerers.pop(topic, None)
        elif not callable(function):
            raise TypeError(f"an answer to {topic!r} is a function, not {function!r}")
        else:
            self._answerers[topic] = function

    def topics(self) -> tuple[set[str], set[str]]:
        """The topics of the latest broadcasts, and those of the latest queries and of all that are
        answered here; without those that nodes use by themselves.
        """
        queries = {*self._query_topics, *self._answerers}
        return {*self._broadcast_topics}, {t for t in queries if not t.startswith(INTERNAL)}

    async def broadcast(self, topic: str, payload: Any) -> None:
        """Send an event as soon as there is room for it."""
        await self._room()
        self._do(self._active().broadcast, topic, payload, self._now())

    def broadcast_at_once(self, topic: str, payload: Any, now: int) -> bool:
        """Send an event, or return False while there is no room."""
        peer = self._active()
        if peer.broadcast_wait(now):
            return False
        peer.broadcast(topic, payload, now)
        return True

    def broadcast_soon(self, topic: str, payload: Any) -> None:
        """Send an event from a task of its own, when there is room; never, when the node leaves."""

        async def send() -> None:
            with suppress(NodeClosed):
                await self.broadcast(topic, payload)

        if self.nursery is not None:
            self.nursery.start_soon(send)

    async def query(
        self, topic: str, payload: Any, timeout: float, where: Selection, relays: int
    ) -> Answers:
        """Send a query as soon as there is room for it."""
        check_timeout(timeout)
        selected, nanoseconds = selection(where), round(timeout * NS)
        await self._room()
        for number in [each for each, reader in self._answers.items() if reader() is None]:
            del self._answers[number]  # its reader was dropped
            self._active().cancel_query(number)
        answers = Answers()
        ask = partial(self._active().query, topic, payload, nanoseconds, where=selected)

        def begin() -> None:
            """Before its effects are carried out: this member may answer at once."""
            self._answers[ask(self._now(), relays=relays)] = ref(answers)

        try:
            self._do(begin)
        except gossip.TooManyEvents as error:
            raise NodeBusy(str(error), remedy="again, when some of them have ended") from None
        return answers

    async def _room(self) -> None:
        await trio.lowlevel.checkpoint()
        while wait := self._active().broadcast_wait(self._now()):  # noqa: ASYNC110  # time alone helps
            await trio.sleep(wait / NS)

    def close(self) -> None:
        """The node has left: every iteration ends."""
        for reader in self.readers:
            reader.close()
        for reference in list(self._answers.values()):
            if (answers := reference()) is not None:
                answers.close()

    # From the peer.

    def on_effect(self, effect: gossip.UserEffect, peer: gossip.Peer) -> None:
        """Hand an effect of the peer to the readers, queries or functions that it is for."""
        match effect:
            case gossip.UserEvent() | gossip.UserEventsLost():
                if isinstance(effect, gossip.UserEvent):
                    _remember(self._broadcast_topics, effect.topic)
                for reader in self.readers:
                    reader.notice(effect)
            case gossip.QueryAsked():
                if not effect.topic.startswith(INTERNAL):
                    _remember(self._query_topics, effect.topic)
                self._asked(effect, peer)
            case gossip.QueryAnswered():
                if (answers := self._answers.get(effect.query, _no_answers)()) is not None:
                    answers.answered(effect)
            case gossip.QueryDone():
                if (answers := self._answers.pop(effect.query, _no_answers)()) is not None:
                    answers.close(effect.silent)

    def _asked(self, asked: gossip.QueryAsked, peer: gossip.Peer) -> None:
        """Answer a question in a task of its own: the effects of the peer are being carried out."""
        if self.nursery is not None:
            function = self._answerers.get(asked.topic) if self.busy < BUSY_MAX else None
            self.busy += function is not None
            self.nursery.start_soon(self._answer, asked, function, peer)

    async def _answer(
        self, asked: gossip.QueryAsked, function: Answerer | None, peer: gossip.Peer
    ) -> None:
        answered = False
        if function is not None:
            question = Question(asked.id.asker, asked.topic, asked.payload)
            try:
                with trio.move_on_after(asked.timeout / NS) as scope:
                    value = function(question)
                    if inspect.isawaitable(value):
                        value = await value
                    if peer.phase != "left":
                        self._do(peer.answer, asked.id, value, self._now())
                answered = not scope.cancelled_caught
            except Exception:  # an error in a user's function must not end this node
                log.exception(
                    "the answer to a query about %r failed",
                    asked.topic,
                    extra=log_event("query.failed", "topic"),
                )
            finally:
                self.busy -= 1
        if not answered and peer.phase != "left":
            self._do(peer.decline, asked.id, self._now())


def _no_answers() -> None:
    """Stands for the reader of a query that is not known."""


def _remember(topics: OrderedDict[str, None], topic: str) -> None:
    """Make this the latest topic, and forget the oldest one if there are too many."""
    topics[topic] = None
    topics.move_to_end(topic)
    if len(topics) > TOPICS_MAX:
        topics.popitem(last=False)


NOBODY = gossip.Where(names=("",))
"""What an empty list of names selects: no member has this one."""


def selection(where: Selection) -> gossip.Where | None:
    """The members for a query, as the protocol has them; `ValueError` if it cannot be carried."""
    if where is None or isinstance(where, gossip.Where):
        return where
    if isinstance(where, Mapping):
        return gossip.where(tags=where)
    if isinstance(where, str):
        raise ValueError(f"names are a list, not the one text {where!r}")
    return gossip.where(names=names) if (names := [*where]) else NOBODY
