"""One run of a node in a daemon thread, and the calls that are carried out there."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from contextvars import copy_context
from threading import Thread, get_ident
from typing import Any, Self, TypeVar

import trio

from coterie.crdt import CausalContext
from coterie.node.config import Config
from coterie.node.driver import PACE
from coterie.node.durations import NS
from coterie.node.errors import NodeClosed, NodeError
from coterie.node.node import Node
from coterie.node.node_lock import SharedDoor, within_call
from coterie.node.real_clock import RealClock, monotonic
from coterie.node.threaded.log_thread import log_thread

log = logging.getLogger("coterie")

CATCH_UP = 5.0
"""Limit on the seconds for which the first call of a forked process waits for the data that its
parent had: the parent may have ended, and no other member have it."""

T = TypeVar("T")


class SharedNode(Node):
    """A node whose thread takes turns with all others."""

    _DOOR = SharedDoor
    _door: SharedDoor
    inherited: CausalContext | None = None
    """What the parent's node had seen when this process was forked."""

    async def _start(self) -> None:
        await super()._start()
        self._guarded.move(self._started().store)

    async def open(self) -> None:
        """Let the calls of other threads begin."""
        if self.inherited is not None:
            store = self._started().store
            with trio.move_on_after(CATCH_UP):
                while not store.context.covers(self.inherited):  # noqa: ASYNC110  # it has no event
                    await trio.sleep(PACE)
        self._door.admit()

    def again(self, config: Config) -> Self:
        """The next node of the same host: the values that this one handed out go on in it."""
        node = type(self)(config)
        node.START = self.START  # type: ignore[misc]
        node._door, node._guarded = self._door, self._guarded
        node._caches = self._caches
        return node

    def in_child(self, config: Config) -> Self:
        """The node of a forked process, which goes on for this one of its parent."""
        node = self.again(config)
        node.inherited = self.inherited if self._peer is None else self._peer.context()
        return node

    async def _drive(self, until: Callable[[], Awaitable[None]]) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._pass_changes_on)
            await super()._drive(until)
            nursery.cancel_scope.cancel()

    def _now(self) -> int:
        return round(monotonic() * NS)

    async def _pass_changes_on(self) -> None:
        """Have the driver send what other threads have changed, at most once in `PACE`."""
        changed = trio.Event()
        changed.set()  # before this task there was another, which may have been told
        self._door.look = lambda: changed.set()  # noqa: PLW0108  # of each next one
        while True:
            await changed.wait()
            changed = trio.Event()
            self._driver.wake()
            with self._door.looking():
                await trio.sleep(PACE)


class NodeThread:
    """Runs a node in a daemon thread until `stop` is called or the node has failed."""

    def __init__(self, node: SharedNode, host: object) -> None:
        """`host` lives as long as the thread: the end of the program finds it, and lets it leave,
        also when the program kept nothing but a value of it.
        """
        self.node = node
        self.started: Future[None] = Future()
        """Done when the node runs; has the error when it did not start."""
        self.over: Future[None] = Future()
        """Done when the thread has ended."""
        self.failure: BaseException | None = None
        """The error that ended the node."""
        self._token: trio.lowlevel.TrioToken | None = None
        self._stopping = False
        self._calls: trio.Nursery | None = None
        self._open: dict[Future[Any], None] = {}
        """The calls that have no result yet."""
        name = f"coterie {node.name}"
        self._thread = Thread(target=self._run, args=(host,), name=name, daemon=True)
        self._thread.start()

    def _run(self, host: object) -> None:  # noqa: ARG002  # kept alive
        log_thread.mark()
        door = self.node._door
        door.begin()
        try:
            trio.run(self._live, clock=RealClock(), instruments=[door])
        except BaseException as error:  # noqa: BLE001  # raised in the threads that call
            self.failure = error
        finally:
            door.end()
            self._end()

    async def _live(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._scope, self._stop = trio.CancelScope(), trio.Event()
        with self._scope:
            if self._stopping:
                self._scope.cancel()
            async with self.node, trio.open_nursery() as nursery:
                self._calls = nursery
                await self.node.open()
                self._settle_aside(self.started)
                await self._stop.wait()
                nursery.cancel_scope.cancel()

    def _end(self) -> None:
        self._settle(self.over)
        if not self.started.done():
            self._settle(self.started, error=self.closed())
        elif self.failure is not None:
            log.error("the node %s has ended: %s", self.node.name, self.failure)
        for future in list(self._open):
            self._settle(future, error=self.closed())

    def closed(self) -> BaseException:
        """The error of a call to a node that has ended."""
        if isinstance(self.failure, NodeError):
            return self.failure
        if self.failure is not None:
            error = NodeError("the node has failed", why=repr(self.failure))
            error.__cause__ = self.failure
            return error
        return NodeClosed("the node has left", remedy="a new one")

    def stop(self) -> None:
        """Begin to leave; a start that still waits is given up."""
        self._stopping = True
        self._soon(self._leave)

    def _leave(self) -> None:
        if self.started.done():
            self._stop.set()
        else:
            self._scope.cancel()

    def call(self, function: Callable[..., T], *args: Any, **named: Any) -> T:
        """The result of a function that runs in the node's thread and does not wait."""
        if get_ident() == self._thread.ident:
            return function(*args, **named)
        if self.node._door.mine:  # the node's thread waits for this one
            raise within_call("a call within a call")
        future: Future[T] = Future()

        def run() -> None:
            try:
                self._settle_aside(future, function(*args, **named))
            except Exception as error:  # noqa: BLE001  # raised in the thread that called
                self._settle_aside(future, error=error)

        self._send(future, run)
        return future.result()

    def submit(self, function: Callable[[], Awaitable[T]]) -> Future[T]:
        """Let a function that may wait run in the node's thread, until the future is cancelled."""
        if self.node._door.mine:
            raise within_call()
        future: Future[T] = Future()
        scope, context = trio.CancelScope(), copy_context()  # a trace goes on in the node's thread

        async def run() -> None:
            with scope:
                try:
                    self._settle_aside(future, await function())
                except Exception as error:  # noqa: BLE001  # raised in the thread that called
                    self._settle_aside(future, error=error)

        def begin() -> None:
            with suppress(RuntimeError):  # the nursery is closed: `_end` settles it
                assert self._calls is not None
                context.run(self._calls.start_soon, run)

        def done(_: Future[T]) -> None:
            if future.cancelled():
                self._open.pop(future, None)
                self._soon(scope.cancel)

        future.add_done_callback(done)
        self._send(future, begin)
        return future

    def _send(self, future: Future[Any], job: Callable[[], None]) -> None:
        self._open[future] = None
        if self.over.done() or not self._soon(job):
            self._open.pop(future, None)
            raise self.closed()

    def _soon(self, job: Callable[[], object]) -> bool:
        """Whether the node's thread will do this job."""
        try:
            if self._token is not None:
                self._token.run_sync_soon(job)
        except trio.RunFinishedError:
            return False
        return self._token is not None

    def _settle_aside(self, future: Future[Any], result: Any = None, error: Any = None) -> None:
        """The same in the node's thread: the future has a lock, which its reader may hold."""
        self.node._door.aside(self._settle, future, result, error)

    def _settle(self, future: Future[Any], result: Any = None, error: Any = None) -> None:
        self._open.pop(future, None)
        with suppress(InvalidStateError):  # the caller has cancelled it
            if error is None:
                future.set_result(result)
            else:
                future.set_exception(error)
