"""`BlockingNode`: a member for programs without an event loop, called from any thread."""

from __future__ import annotations

import builtins
import logging
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial, wraps
from queue import Empty, SimpleQueue
from threading import Lock, Thread
from typing import Any, Concatenate, Generic, Literal, Never, ParamSpec, Self, TypeVar

import trio

from coterie.crdt.values import DELETED
from coterie.gossip import Address, MemberEvent, QueryAnswered, QuorumView
from coterie.node.config import Config
from coterie.node.coordination.handles import runtime_of
from coterie.node.coordination.leadership import Candidate, Term
from coterie.node.coordination.ownership import OwnerChanged
from coterie.node.coordination.presence import Arrived, Departed, Presence
from coterie.node.coordination.rate_limiters import ExactShare
from coterie.node.coordination.sharded import PAGES, TIMEOUT, Key, ShardedMap
from coterie.node.discovery.instances import Instance
from coterie.node.discovery.registry import Services
from coterie.node.errors import CallTimeout, ForkedError, NodeClosed, NodeError
from coterie.node.keyring import CONFIRMED, Secret
from coterie.node.messaging import Answerer, Broadcast, Question, Selection
from coterie.node.node import Node
from coterie.node.node_lock import SharedNodeLock, nested_call_error
from coterie.node.real_clock import monotonic
from coterie.node.subscriptions import YET, Change, Lagged, Nothing, Reader
from coterie.node.threaded.base import Host, ReadsAnswers, ReadsChanges, broadcast_at_once
from coterie.node.threaded.forks import Siblings
from coterie.node.threaded.process import expect_end

log = logging.getLogger("coterie")

T = TypeVar("T")
P = ParamSpec("P")
R = TypeVar("R")

REJOIN_AFTER = 0.1
"""Seconds after a fork until the child's node starts, unless a call comes first: a process that
only starts another program has done so by then."""


def waits(
    method: Callable[Concatenate[Node, P], Awaitable[R]],
) -> Callable[Concatenate[BlockingNode, P], R]:
    """The same call, which blocks the calling thread. One that also takes `timeout` is written out
    below: there is no type for that.
    """

    @wraps(method)
    def call(self: BlockingNode, /, *args: P.args, **named: P.kwargs) -> R:
        own: Callable[P, Awaitable[R]] = getattr(self._node, method.__name__)  # perhaps traced
        return self._wait(partial(own, *args, **named))

    return call


