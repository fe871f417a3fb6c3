"""The one way of a program into a node.

A program calls its node from tasks and threads, but also from signal handlers and finalisers, which
Python runs between any two steps of other code, perhaps of the node itself. So whatever looks at
the state of a node, or changes it, is a *step* and goes through the node's `Door`; the node's own
work does too (`Door.work`). A call

* that interrupts a step of its own thread is put off: it is made when that step ends, in order, and
  returns at once. One that only reads is made at once, and may see the node before that step. One
  whose outcome counts is refused, and nothing has changed.
* of another thread waits for its turn, where the node has a thread of its own (`SharedDoor`). A
  node under the program's own trio refuses it.
* in a forked process is refused, or starts that process's own node first.
* that waits, like `sync`, is no step. While a thread waits there, its signal handlers call the node
  as usual.

Ctrl-C is held back until a step ends, where trio runs (`uninterrupted`). Elsewhere `coterie.crdt`
keeps each change of a value whole.

**Locks have one order:** the gate, the turn, the step. While one of them is held, no other lock is
taken, not even one within trio or `threading`: a signal handler may have interrupted its holder,
and want the turn. So a step only notes what others have to hear (`soon`), and they hear it when the
turn was let go.
"""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import wraps
from threading import get_ident
from types import FunctionType
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar
from weakref import WeakSet, WeakValueDictionary

import trio

from coterie.crdt import CrdtError
from coterie.crdt.mutation_lock import REFUSED, Call
from coterie.crdt.mutation_lock import Door as ValueDoor
from coterie.node.errors import ForkedError, NodeClosed, NodeError
from coterie.node.real_clock import monotonic

NONE: Mapping[str, Any] = {}

T = TypeVar("T")
P = ParamSpec("P")
R = TypeVar("R")

FORKED = 0
"""Stands for the thread of a node in a forked child, where none has this number."""

GIVE_WAY_SECONDS = 50e-6
"""The pause between two looks whether the threads that wait have had their turns: they need about
as long to wake up."""

GIVE_WAY_SECONDS_MAX = 0.02
"""The time that the node's thread leaves to them. On a busy machine it can take as long until a
thread runs."""


class ValueClosed(NodeClosed, CrdtError):  # noqa: N818  (a state, like `NodeClosed`)
    """A value was changed after its node had left: nothing was changed."""


class Door(ValueDoor):
    """The door of a node that runs under the program's own trio: its thread alone may call."""

    shared = False
    """Whether several threads may."""

    def __init__(self) -> None:
        super().__init__()
        self.thread: int | None = None
        """The thread that the node runs in; None while it does not run: then all may read it."""
        self.release: Callable[[], None] = lambda: None
        """Releases the port in a forked child, which may outlive the node."""
        self.news = False
        """Whether the node's thread has to look at what calls have changed."""
        self.look: Callable[[], None] = lambda: None
        """What it does then."""
        self._token: trio.lowlevel.TrioToken | None = None
        self._told = False
        """Whether it will."""
        self._soon: deque[Callable[[], object]] = deque()
        _doors.add(self)

    def check(self) -> None:
        """`NodeError` in any other thread, `ForkedError` in a forked process."""
        if get_ident() != self.thread and self.thread is not None:
            if self.thread == FORKED:
                raise forked()
            raise NodeError(
                "the node runs in another thread, and nothing was changed",
                remedy="trio.from_thread.run_sync(function), which calls it there,"
                " or a BlockingNode, which all threads can call",
            )

    @property
    def mine(self) -> bool:
        """Whether the node waits for this thread."""
        return False

    def open(self) -> None:
        """The node runs, in this thread."""
        self.thread, self._token = get_ident(), trio.lowlevel.current_trio_token()
        self._told, self.news, self.look = False, False, lambda: None
        self._soon.clear()  # what waited for an earlier run

    # Steps.

    def change(
        self, method: Callable[..., Any], value: Any, args: Any = (), named: Any = NONE
    ) -> Any:
        """Make a call that changes something."""
        if get_ident() != self.thread:
            self.check()
        step = self.step
        if step._is_owned():  # type: ignore[attr-defined]
            return self.put_off((method, value, args, named))
        if self.waiting:
            self.catch_up()
        try:
            with step:
                return method(value, *args, **named)
        finally:
            if self.waiting:
                self.catch_up()
            if self.news:
                self.let_know()

    def put_off(self, call: Call) -> Any:
        """Make a call when the step ends that it has interrupted. An answer that is a function is
        asked with the same arguments.
        """
        method, value, args, named = call
        if (answer := getattr(method, "answer", None)) is REFUSED:
            raise within_call()
        default = super().put_off(call)
        return answer(value, *args, **named) if callable(answer) else default

    def read(
        self, method: Callable[..., Any], value: Any, args: Any = (), named: Any = NONE
    ) -> Any:
        """Make a call that only reads."""
        step = self.step
        if step._is_owned():  # type: ignore[attr-defined]
            return method(value, *args, **named)
        try:
            with step:
                return method(value, *args, **named)
        finally:
            if self.waiting:
                self.catch_up()
            if self.news:
                self.let_know()

    def work(self, function: Callable[P, R], /, *args: P.args, **named: P.kwargs) -> R:
        """Do a step of the node itself, in its thread."""
        if self.step._is_owned():  # type: ignore[attr-defined]  # a part of such a step
            return function(*args, **named)
        try:
            with self.step:
                return function(*args, **named)
        finally:
            if self.waiting:
                self.catch_up()
            self.hear()

    # What others have to hear.

    def soon(self, function: Callable[[], object]) -> None:
        """Call a function in the node's thread when this step is over; at once if there is none."""
        elsewhere = self.thread not in (None, get_ident())
        if elsewhere or self.step._is_owned():  # type: ignore[attr-defined]
            self._soon.append(function)
            self.news = True
        else:
            function()

    def let_know(self) -> None:
        """Have the node's thread look, unless it will; for whoever holds no lock. trio allows this
        one call from signal handlers and other threads.
        """
        if not self._told and self._token is not None:
            self._told = True
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self._look)

    def _look(self) -> None:
        self._told = False
        self.hear()

    @contextmanager
    def looking(self) -> Iterator[None]:
        """In the node's thread: it looks when this block ends, and need not be told."""
        self._told = True
        try:
            yield
        finally:
            self._look()

    def hear(self) -> None:
        """In the node's thread: see what calls have changed."""
        if self.news:
            self.news = False
            while self._soon:
                self._soon.popleft()()
            self.look()

    # Forks.

    def forsake(self) -> None:
        """This is a forked child, and the node stays with its parent."""
        self.step = threading.RLock()  # a thread that is not there may have the old one
        self.waiting.clear()
        if self.thread is not None:
            self.thread = FORKED
            self.release()


