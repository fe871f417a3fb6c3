"""`AsyncioNode`: a member for programs that run asyncio."""

from __future__ import annotations

import asyncio
import builtins
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial, wraps
from typing import Any, Concatenate, Generic, Never, ParamSpec, Self, TypeVar

from coterie.crdt.values import DELETED
from coterie.gossip import MemberEvent, QueryAnswered, QuorumView
from coterie.node.config import Config
from coterie.node.coordination.cache import result_of
from coterie.node.coordination.handles import runtime_of
from coterie.node.coordination.leadership import Candidate, Term, lost_error
from coterie.node.coordination.ownership import OwnerChanged
from coterie.node.coordination.presence import Arrived, Departed, Presence
from coterie.node.coordination.rate_limiters import ExactShare
from coterie.node.coordination.sharded import PAGES, TIMEOUT, Key, ShardedMap
from coterie.node.discovery.instances import Instance
from coterie.node.discovery.registry import Services
from coterie.node.errors import NodeClosed, NodeError
from coterie.node.keyring import CONFIRMED, Secret
from coterie.node.messaging import Answerer, Broadcast, Question, Selection
from coterie.node.node import Node
from coterie.node.node_lock import SharedNodeLock
from coterie.node.subscriptions import YET, Change, Lagged, Reader
from coterie.node.threaded.base import Host, ReadsAnswers, ReadsChanges, broadcast_at_once

T = TypeVar("T")
P = ParamSpec("P")
R = TypeVar("R")


def waits(
    method: Callable[Concatenate[Node, P], Awaitable[R]],
) -> Callable[Concatenate[AsyncioNode, P], Coroutine[Any, Any, R]]:
    """The same call, awaited under asyncio."""

    @wraps(method)
    async def call(self: AsyncioNode, /, *args: P.args, **named: P.kwargs) -> R:
        own: Callable[P, Awaitable[R]] = getattr(self._node, method.__name__)  # perhaps traced
        return await self._wait(partial(own, *args, **named))

    return call