class BlockingNode(Host):
    """A member of the cluster, inside `with BlockingNode(config) as node`, or from `start()` on
    until `close()` or the end of the program.

    It has the calls of `Node`. Those that wait block the calling thread, at most for `timeout`
    seconds: then they raise `TimeoutError`, and the node gives the call up.
    """

    START = "with BlockingNode(config) as node, or node.start()"

    def __init__(
        self, config: Config, *, after_fork: Literal["refuse", "rejoin"] = "refuse"
    ) -> None:
        """In a process that is forked while the node runs, each call is a `ForkedError`; with
        `after_fork="rejoin"` that process becomes a member of its own, called `NAME-2`, `NAME-3`
        and so on, with its own part of `data_dir`. Its parent's node goes on in both cases.
        """
        if after_fork not in ("refuse", "rejoin"):
            raise ValueError(f'after_fork is "refuse" or "rejoin", not {after_fork!r}')
        super().__init__(config)
        self.services = BlockingServices(lambda: self._runtime)
        """What the processes of the cluster offer, and where."""
        self.keys = BlockingKeys(self)
        """The secrets with which members get into the cluster."""
        self._siblings = Siblings() if after_fork == "rejoin" else None
        self._parent: Address | None = None
        """The node through which a forked process joins."""

    # Start and end.

    def start(self) -> Self:
        """Start the node, and return it when it runs. `StartError` when a port or directory cannot
        be used.
        """
        thread = self._begin()
        try:
            thread.started.result()
        except BaseException:
            thread.stop()
            raise
        return self

    def in_forked_child(self) -> None:
        """This is a forked child of the process in which the node runs."""
        thread, self._thread = self._thread, None
        if self._siblings is None or (thread is not None and thread.exited.done()):
            return
        if self._node.phase != "new":  # else this process was forked before its parent had rejoined
            self._parent = self._node.address
        self.config = self._siblings.config(self.config, self._parent)
        self._use_runtime(
            self._runtime.successor_in_child(self.config)
        )  # at once: the first call is one of this node
        self._door.start_on_first_call(partial(self._rejoin, Lock()))
        expect_end(self)  # so that a child of this process, forked before it has rejoined, does too
        Thread(target=self._rejoin_soon, daemon=True).start()

    def _rejoin(self, starting: Lock) -> None:
        with starting:
            if self._thread is None:
                self.start()
            elif self._thread.exited.done():
                raise self._thread.closed_error()

    def _rejoin_soon(self) -> None:
        """Become a member also without a call; but not in a process that soon ends, or that only
        starts another program.
        """
        time.sleep(REJOIN_AFTER)
        try:
            with self._door.turn:
                pass
        except Exception:
            log.exception("this process was forked, and its node cannot start")

    def close(self) -> None:
        """Leave the cluster and end the node. Raises the error by which the node has ended before,
        if there was one.
        """
        self.__exit__(None, None, None)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._thread is not None:
            if self._door.held_by_caller and not self._thread.exited.done():
                raise nested_call_error()
            self._thread.stop()
            self._thread.exited.result()
            self._tell_failure(error)

    async def __aenter__(self) -> Never:
        remedy = "`with`, or an AsyncioNode (asyncio) or a Node (trio)"
        raise NodeError("a BlockingNode is for programs without an event loop", remedy=remedy)

    async def __aexit__(self, *_: object) -> None:
        """Never reached."""

    def leave(self, *, timeout: float | None = None) -> None:
        """Leave the cluster: see `Node.leave`."""
        self._wait(self._node.leave, timeout)

    # Data and members.

    sync = waits(Node.sync)
    reachability = waits(Node.reachability)
    verify = waits(Node.verify)
    erase = waits(Node.erase)
    expel = waits(Node.expel)

    def join(self, addresses: Sequence[str], *, timeout: float | None = None) -> None:
        """Call members at further addresses: see `Node.join`."""
        self._wait(partial(self._node.join, addresses), timeout)

    def backup(self, path: str | os.PathLike[str], *, timeout: float | None = None) -> None:
        """Save all data in a file, while the node goes on: see `Node.backup`."""
        self._wait(partial(self._node.backup, path), timeout)

    def restore(
        self,
        path: str | os.PathLike[str],
        *,
        undelete: bool = False,
        take_rights: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Merge a backup: see `Node.restore`."""
        restore = partial(self._node.restore, undelete=undelete, take_rights=take_rights)
        return self._wait(partial(restore, path), timeout)

    def watch(
        self, prefix: str = "", *, since: str | None = None, timeout: float | None = None
    ) -> BlockingWatch:
        """Iterate over changes of the values whose names start with `prefix`: see `Node.watch`."""
        reader = self._door.call(self._node.watch, prefix, since=since)
        return BlockingWatch(self._door, reader, timeout)

    def events(self, *, timeout: float | None = None) -> BlockingReader[MemberEvent | Lagged]:
        """Iterate over membership events: see `Node.events`."""
        return BlockingReader(self._door, self._door.call(self._node.events), timeout)

    def quorum_changes(self, *, timeout: float | None = None) -> BlockingReader[QuorumView]:
        """Iterate over the quorum view: see `Node.quorum_changes`."""
        return BlockingReader(self._door, self._door.call(self._node.quorum_changes), timeout)

    # Who is present, who owns a key, and who leads.

    def presence(self, topic: str) -> BlockingPresence:
        """Who is here: entries that belong to a member, and vanish with it."""
        return BlockingPresence(lambda: self._runtime, topic)

    def owner_changes(
        self,
        keys: Iterable[Any],
        *,
        where: Selection = None,
        weights: str = "",
        timeout: float | None = None,
    ) -> BlockingReader[OwnerChanged]:
        """Iterate over the owners of some keys: see `Node.owner_changes`."""
        reader = self._door.call(self._node.owner_changes, keys, where=where, weights=weights)
        return BlockingReader(self._door, reader, timeout)

    @contextmanager
    def leadership(
        self, name: str, *, majority: bool = False, timeout: float | None = None
    ) -> Iterator[Term]:
        """Do what only one member should, in `with node.leadership(name) as term`.

        The block begins when this member leads: one of those that ask for it. `TimeoutError` when
        that takes longer than `timeout` seconds. When another member leads, `term.lost` turns true,
        and the block has to end by itself: `term.check()` raises `LeadershipLost` then. While
        members do not see each other, and for a moment after that, more than one can lead. With
        `majority`, only a member that sees more than half of `Config.expected` leads, which has to
        have names then.
        """
        candidate = self._running().call(Candidate, self._node, name, majority=majority)
        try:
            yield self._wait(candidate.elected, timeout)
        finally:
            with suppress(NodeClosed):  # then others lead already
                self._running().call(candidate.resign)

    def exact_limiter(self, name: str, *, rate: int, per: float) -> BlockingExactLimiter:
        """The same as `limiter`, but never more than `rate`: in no partition, and whatever crashes.
        Its `hit` may have to wait for others. `Config.expected` has to name all members, and more
        than half of them have to run.
        """
        return BlockingExactLimiter(self, name, rate, per)

    def sharded(self, name: str) -> BlockingShardedMap:
        """A map of which a few members hold each entry: see `Node.sharded`."""
        return BlockingShardedMap(self, name)

    # Messages.

    def broadcast(self, topic: str, payload: Any = None, *, timeout: float | None = None) -> None:
        """Send an event to all members: see `Node.broadcast`."""
        if not broadcast_at_once(self, topic, payload):
            self._wait(partial(self._node.broadcast, topic, payload), timeout)

    def broadcasts(
        self, topic: str | None = None, *, timeout: float | None = None
    ) -> BlockingReader[Broadcast | Lagged]:
        """Iterate over the events of a topic, or of all: see `Node.broadcasts`."""
        return BlockingReader(self._door, self._door.call(self._node.broadcasts, topic), timeout)

    def query(
        self,
        topic: str,
        payload: Any = None,
        *,
        timeout: float = 5.0,
        where: Selection = None,
        relays: int = 0,
    ) -> BlockingAnswers:
        """Ask members, and iterate over their answers: see `Node.query`."""
        ask = partial(self._node.query, topic, payload, timeout=timeout, where=where, relays=relays)
        return BlockingAnswers(self._door, self._wait(ask))

    def answer(self, topic: str, function: Answerer | None) -> None:
        """Answer the queries about a topic with a function, which is called in a thread with a
        `Question` and returns the answer. It replaces an earlier one; None removes that.
        """
        answerer = in_threads(function) if callable(function) else function
        self._running().call(self._node.answer, topic, answerer)

    def _wait(self, call: Callable[[], Awaitable[T]], timeout: float | None = None) -> T:
        """The result of a call that waits in the node's thread."""
        return result(self._running().submit(call), timeout)


def in_threads(function: Answerer) -> Answerer:
    """The same function, called in a thread. `sys.exit()` in it fails the answer, and does not end
    the node: in a thread it does not end the program either.
    """

    def answer(question: Question) -> Any:
        try:
            return function(question)
        except SystemExit as error:
            raise NodeError(
                "the function called sys.exit(), which ends no program in a thread"
            ) from error

    limiter = trio.CapacityLimiter(ANSWERS_MAX)
    run = partial(trio.to_thread.run_sync, abandon_on_cancel=True, limiter=limiter)
    return lambda question: run(answer, question)


ANSWERS_MAX = 16
"""Threads that answer the queries about one topic at the same time; further ones wait."""


def result(future: Future[T], timeout: float | None) -> T:
    """The result of a call. It is cancelled when the time is up, or this thread is interrupted."""
    try:
        return future.result(timeout)
    except BaseException as error:
        if future.done():
            raise
        future.cancel()
        if isinstance(error, TimeoutError):
            raise CallTimeout(f"the call took longer than {timeout} s, and was given up") from None
        raise


class BlockingReader(Generic[T]):
    """Iterates over the items of a subscription, in any thread. Several threads may share one; each
    item goes to one of them.
    """

    def __init__(
        self, door: SharedNodeLock, reader: Reader[T], timeout: float | None = None
    ) -> None:
        self._door = door
        self._reader = reader
        self._timeout = timeout
        self._process = os.getpid()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        try:
            return self._next(self._timeout)
        except StopAsyncIteration:
            raise StopIteration from None

    def get(self, timeout: float | None = None) -> T:
        """The next item. `TimeoutError` when there is none after `timeout` seconds, `NodeClosed`
        when there will be none any more.
        """
        try:
            return self._next(timeout)
        except StopAsyncIteration:
            raise NodeClosed("there will be no more items", why="the node has left") from None

    def _next(self, timeout: float | None) -> T:
        end = None if timeout is None else monotonic() + timeout
        while True:
            news = SimpleQueue[None]()  # it can be filled while this thread is at any place in it
            wake = partial(news.put, None)
            item = self._door.read(type(self)._poll, self, (wake,))
            if item is not YET:
                return item  # type: ignore[no-any-return]
            try:
                if self._door.held_by_caller:
                    raise nested_call_error()
                news.get(timeout=None if end is None else max(0.0, end - monotonic()))
            except Empty:
                raise CallTimeout(f"there was no item for {timeout} s") from None
            finally:
                self._door.call(self._reader.news.forget, wake)

    def _poll(self, wake: Callable[[], object]) -> T | Nothing:
        """The next item; `wake` is called when there is one."""
        if self._process != os.getpid():
            why = "its items go to the process that this one was forked from"
            raise ForkedError("nothing more comes here", why=why, remedy="a new iterator")
        return self._reader.poll_or_call(wake)


class BlockingExactLimiter(ExactShare):
    """Limits how often something happens, and never lets more through: see `ExactLimiter`."""

    def __init__(self, host: BlockingNode, name: str, rate: int, per: float) -> None:
        super().__init__(lambda: runtime_of(host), name, rate, per)
        self._host = host

    def hit(self, key: Any = "", n: int = 1, *, timeout: float = 1.0) -> bool:
        """Whether this may happen now, `n` times. False when no member that answers within
        `timeout` seconds has anything left.
        """
        taken = self._take(key, n)
        return self._host._wait(partial(self._ask, key, n, timeout)) if taken is None else taken


class BlockingPresence(Presence):
    """The entries of one topic: see `Presence`."""

    _door: SharedNodeLock

    def watch(  # type: ignore[override]  # as all iterators of this kind of node
        self, *, timeout: float | None = None
    ) -> BlockingReader[Arrived | Departed]:
        """Iterate over arrivals and departures, beginning with the entries that are present, until
        the node has left.
        """
        return BlockingReader(self._door, super().watch(), timeout)


class BlockingShardedMap:
    """A map of which a few members hold each entry: see `ShardedMap`."""

    def __init__(self, host: BlockingNode, name: str) -> None:
        self._host = host
        self._map = ShardedMap(lambda: runtime_of(host), name)
        self.name = name

    def put(
        self, key: Key, value: Any, ttl: float | None = None, *, timeout: float = TIMEOUT
    ) -> None:
        """Set one entry: see `ShardedMap.put`."""
        self._host._wait(partial(self._map.write, key, value, ttl, timeout))

    def delete(self, key: Key, *, timeout: float = TIMEOUT) -> None:
        """Delete one entry, also where there is none."""
        self._host._wait(partial(self._map.remove, key, timeout))

    def get(
        self,
        key: Key,
        default: Any = None,
        *,
        timeout: float = TIMEOUT,
        ends: dict[Key, float] | None = None,
    ) -> Any:
        """The value of a key: see `ShardedMap.get`. `ends` gets the seconds that it has left."""
        found = self._map.here(key) if ends is None else YET
        if found is YET:
            fetch = partial(self._map.fetch, [key], timeout, ends)
            found = self._host._wait(fetch).get(key, YET)
        return default if found is YET or found is DELETED else found

    def get_many(self, keys: Iterable[Key], *, timeout: float = TIMEOUT) -> dict[Key, Any]:
        """The values of those keys that have one."""
        return self._host._wait(partial(self._map.fetch, [*keys], timeout))

    def items(self, *, timeout: float = TIMEOUT) -> Iterator[tuple[Key, Any]]:
        """Iterate over all entries, in no order; `timeout` is for each page of them."""
        for page in PAGES:
            for _, key, value in self._host._wait(partial(self._map.listed, page, timeout)):
                yield key, value

    def holders(self, key: Key) -> list[str]:
        """The names of the members with a whole copy: see `ShardedMap.holders`."""
        return self._map.holders(key)


class BlockingKeys:
    """The secrets with which members get into the cluster: see `Keys`."""

    def __init__(self, node: BlockingNode) -> None:
        self._host = node

    def list(self) -> builtins.list[Secret]:
        """The valid secrets."""
        return self._host._wait(self._host._node.keys.list)

    def add(self, secret: str | bytes, *, timeout: float = CONFIRMED) -> str:
        """Let in whoever has this secret, too: see `Keys.add`."""
        return self._host._wait(partial(self._host._node.keys.add, secret, timeout=timeout))

    def remove(
        self,
        id: str,  # noqa: A002
        force: bool = False,
        *,
        timeout: float = CONFIRMED,
    ) -> None:
        """Let nobody in with the secret of this id any more: see `Keys.remove`."""
        remove = self._host._node.keys.remove
        self._host._wait(partial(remove, id, force=force, timeout=timeout))


class BlockingServices(Services):
    """What the processes of the cluster offer, and where: see `Services`."""

    _door: SharedNodeLock

    def watch(  # type: ignore[override]  # as all iterators of this kind of node
        self, name: str, *, timeout: float | None = None
    ) -> BlockingReader[list[Instance]]:
        """Iterate over the instances of a service: all that there are, first as they are now, and
        then after each change, until the node has left. A slow reader gets the latest.
        """
        return BlockingReader(self._door, super().watch(name), timeout)


class BlockingWatch(ReadsChanges, BlockingReader[Change]):
    """Iterates over changes."""


class BlockingAnswers(ReadsAnswers, BlockingReader[QueryAnswered]):
    """Iterates over the answers to one query, as they arrive: `responder` and `payload`."""
