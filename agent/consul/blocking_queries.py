"""Answers to questions that clients ask again and again, each with its index.

A client that has an answer sends its index, and waits until there is another answer. By Consul's
rule it waits while its index is as great as the present one. Here it waits while both are equal: an
index belongs to one agent, so a client may come with a greater one, from another agent or from
before a restart.

The index changes exactly when the answer does. What checks have printed does not count, since that
may differ with every run.
"""

from __future__ import annotations

import json
import time
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any

import trio

JSON = "application/json"

KEPT_BYTES = 16 * 1024 * 1024
"""The most bytes of answers that are kept."""

ENTRY_BYTES = 1024
"""What an answer takes beside its body, about."""


class Printed:
    """What a check has printed, within an answer."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text

    def __str__(self) -> str:
        return self.text


class Changed:
    """Within an answer, the index at which a row was changed last: that of the answer, since what
    is compared is the whole.
    """


CHANGED = Changed()


@dataclass(frozen=True, slots=True)
class Found:
    """What an endpoint answers."""

    value: Any
    """Plain values, for JSON; or bytes, which are sent as they are."""
    status: int = 200
    index: int = 0
    """The index that the value itself has; 0 for most."""
    exact: bool = False
    """Whether clients need that index as it is, also where it is less than the one before."""
    likewise: Any = None
    """What is compared instead of the value, if it has the same in an order that varies."""
    lasting: bool = True
    """Whether it holds until one of its topics changes."""
    kind: str = JSON


REST = 3
"""How many times as long as an answer took, no other one is looked for when it changes. With ten
thousand instances that change all the time, clients that wait take a quarter of a core.
"""


@dataclass(frozen=True, slots=True)
class KeptAnswer:
    """An answer as it is sent."""

    number: int
    """The last change before it."""
    index: int
    digest: bytes
    status: int
    body: bytes
    kind: str
    lasting: bool
    rests_until: float
    """The time from which clients that wait may get another one."""


class AnswerCache:
    """The latest answer to each question, as far as there is room."""

    def __init__(self, changes: Changes, behind: Callable[[], bool]) -> None:
        """`behind` tells whether there are changes that have not been noted yet, like a write of
        the client that asks now.
        """
        self._changes = changes
        self._behind = behind
        self._kept: OrderedDict[str, KeptAnswer] = OrderedDict()
        self._bytes = 0
        self._looked_for: dict[str, trio.Event] = {}
        """The questions whose answers are being worked out, each with its end."""

    async def get(
        self, question: str, topics: Sequence[str], find: Callable[[], Awaitable[Found]]
    ) -> KeptAnswer:
        """The answer to a question: a kept one, or what `find` returns. Those who ask the same at
        once get one answer.
        """
        while (ended := self._looked_for.get(question)) is not None:
            await ended.wait()
        number, before = self._changes.number(topics), self._kept.get(question)
        holds = before is not None and before.number == number and before.lasting
        if before is not None and holds and not self._behind():
            self._kept.move_to_end(question)
            return before
        ended = self._looked_for[question] = trio.Event()
        try:
            kept = await self._find(before, number, find)
        finally:
            del self._looked_for[question]
            ended.set()
        self._keep(question, kept)
        return kept

    async def _find(
        self, before: KeptAnswer | None, number: int, find: Callable[[], Awaitable[Found]]
    ) -> KeptAnswer:
        began = trio.current_time()
        found = await find()
        digest = digest_of(found)
        if found.exact:
            index = found.index
        elif before is not None and before.digest == digest:
            index = before.index
        else:
            index = found.index or number
            if before is not None and index <= before.index:  # the greatest of several has gone
                index = max(before.index + 1, number)
        body = body_of(found, index)
        now = trio.current_time()
        rests = now + REST * (now - began)
        return KeptAnswer(
            number, index, digest, found.status, body, found.kind, found.lasting, rests
        )

    def _keep(self, question: str, kept: KeptAnswer) -> None:
        before = self._kept.pop(question, None)
        self._kept[question] = kept
        self._bytes += _size(question, kept) - (0 if before is None else _size(question, before))
        while self._bytes > KEPT_BYTES and len(self._kept) > 1:
            self._bytes -= _size(*self._kept.popitem(last=False))


def _size(question: str, kept: KeptAnswer) -> int:
    return len(question) + len(kept.body) + ENTRY_BYTES


def digest_of(found: Found) -> bytes:
    """A hash of what clients count as another answer."""
    value = found.value if found.likewise is None else found.likewise
    # What checks have printed is not compared, nor when a row was changed.
    data = value if isinstance(value, bytes) else json.dumps(value, default=lambda _: None).encode()
    return blake2b(data, digest_size=16, salt=str(found.status).encode()).digest()


def body_of(found: Found, index: int = 0) -> bytes:
    """What is sent of it."""
    if isinstance(found.value, bytes):
        return found.value

    def plain(value: object) -> str | int:
        return index if value is CHANGED else str(value)

    return json.dumps(found.value, default=plain, separators=(",", ":")).encode()


TOPICS_MAX = 10_000
"""The most topics whose last change is remembered: 2 MB. The others count as changed when the last
of these were forgotten.
"""

WOKEN = 50
"""The most requests that go on at a time, so that those of thousands hold up no datagram."""


def topic_of(service: str) -> str:
    """The topic of one service, which clients ask for in any letter case."""
    return f"service/{service.lower()}"


class ClientGone(Exception):  # noqa: N818  (a state, as in trio.ClosedResourceError)
    """The client has closed its connection while it waited for an answer."""


class Changes:
    """The number of the last change of each topic, and the requests that wait for the next.

    A *topic* is something that an answer depends on: one service, all of them, the members, a key.
    Each change has a number that is greater than all before it: microseconds since 1970, so that
    numbers are never 0, fit what clients store them in, and usually go on rising after a restart.
    """

    def __init__(self) -> None:
        self.latest = time.time_ns() // 1000
        """The number of the last change of all."""
        self._floor = self.latest
        self._last: dict[str, int] = {}
        self._waiting: dict[str, dict[trio.CancelScope, None]] = {}
        self._due: deque[trio.CancelScope] = deque()
        self._news = trio.Event()

    def note(self, topic: str) -> None:
        """This has changed."""
        self.latest = max(self.latest + 1, time.time_ns() // 1000)
        if len(self._last) >= TOPICS_MAX:
            self._last.clear()
            self._floor = self.latest
        self._last[topic] = self.latest
        self._wake(self._waiting.pop(topic, {}))

    def note_all(self) -> None:
        """Anything may have changed."""
        self._last.clear()
        self.latest = self._floor = max(self.latest + 1, time.time_ns() // 1000)
        waiting, self._waiting = self._waiting, {}
        for scopes in waiting.values():
            self._wake(scopes)

    def number(self, topics: Sequence[str]) -> int:
        """That of the last change of any of these."""
        return max(self._last.get(topic, self._floor) for topic in topics)

    async def wait(
        self,
        topics: Sequence[str],
        number: int,
        deadline: float,
        until_gone: Callable[[], Awaitable[object]],
    ) -> None:
        """Return when any of these has changed after the change of this number, or when the time is
        up; `ClientGone` when `until_gone` returns before.
        """
        if self.number(topics) > number:
            return
        with trio.CancelScope(deadline=deadline) as scope:
            for topic in topics:
                self._waiting.setdefault(topic, {})[scope] = None
            try:
                await until_gone()
                raise ClientGone
            finally:
                for topic in topics:
                    if (waiting := self._waiting.get(topic)) is not None:
                        waiting.pop(scope, None)
                        if not waiting:
                            del self._waiting[topic]

    def _wake(self, scopes: dict[trio.CancelScope, None]) -> None:
        if scopes:
            self._due.extend(scopes)
            self._news.set()

    async def wake(self) -> None:
        """Have those go on for which something has changed, for ever."""
        while True:
            await self._news.wait()
            self._news = trio.Event()
            while self._due:
                for _ in range(min(WOKEN, len(self._due))):
                    self._due.popleft().cancel()
                await trio.lowlevel.checkpoint()