class SharedDoor(Door, trio.abc.Instrument):
    """The door of a node in a thread of its own, which takes turns with all others.

    As an instrument of trio, it takes and releases the turn for the node's thread. The others take
    it for each call. A lock is not fair: a thread that takes it again at once would keep out those
    that wait. So each side looks whether the other waits, and lets it go first.
    """

    shared = True

    def __init__(self) -> None:
        super().__init__()
        self.renew()

    def renew(self) -> None:
        """Begin with new locks: a thread that is gone may hold the old ones."""
        self.step = threading.RLock()
        self.waiting.clear()
        self.own = threading.RLock()
        """The turn itself, also while `turn` refuses calls or starts the node."""
        self._gate = threading.RLock()
        self._queue: set[int] = set()
        """The threads that wait for their turns."""
        self.busy = False
        """Whether the node's thread has the turn, or waits for it."""
        self.starting: set[int] = set()
        """The threads that wait until the node has started, in a forked child."""
        self.turn: Any = self.own
        """Held for each call. Only `with` takes it: an interrupt cannot come in between then."""

    @property
    def mine(self) -> bool:
        """Whether this thread has the turn, so that the node's thread waits for it."""
        return bool(self.own._is_owned())  # type: ignore[attr-defined]

    def check(self) -> None:
        """`NodeError` unless this thread has the turn."""
        if not self.mine:
            raise NodeError("the node runs in a thread of its own, and this is not its turn")

    # The turns of other threads.

    def call(self, function: Callable[P, R], /, *args: P.args, **named: P.kwargs) -> R:
        """Call a function in turn."""
        queued = self.busy and self.queue()
        try:
            with self.turn:
                if queued:
                    self.served()
                return function(*args, **named)
        finally:
            if self.news:
                self.let_know()

    @contextmanager
    def held(self) -> Iterator[None]:
        """Have the turn within a block."""
        queued = self.busy and self.queue()
        try:
            with self.turn:
                if queued:
                    self.served()
                yield
        finally:
            if self.news:
                self.let_know()

    def change(
        self, method: Callable[..., Any], value: Any, args: Any = (), named: Any = NONE
    ) -> Any:
        """Make a call that changes something, in turn."""
        if self.turn is not self.own and get_ident() in self.starting:
            return self.put_off((method, value, args, named))
        queued = self.busy and self.queue()
        try:
            with self.turn:
                if queued:
                    self.served()
                return ValueDoor.change(self, method, value, args, named)
        finally:
            if self.news:
                self.let_know()

    def read(
        self, method: Callable[..., Any], value: Any, args: Any = (), named: Any = NONE
    ) -> Any:
        """Make a call that only reads, in turn."""
        return self.call(Door.read, self, method, value, args, named)

    def queue(self) -> bool:
        """Wait until the node's thread has had the turn for which it waits."""
        if self.mine:  # a call within a call has its turn already
            return False
        self._queue.add(get_ident())
        with self._gate:
            return True

    def served(self) -> None:
        """This thread has its turn."""
        self._queue.discard(get_ident())

    def let_know(self) -> None:
        """The same, unless this thread still has the turn: who lets that go does it."""
        if not self.mine:
            super().let_know()

    # The turns of the node's thread.

    def begin(self) -> None:
        """The node's thread begins."""
        self.busy = True
        self.own.acquire()

    def end(self) -> None:
        """The node's thread has ended."""
        self.busy = False
        if self.mine:
            self.own.release()

    def before_io_wait(self, timeout: float) -> None:  # noqa: ARG002  # trio gives it
        """The node's thread has nothing to do, or looks for datagrams."""
        self.busy = False
        self.own.release()
        if self.news:  # a finaliser has called
            self.let_know()

    def after_io_wait(self, timeout: float) -> None:  # noqa: ARG002  # trio gives it
        """The node's thread goes on."""
        if self._queue:
            end = monotonic() + GIVE_WAY_SECONDS_MAX
            while self._queue and monotonic() < end:
                time.sleep(GIVE_WAY_SECONDS)
            self._queue.clear()  # one of them may have been interrupted
        with self._gate:
            self.busy = True
            self.own.acquire()

    def aside(self, function: Callable[P, R], /, *args: P.args, **named: P.kwargs) -> R:
        """In the node's thread, and in no step: do what takes a lock that others may hold."""
        self.own.release()
        try:
            return function(*args, **named)
        finally:
            self.own.acquire()

    # Forks.

    def forsake(self) -> None:
        """Refuse every call in a forked child, unless the node did not run. In both cases a thread
        that is not there may have the turn.
        """
        self.renew()
        if self.thread is not None:
            self.turn = Starting(self, refuse_fork)
            self.release()

    def start_with_first_call(self, start: Callable[[], None]) -> None:
        """In a forked child, let the next call wait until `start` has returned."""
        self.forsake()
        self.thread = None
        self.turn = Starting(self, start)

    def admit(self) -> None:
        """Let others call from now on."""
        self.turn = self.own