class AsyncioNode(Host):
    """A member of the cluster, inside `async with AsyncioNode(config) as node`, or from
    `await node.start()` on until `await node.close()` or the end of the program.

    It has the calls of `Node`; those that wait are awaited. A call whose task is cancelled is given
    up, and the node goes on. The node has a thread of its own, so that an event loop that is
    blocked does not look dead to other members.
    """

    START = "async with AsyncioNode(config) as node, or await node.start()"

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self.services = AsyncioServices(lambda: self._runtime)
        """What the processes of the cluster offer, and where."""
        self.keys = AsyncioKeys(self)
        """The secrets with which members get into the cluster."""

    # Start and end.

    async def start(self) -> Self:
        """Start the node, and return it when it runs. `StartError` when a port or directory cannot
        be used.
        """
        self._loop = running_loop()
        thread = self._begin()
        started = asyncio.wrap_future(thread.started)
        started.add_done_callback(asyncio.Future.exception)  # seen, also if this task is cancelled
        try:
            await asyncio.shield(started)
        except BaseException:
            thread.stop()
            raise
        return self

    async def close(self) -> None:
        """Leave the cluster and end the node. Raises the error by which the node has ended before,
        if there was one.
        """
        await self.__aexit__(None, None, None)

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._thread is not None:
            self._thread.stop()
            await asyncio.shield(asyncio.wrap_future(self._thread.exited))
            self._tell_failure(error)

    def __enter__(self) -> Never:
        remedy = "`async with`, or a BlockingNode with `with`"
        raise NodeError("an AsyncioNode is for programs that run asyncio", remedy=remedy)

    def __exit__(self, *_: object) -> None:
        """Never reached."""

    leave = waits(Node.leave)

    # Data and members.

    sync = waits(Node.sync)
    join = waits(Node.join)
    reachability = waits(Node.reachability)
    verify = waits(Node.verify)
    erase = waits(Node.erase)
    expel = waits(Node.expel)
    backup = waits(Node.backup)
    restore = waits(Node.restore)

    def watch(self, prefix: str = "", *, since: str | None = None) -> AsyncioWatch:
        """Iterate over changes of the values whose names start with `prefix`: see `Node.watch`."""
        return AsyncioWatch(self._door, self._door.call(self._node.watch, prefix, since=since))

    def events(self) -> AsyncioReader[MemberEvent | Lagged]:
        """Iterate over membership events: see `Node.events`."""
        return AsyncioReader(self._door, self._door.call(self._node.events))

    def quorum_changes(self) -> AsyncioReader[QuorumView]:
        """Iterate over the quorum view: see `Node.quorum_changes`."""
        return AsyncioReader(self._door, self._door.call(self._node.quorum_changes))

    # Who is present, who owns a key, and who leads.

    def presence(self, topic: str) -> AsyncioPresence:
        """Who is here: entries that belong to a member, and vanish with it."""
        return AsyncioPresence(lambda: self._runtime, topic)

    def owner_changes(
        self, keys: Iterable[Any], *, where: Selection = None, weights: str = ""
    ) -> AsyncioReader[OwnerChanged]:
        """Iterate over the owners of some keys: see `Node.owner_changes`."""
        reader = self._door.call(self._node.owner_changes, keys, where=where, weights=weights)
        return AsyncioReader(self._door, reader)

    @asynccontextmanager
    async def leadership(self, name: str, *, majority: bool = False) -> AsyncIterator[Term]:
        """Do what only one member should, in `async with node.leadership(name) as term`.

        The block begins when this member leads: one of those that ask for it. When it does not any
        more, the block is cancelled, and ends with `LeadershipLost`. While members do not see each
        other, and for a moment after that, more than one can lead. With `majority`, only a member
        that sees more than half of `Config.expected` leads, which has to have names then.
        """
        loop, scope = running_loop(), asyncio.timeout(None)

        def lose() -> None:
            with suppress(RuntimeError):  # the block has ended
                scope.reschedule(loop.time())

        def tell() -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(lose)

        candidate = self._running().call(Candidate, self._node, name, majority=majority, lost=tell)
        try:
            async with scope:  # cancels the block, and no more than that
                yield await self._wait(candidate.elected)
        except TimeoutError:
            if not scope.expired():
                raise
        finally:
            with suppress(NodeClosed):  # then others lead already
                self._running().call(candidate.resign)
        if scope.expired():  # also when the block has ended all the same
            raise lost_error(name, candidate.why)

    def exact_limiter(self, name: str, *, rate: int, per: float) -> AsyncioExactLimiter:
        """The same as `limiter`, but never more than `rate`: in no partition, and whatever crashes.
        Its `hit` is awaited, because it may have to ask others. `Config.expected` has to name all
        members, and more than half of them have to run.
        """
        return AsyncioExactLimiter(self, name, rate, per)

    def sharded(self, name: str) -> AsyncioShardedMap:
        """A map of which a few members hold each entry: see `Node.sharded`."""
        return AsyncioShardedMap(self, name)

    # Messages.

    async def broadcast(self, topic: str, payload: Any = None) -> None:
        """Send an event to all members: see `Node.broadcast`."""
        if broadcast_at_once(self, topic, payload):
            await asyncio.sleep(0)
        else:
            await self._wait(partial(self._node.broadcast, topic, payload))

    def broadcasts(self, topic: str | None = None) -> AsyncioReader[Broadcast | Lagged]:
        """Iterate over the events of a topic, or of all: see `Node.broadcasts`."""
        return AsyncioReader(self._door, self._door.call(self._node.broadcasts, topic))

    async def query(
        self,
        topic: str,
        payload: Any = None,
        *,
        timeout: float = 5.0,
        where: Selection = None,
        relays: int = 0,
    ) -> AsyncioAnswers:
        """Ask members, and iterate over their answers: see `Node.query`."""
        ask = partial(self._node.query, topic, payload, timeout=timeout, where=where, relays=relays)
        return AsyncioAnswers(self._door, await self._wait(ask))

    def answer(self, topic: str, function: Answerer | None) -> None:
        """Answer the queries about a topic with a function, plain or async, which runs in this
        node's event loop. It is called with a `Question` and returns the answer. It replaces an
        earlier one; None removes that.
        """
        if not callable(function):
            self._running().call(self._node.answer, topic, function)
            return

        async def ask(question: Question) -> Any:
            answer = function(question)
            return await answer if inspect.isawaitable(answer) else answer

        async def answer(question: Question) -> Any:
            asked = ask(question)
            try:
                future = asyncio.run_coroutine_threadsafe(asked, self._loop)
            except RuntimeError:  # the loop is closed
                asked.close()
                raise
            try:
                return await result_of(future)
            finally:
                future.cancel()  # the question's time is up, unless it is done

        self._running().call(self._node.answer, topic, answer)

    async def _wait(self, call: Callable[[], Awaitable[T]]) -> T:
        """The result of a call that waits in the node's thread."""
        running_loop()
        return await asyncio.wrap_future(self._running().submit(call))


