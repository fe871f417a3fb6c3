"""Subscriptions to values and members. A slow reader never slows the node down.

A `Watcher` begins with a snapshot. It keeps which keys changed since the last read, not how often,
so a slow reader gets the latest value of each. When more than `PENDING` keys changed, it gets
`Lagged` and a fresh `Snapshot` instead.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Generic, ParamSpec, Self, TypeVar
from weakref import WeakMethod, WeakSet

import trio

from coterie import crdt
from coterie.crdt.expiry import latest
from coterie.crdt.keys import decode_key
from coterie.crdt.store import INTERNAL, parse_key
from coterie.crdt.values import DELETED, key_to_element
from coterie.gossip import QuorumView, UserEvent
from coterie.node.errors import NodeClosed
from coterie.node.node_lock import NodeLock, uninterrupted

PENDING = 4096
"""Changed keys, or events, that are kept for a slow reader; beyond that it lags."""

PENDING_BYTES = 16 * 1024 * 1024
"""Bytes of broadcasts, as they travelled, that are kept for a slow reader: 256 of the largest."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """All watched values by name, as they are now."""

    values: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Lagged:
    """So many changes were dropped, because the reader was too slow; in a watch a fresh `Snapshot`
    follows.
    """

    missed: int


@dataclass(frozen=True, slots=True)
class CounterChanged:
    """A counter has a new value."""

    name: str
    value: int


@dataclass(frozen=True, slots=True)
class ElementAdded:
    """An element was added to a set."""

    name: str
    element: Any


@dataclass(frozen=True, slots=True)
class ElementRemoved:
    """An element was removed from a set."""

    name: str
    element: Any


@dataclass(frozen=True, slots=True)
class EntryPut:
    """An entry of a map has a new value."""

    name: str
    key: str | bytes
    value: Any


@dataclass(frozen=True, slots=True)
class EntryDeleted:
    """An entry of a map was deleted."""

    name: str
    key: str | bytes


@dataclass(frozen=True, slots=True)
class ValueChanged:
    """A register, a flag or a map of values has a new value."""

    name: str
    value: Any


Change = (
    Snapshot
    | Lagged
    | CounterChanged
    | ElementAdded
    | ElementRemoved
    | EntryPut
    | EntryDeleted
    | ValueChanged
)


class Signal:
    """Wakes all that wait for the next item of a reader: tasks, and threads by their callbacks."""

    def __init__(self) -> None:
        self.schedule: Callable[[Callable[[], object]], object] = lambda wake: wake()
        """Calls what wakes them: the door of a node does when a step is over."""
        self._is_set = False
        self._wakes: dict[Callable[[], object], None] = {}

    def set(self) -> None:
        """There is an item, or the end."""
        self._is_set = True
        wakes, self._wakes = self._wakes, {}
        for wake in wakes:
            self.schedule(wake)

    def clear(self) -> None:
        """There is no item left: the next `wait` waits for another `set`."""
        self._is_set = False

    def call(self, wake: Callable[[], object]) -> None:
        """Call this function once when it is set; at once if it is."""
        if self._is_set:
            wake()
        else:
            self._wakes[wake] = None

    def forget(self, wake: Callable[[], object]) -> None:
        """Do not call this function any more."""
        self._wakes.pop(wake, None)

    async def wait(self) -> None:
        """Return when it is set; always a checkpoint."""
        event = trio.Event()
        self.call(event.set)
        try:
            await event.wait()
        finally:
            self.forget(event.set)


class Nothing(Enum):
    """The result of `Reader.poll` while there is no item."""

    YET = "yet"


YET = Nothing.YET

E = TypeVar("E")
P = ParamSpec("P")


@uninterrupted
class Reader(ABC, Generic[E]):
    """What the iterators of this module share: they wait for items, and end when the node leaves.

    Several tasks may share one reader; each item goes to one of them.
    """

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        uninterrupted(cls)

    def __init__(self) -> None:
        self.news = Signal()
        """Set while there may be an item."""
        self.lock: NodeLock | None = None
        """The door of its node, which refuses tasks of another thread or process: these would wait
        for ever.
        """
        self._closed = False

    @abstractmethod
    def poll(self) -> E | Nothing:
        """The next item, without waiting, or `YET`. `StopAsyncIteration` at the end."""

    def poll_or_call(self, wake: Callable[[], object]) -> E | Nothing:
        """The next item; without one, `wake` is called when there is one."""
        item = self.poll()
        if item is YET:
            self.news.call(wake)
        return item

    def _none_left(self) -> Nothing:
        """The result of `poll` when there is no item, and no news that were not looked at."""
        if self._closed:
            raise StopAsyncIteration
        self.news.clear()
        return YET

    def close(self) -> None:
        """The node has left: the iteration ends after the items that are still pending."""
        self._closed = True
        self.news.set()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> E:
        """The next item."""
        if self.lock is not None:
            self.lock.check()
        while True:
            await self.news.wait()
            # A signal handler may change what the reader watches, so this is a step.
            item = self.poll() if self.lock is None else self.lock.read(type(self).poll, self)
            if item is not YET:
                return item


def is_of_users(name: str) -> bool:
    return not name.startswith(INTERNAL)


class Watchers:
    """The watchers of one store, by the beginning of the names that they watch: others cost a write
    nothing.
    """

    def __init__(self) -> None:
        self.unfiltered: set[Any] = set()
        """Those that are told of each key, also of internal names."""
        self._by_prefix: dict[str, WeakSet[Watcher]] = {}
        self._sizes: tuple[int, ...] = ()
        """The lengths of these prefixes."""
        self._most = 64

    def add(self, watcher: Watcher) -> None:
        """Tell it of changes, for as long as somebody has it."""
        self._by_prefix.setdefault(watcher.prefix, WeakSet()).add(watcher)
        if len(self._by_prefix) > self._most:
            self._by_prefix = {prefix: left for prefix, left in self._by_prefix.items() if left}
            self._most = 2 * len(self._by_prefix) + 64
        self._sizes = tuple({*self._sizes, len(watcher.prefix)})

    def notice(self, key: bytes) -> None:
        """A key of the store has changed."""
        for each in self.unfiltered:
            each.notice(key)
        name = parse_key(key)[0]
        for size in self._sizes:
            watchers = self._by_prefix.get(name[:size])
            if watchers is not None and is_of_users(name):
                for watcher in watchers:
                    watcher.notice(key)


class Watcher(Reader[Change]):
    """Iterates over the changes of the values whose names start with `prefix`, for one reader."""

    def __init__(self, store: crdt.Store, prefix: str, since: str | None = None) -> None:
        """`ValueError` when `since` is no `position`."""
        super().__init__()
        self._store = store
        self.prefix = prefix
        self._pending: dict[bytes, None] = {}
        self._missed = 0
        self._fresh = True
        self._told = crdt.CausalContext()
        """What the store had seen when the reader had been told everything."""
        self.news.set()
        if since is not None:
            self._resume(since)

    def _resume(self, since: str) -> None:
        """Go on where another reader was, if it is still known what has changed since."""
        try:
            position = urlsafe_b64decode(since.encode("ascii"))
            changed = self._store.changed_since(position, PENDING)
            if changed is not None:
                self._told = self._store.read(position).known
        except (ValueError, crdt.CrdtError):
            raise ValueError(f"{since[:40]!r} is no position of a watch") from None
        if changed is not None:
            self._fresh = False
            for key in changed:
                if is_of_users(name := parse_key(key)[0]) and name.startswith(self.prefix):
                    self.notice(key)

    @property
    def position(self) -> str:
        """Where this reader is: `watch(since=…)` goes on there, also in a later run of the node.
        What was read after the latest moment without news may come again.
        """
        return urlsafe_b64encode(self._store.position(self._told)).decode("ascii")

    @property
    def caught_up(self) -> bool:
        """Whether everything was told. Then what was read so far makes a state that this member
        had: in between, a reader sees parts of batches, and effects before their causes.
        """
        return not (self._pending or self._missed or self._fresh)

    def _all_told(self) -> None:
        if not self._pending and not self._missed:
            self._told = self._store.context.copy()

    def notice(self, key: bytes) -> None:
        """The key of a watched name has changed."""
        if self._fresh:
            return  # the next snapshot contains it
        self.news.set()
        self._pending.pop(key, None)  # its value is the latest, so it comes after the others
        self._pending[key] = None
        if len(self._pending) > PENDING:
            self._missed += len(self._pending)
            self._pending.clear()

    def poll(self) -> Change | Nothing:
        """The next change; `NodeClosed` when the node has left and there is none."""
        if self._fresh:
            return self._snapshot()
        if self._missed:
            missed = self._missed + len(self._pending)
            self._missed, self._fresh = 0, True
            return Lagged(missed)
        if self._pending:
            key = next(iter(self._pending))
            del self._pending[key]
            self._all_told()
            return self._change(key)
        if self._closed:
            raise NodeClosed("the node has left", remedy="watch another node")
        self._all_told()  # there may have been news of other names
        self.news.clear()
        return YET

    def begin(self) -> Iterator[tuple[str, crdt.Replicated]] | None:
        """What the next `Snapshot` has, to be read in parts; None when none is next."""
        if not self._fresh:
            return None
        self._fresh = False
        self._pending.clear()
        self._all_told()
        types = self._store.types(self.prefix)
        return ((name, self._store.open(name, kind)) for name, kind in types)

    def _snapshot(self) -> Snapshot:
        values = self.begin()
        assert values is not None, "only a reader that lacks all values gets them"
        return Snapshot({name: value.value for name, value in values})

    def _change(self, key: bytes) -> Change:
        name, kind, section = parse_key(key)
        leaf = key[len(section) :]
        if kind is crdt.ORSet:
            held = self._store.entries.get(key, ())
            there = latest(held, self._store.clock) is not DELETED
            return (ElementAdded if there else ElementRemoved)(name, key_to_element(leaf))
        if kind is crdt.LWWMap:
            entry = decode_key(leaf)
            try:
                entries = crdt.LWWMap.over(self._store, section, (crdt.LWWMap.KIND, len(section)))
                return EntryPut(name, entry, entries[entry])
            except KeyError:
                return EntryDeleted(name, entry)
        # The name may have another type by now: then this value is empty.
        value = kind.over(self._store, section, (kind.KIND, len(section))).value
        counts = issubclass(kind, crdt.GCounter | crdt.PNCounter | crdt.BoundedCounter)
        return (CounterChanged if counts else ValueChanged)(name, value)


TURNS = trio.Semaphore(16)
"""How many clients read an item before other tasks run."""


class InTurn(AsyncIterator[E]):
    """A reader for one of many clients. An event wakes all of them at once. If they all went on at
    once, a member with thousands would be silent for as long as that takes.
    """

    def __init__(self, reader: Reader[Any]) -> None:
        self.reader = reader

    def poll(self) -> E | Nothing:
        """The next item, without waiting."""
        return self.reader.poll()

    async def __anext__(self) -> E:
        """The next item."""
        while True:
            await self.reader.news.wait()
            async with TURNS:
                item = self.poll()
            if item is not YET:
                return item


@dataclass
class Beginning:
    """The values of a `Snapshot`, to be read in parts. Others may write in between: what changes
    then is told after it.
    """

    values: Iterator[tuple[str, crdt.Replicated]]


class InParts(InTurn[Change | Beginning]):
    """The changes for one of many clients, who reads all values in parts."""

    reader: Watcher

    def poll(self) -> Change | Beginning | Nothing:
        """The next change, without waiting."""
        values = self.reader.begin()
        return self.reader.poll() if values is None else Beginning(values)


class EventReader(Reader[E | Lagged], Generic[E]):
    """Iterates over events, for one reader."""

    def __init__(self) -> None:
        super().__init__()
        self._pending: deque[E] = deque()
        self._pending_bytes = 0
        self._missed = 0

    def notice(self, event: E) -> None:
        """An event happened."""
        self.news.set()
        self._pending.append(event)
        self._pending_bytes += _size(event)
        while len(self._pending) > PENDING or self._pending_bytes > PENDING_BYTES:
            self._take()
            self._missed += 1

    def _take(self) -> E:
        event = self._pending.popleft()
        self._pending_bytes -= _size(event)
        return event

    def poll(self) -> E | Lagged | Nothing:
        """The next event, or how many were dropped before it."""
        if self._missed:
            missed, self._missed = self._missed, 0
            return Lagged(missed)
        if self._pending:
            return self._take()
        return self._none_left()


def _size(event: object) -> int:
    return event.size if isinstance(event, UserEvent) else 0


class StateReader(Reader[E]):
    """Iterates over the states of something, for one reader. A slow one gets the latest, and not
    those before it.
    """

    def __init__(self, state: Callable[[], E], essence: Callable[[E], object]) -> None:
        """`essence` is what differs between two states of which a reader is told."""
        super().__init__()
        self._state = state
        self._essence = essence
        self._told: object = None
        self.news.set()

    def notice(self) -> None:
        """There may be another state."""
        self.news.set()

    def poll(self) -> E | Nothing:
        """The state, if it differs from the one that was returned last."""
        self._none_left()
        state = self._state()
        told = self._essence(state)
        if told == self._told:
            return YET  # it changed and changed back since the last read
        self._told = told
        return state


class QuorumReader(StateReader[QuorumView]):
    """Iterates over the states of the quorum view."""

    def __init__(self, view: Callable[[], QuorumView]) -> None:
        super().__init__(view, lambda view: view.state)


def while_kept(
    notice: Callable[P, object], end: Callable[[Callable[P, None]], object]
) -> Callable[P, None]:
    """Calls a method of a reader for as long as its user keeps that; then `end` is called."""
    weak = WeakMethod(notice, lambda _: end(follower))

    def follower(*args: P.args, **named: P.kwargs) -> None:
        if (method := weak()) is not None:
            method(*args, **named)

    return follower