class Starting:
    """The turn of a node that starts with its first call."""

    def __init__(self, door: SharedDoor, start: Callable[[], None]) -> None:
        self._door = door
        self._start = start

    def __enter__(self) -> None:
        me, starting = get_ident(), self._door.starting
        if me not in starting:  # else a signal handler calls, while this thread waits for the start
            starting.add(me)
            try:
                self._start()
            finally:
                starting.discard(me)
        self._door.own.__enter__()

    def __exit__(self, *_: object) -> None:
        self._door.own.release()


def within_call(call: str = "a call that waits within another call") -> NodeError:
    """The error of a call that would wait for the node's thread, which waits for this one."""
    return NodeError(
        f"{call} of the same node, and nothing was changed",
        why="as a signal handler, a finaliser or the block of a batch makes it",
        remedy="the call in another thread, or later",
    )


def forked() -> ForkedError:
    """The error of all calls in a forked child."""
    return ForkedError(
        "the node belongs to the process that this one was forked from, and nothing was changed",
        remedy='a node of its own, as BlockingNode(config, after_fork="rejoin") starts it',
    )


def refuse_fork() -> None:
    """Raise that error: the node stayed with the parent process."""
    raise forked()


def is_within() -> bool:
    """Whether this thread keeps a node from working."""
    return any(door.mine for door in list(_doors))


def in_forks(forsake: Callable[[T], object]) -> WeakSet[T]:
    """A set for objects that a forked child has to let go of: there, this is called for each."""
    objects: WeakSet[T] = WeakSet()

    def after_fork() -> None:
        for each in list(objects):
            forsake(each)

    os.register_at_fork(after_in_child=after_fork)
    return objects


_doors = in_forks(lambda door: door.forsake())  # type: WeakSet[Door]


# Methods that go through the door.


class WithDoor(Protocol):
    """Whatever a program calls, and belongs to a node."""

    @property
    def _door(self) -> Door: ...


Caller = TypeVar("Caller", bound=WithDoor)


def reads(method: Callable[Concatenate[Caller, P], R]) -> Callable[Concatenate[Caller, P], R]:
    """Mark a method that only reads the node's state."""

    @wraps(method)
    def call(self: Caller, /, *args: P.args, **named: P.kwargs) -> R:
        return self._door.read(method, self, args, named)  # type: ignore[no-any-return]

    return call


# Ctrl-C.


def uninterrupted(kind: type[T]) -> type[T]:
    """Have trio hold Ctrl-C back until the program's next checkpoint, while a method of this class
    runs: Python raises `KeyboardInterrupt` between any two instructions of the main thread. What
    the methods call is protected too, callbacks of the user included; a call costs no more than
    before.
    """
    for name, method in list(vars(kind).items()):
        if isinstance(method, FunctionType):
            setattr(kind, name, trio.lowlevel.enable_ki_protection(method))
    return kind


# Python calls these when a member of such a collection is freed, between any two steps. An
# interrupt that came there would be printed and forgotten.
trio.lowlevel.enable_ki_protection(WeakSet()._remove)  # type: ignore[attr-defined]
trio.lowlevel.enable_ki_protection(WeakValueDictionary()._remove)  # type: ignore[attr-defined]