def running_loop() -> asyncio.AbstractEventLoop:
    """The event loop of the calling task; `NodeError` when asyncio does not run it."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        raise NodeError(
            "an AsyncioNode is awaited under asyncio, and asyncio does not run here",
            remedy="asyncio.run(main()), or a Node under trio",
        ) from None


class AsyncioReader(Generic[T]):
    """Iterates over the items of a subscription. Several tasks may share one; each item goes to one
    of them.
    """

    def __init__(self, door: SharedNodeLock, reader: Reader[T]) -> None:
        self._door = door
        self._reader = reader

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        loop = running_loop()
        await asyncio.sleep(0)  # a reader that always has items lets other tasks run
        while True:
            news = asyncio.Event()

            def wake(news: asyncio.Event = news) -> None:
                with suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(news.set)

            item = self._door.read(Reader.poll_or_call, self._reader, (wake,))
            if item is not YET:
                return item  # type: ignore[no-any-return]
            try:
                await news.wait()
            finally:
                self._door.call(self._reader.news.forget, wake)


class AsyncioExactLimiter(ExactShare):
    """Limits how often something happens, and never lets more through: see `ExactLimiter`."""

    def __init__(self, host: AsyncioNode, name: str, rate: int, per: float) -> None:
        super().__init__(lambda: runtime_of(host), name, rate, per)
        self._host = host

    async def hit(self, key: Any = "", n: int = 1, *, timeout: float = 1.0) -> bool:
        """Whether this may happen now, `n` times. False when no member that answers within
        `timeout` seconds has anything left.
        """
        taken = self._take(key, n)
        if taken is None:
            return await self._host._wait(partial(self._ask, key, n, timeout))
        return taken


class AsyncioPresence(Presence):
    """The entries of one topic: see `Presence`."""

    _door: SharedNodeLock

    def watch(self) -> AsyncioReader[Arrived | Departed]:  # type: ignore[override]
        """Iterate over arrivals and departures, beginning with the entries that are present, until
        the node has left.
        """
        return AsyncioReader(self._door, super().watch())


class AsyncioShardedMap:
    """A map of which a few members hold each entry: see `ShardedMap`."""

    def __init__(self, host: AsyncioNode, name: str) -> None:
        self._host = host
        self._map = ShardedMap(lambda: runtime_of(host), name)
        self.name = name

    async def put(self, key: Key, value: Any, ttl: float | None = None) -> None:
        """Set one entry: see `ShardedMap.put`."""
        await self._host._wait(partial(self._map.write, key, value, ttl, TIMEOUT))

    async def delete(self, key: Key) -> None:
        """Delete one entry, also where there is none."""
        await self._host._wait(partial(self._map.remove, key, TIMEOUT))

    async def get(self, key: Key, default: Any = None) -> Any:
        """The value of a key: see `ShardedMap.get`."""
        found = self._map.here(key)
        if found is YET:
            found = (await self.get_many([key])).get(key, YET)
        else:
            await asyncio.sleep(0)
        return default if found is YET or found is DELETED else found

    async def get_many(self, keys: Iterable[Key]) -> dict[Key, Any]:
        """The values of those keys that have one."""
        return await self._host._wait(partial(self._map.fetch, [*keys], TIMEOUT))

    async def items(self) -> AsyncIterator[tuple[Key, Any]]:
        """Iterate over all entries, in no order."""
        for page in PAGES:
            for _, key, value in await self._host._wait(partial(self._map.listed, page, TIMEOUT)):
                yield key, value

    def holders(self, key: Key) -> list[str]:
        """The names of the members with a whole copy: see `ShardedMap.holders`."""
        return self._map.holders(key)


class AsyncioKeys:
    """The secrets with which members get into the cluster: see `Keys`."""

    def __init__(self, node: AsyncioNode) -> None:
        self._host = node

    async def list(self) -> builtins.list[Secret]:
        """The valid secrets."""
        return await self._host._wait(self._host._node.keys.list)

    async def add(self, secret: str | bytes, *, timeout: float = CONFIRMED) -> str:
        """Let in whoever has this secret, too: see `Keys.add`."""
        return await self._host._wait(partial(self._host._node.keys.add, secret, timeout=timeout))

    async def remove(
        self,
        id: str,  # noqa: A002
        force: bool = False,
        *,
        timeout: float = CONFIRMED,
    ) -> None:
        """Let nobody in with the secret of this id any more: see `Keys.remove`."""
        remove = self._host._node.keys.remove
        await self._host._wait(partial(remove, id, force=force, timeout=timeout))


class AsyncioServices(Services):
    """What the processes of the cluster offer, and where: see `Services`."""

    _door: SharedNodeLock

    def watch(self, name: str) -> AsyncioReader[list[Instance]]:  # type: ignore[override]
        """Iterate over the instances of a service: all that there are, first as they are now, and
        then after each change, until the node has left. A slow reader gets the latest.
        """
        return AsyncioReader(self._door, super().watch(name))


class AsyncioWatch(ReadsChanges, AsyncioReader[Change]):
    """Iterates over changes."""


class AsyncioAnswers(ReadsAnswers, AsyncioReader[QueryAnswered]):
    """Iterates over the answers to one query, as they arrive: `responder` and `payload`."""
