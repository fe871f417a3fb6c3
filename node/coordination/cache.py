"""`node.cache(group)`: a dictionary of this process, whose values all members can invalidate.

Any thread reads `CachedValues.held` without a lock. All changes are made in turn with the node's
thread, so that no invalidation comes between the last look at a value and the moment when it is
kept.
"""

from __future__ import annotations

import inspect
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import wraps
from hashlib import blake2b
from itertools import islice
from typing import Any, NamedTuple, ParamSpec, Protocol, TypeVar, overload

import trio

from coterie.crdt.mutation_lock import changes
from coterie.gossip import Peer
from coterie.gossip.coordination.invalidations import LIFE_MAX, Invalidations
from coterie.gossip.internal_maps import NONE, Writes
from coterie.node.coordination.handles import Handle, HandleRuntime
from coterie.node.coordination.presence import check_topic
from coterie.node.errors import NodeClosed
from coterie.node.node_lock import in_forks, reads, uninterrupted

P = ParamSpec("P")
R = TypeVar("R")

SIZE = 10_000
"""The most values of a group that a member keeps, unless `node.cache` is told another number."""


class Began(NamedTuple):
    """The moment when a value began to be computed."""

    seen: Writes
    """The invalidations of its key that were known then."""
    time: float


class CachedValue(NamedTuple):
    value: Any
    end: float
    """When it is too old, by the clock of `CachedValues`."""
    name: bytes
    seen: Writes


class Flight(Future[Any]):
    """A value that is being computed, for all callers that need it."""

    def __init__(self) -> None:
        super().__init__()
        self.set_running_or_notify_cancel()  # a caller that is cancelled does not cancel it
        self.began = Began(NONE, 0.0)
        self.mark = object()
        """Stands for it where its value must not be kept alive."""


class CachedValues:
    """The values of one group at one member."""

    def __init__(self, group: str) -> None:
        self.group = group
        self.size = SIZE
        self.now: Callable[[], float] = lambda: 0.0
        self.reset()
        _all.add(self)

    def reset(self) -> None:
        """Drop everything: this member is not told of invalidations any more."""
        self.held: OrderedDict[Hashable, CachedValue] = OrderedDict()
        """The values by key, the one that was used last at the end."""
        self._keys: dict[bytes, tuple[Hashable, ...]] = {}
        """Their keys, by the name under which these are invalidated."""
        self._ending: dict[int, dict[Hashable, None]] = {}
        """The same keys, by the second in which they are too old."""
        self._flights: dict[Hashable, Flight] = {}
        self._cleared = NONE
        self._peer: Peer | None = None

    def attach(self, peer: Peer, uptime: Callable[[], float]) -> Invalidations:
        """Be told of invalidations by this peer from now on, and of the time by this clock."""
        if self._peer is not peer:
            self.reset()
            self._peer, self.now = peer, uptime
            self._invalidations = peer.invalidations(self.group, self._look_at)
            self._cleared = self._invalidations.of_all()
        return self._invalidations

    # Values.

    def find(self, key: Hashable) -> CachedValue | None:
        """The value under a key, if it is there and not too old."""
        held = self.held
        try:
            kept = held.get(key)
        except TypeError:  # a key without a hash
            return None
        if kept is None or kept.end <= self.now():
            return None
        try:  # noqa: SIM105  # faster
            held.move_to_end(key)
        except KeyError:  # it was dropped just now
            pass
        return kept

    def begin(self, name: bytes) -> Began:
        """A value begins to be computed now."""
        return Began(self._invalidations.seen(name), self.now())

    def keep(self, key: Hashable, name: bytes, value: Any, began: Began, life: float) -> bool:
        """Keep a value for so many seconds from its beginning; False when it is out of date, or
        too old, already.
        """
        self._drop(key)
        end = began.time + life
        if end <= self.now() or not self._invalidations.seen(name) <= began.seen:
            return False
        while len(self.held) >= self.size:
            self._forget_key(*self.held.popitem(last=False))
        self._keys[name] = (*self._keys.get(name, ()), key)
        self._ending.setdefault(int(end), {})[key] = None
        self.held[key] = CachedValue(value, end, name, began.seen)
        return True

    def drop_expired(self) -> bool:
        """Drop the values that got too old in one second, so that their memory is free; whether
        there were any.
        """
        now = int(self.now())
        for second, keys in self._ending.items():
            if second < now:
                for key in list(keys):
                    self._drop(key)
                return True
        return False

    def _drop(self, key: Hashable) -> None:
        kept = self.held.pop(key, None)
        if kept is not None:
            self._forget_key(key, kept)

    def _forget_key(self, key: Hashable, kept: CachedValue) -> None:
        same = self._ending[int(kept.end)]
        del same[key]
        if not same:
            del self._ending[int(kept.end)]
        left = tuple(each for each in self._keys.pop(kept.name, ()) if each != key)
        if left:
            self._keys[kept.name] = left

    def _look_at(self, name: bytes | None) -> None:
        """There may be another invalidation, of this name or of all."""
        if name is None:
            cleared = self._invalidations.of_all()
            if not cleared <= self._cleared:
                self._cleared = cleared
                self.held, self._keys, self._ending = OrderedDict(), {}, {}
        elif name in self._keys:
            seen = self._invalidations.seen(name)
            for key in self._keys[name]:
                if not seen <= self.held[key].seen:
                    self._drop(key)

    # Values that several callers need at once.

    def take_off(self, key: Hashable, name: bytes, mine: Flight) -> Flight | CachedValue:
        """The value under a key; or the flight that computes it, which is `mine` unless another one
        has begun that is not out of date.
        """
        kept = self.find(key)
        if kept is not None:
            return kept
        mine.began = self.begin(name)
        other = self._flights.get(key)
        if other is not None and mine.began.seen <= other.began.seen:
            return other
        self._flights[key] = mine
        return mine

    def land(self, key: Hashable, mine: Flight) -> None:
        """This flight is over."""
        if self._flights.get(key) is mine:
            del self._flights[key]


def name_of(key: object) -> bytes:
    """The name under which a key is invalidated: equal for equal keys, in every process.
    `TypeError` for what is no plain data.
    """
    return blake2b(ascii(_plain(key)).encode(), digest_size=16).digest()


def _plain(key: object) -> object:
    """A key without differences that Python does not see either: 1, 1.0 and True are equal."""
    if key is None or type(key) in (str, bytes, int):
        return key
    if isinstance(key, float):
        return int(key) if key.is_integer() else float(key)
    if isinstance(key, int):
        return int(key)
    if isinstance(key, str):
        return str.__str__(key)
    if isinstance(key, bytes):
        return bytes(key)
    if isinstance(key, tuple):
        return tuple(map(_plain, key))
    if isinstance(key, list):
        return list(map(_plain, key))
    if isinstance(key, dict):
        return {"": sorted(ascii((_plain(name), _plain(each))) for name, each in key.items())}
    raise TypeError(
        f"a {type(key).__name__} cannot be part of a key: text, bytes, numbers, None, and tuples"
        " of these"
    )


def check_life(ttl: float | None) -> float:
    """The seconds that a value lives: by default as long as possible. `TypeError` or `ValueError`
    for what is no time to live, or too long.
    """
    if ttl is None:
        return LIFE_MAX
    if type(ttl) not in (int, float):
        raise TypeError(f"ttl is a number of seconds, not {type(ttl).__name__}")
    if not 0 < ttl <= LIFE_MAX:
        raise ValueError(f"a value is cached for more than 0 s and at most {LIFE_MAX:.0f} s")
    return ttl


_all = in_forks(CachedValues.reset)
"""Its parent's node does not tell a forked child of invalidations."""

MISSES_MAX = 1000
"""The most keys of which a thread or task remembers when it missed them: for a program that looks
for many values before it computes those that are missing."""

_missed: ContextVar[dict[tuple[str, Hashable], Began]] = ContextVar("coterie caches", default={})  # noqa: B039  # never changed
"""What this thread or task did not find, by group and key, and has not put since."""


Key = Callable[..., Any]
"""Returns what tells the arguments of a call apart."""

_under_way: ContextVar[tuple[object, ...]] = ContextVar("coterie flights", default=())
"""The marks of the flights within which this thread or task computes."""


class Memoized(Protocol[P, R]):
    """A function whose results are cached."""

    __wrapped__: Callable[P, R]
    """The function itself: it computes each time."""

    def __call__(self, *args: P.args, **named: P.kwargs) -> R:
        """The result for these arguments."""

    def invalidate(self, *args: P.args, **named: P.kwargs) -> None:
        """Let all members drop the result for these arguments. Of a method, the first one is the
        object: `Shop.price.invalidate(shop, 17)`.
        """

    @overload
    def __get__(self, instance: None, owner: type) -> Memoized[P, R]: ...

    @overload
    def __get__(self, instance: object, owner: type) -> Callable[..., R]: ...


@uninterrupted
class Cache(Handle):
    """Values that this process has computed or fetched, until any member invalidates them.

    The values can be of any type, and stay in this process: only invalidations go to the other
    members. Keys are text, bytes, numbers, None, and tuples of these. As in a dictionary, 1, 1.0
    and True are one key.

    A value lives for `ttl` seconds at most, counted from the moment when its key was looked for and
    not found. If the key is invalidated after that moment, the value is not kept.
    """

    def __init__(
        self,
        runtime: Callable[[], HandleRuntime],
        caches: dict[str, CachedValues],
        group: str,
        size: int | None = None,
        ttl: float | None = None,
    ) -> None:
        check_topic(group)
        if size is not None and (type(size) is not int or size < 1):
            raise ValueError(f"size is the number of values that are kept, from 1, not {size!r}")
        self.group = group
        self._life = check_life(ttl)
        super().__init__(runtime)
        self.values = caches.setdefault(group, CachedValues(group))
        self.values.size = size or self.values.size

    # Values.

    def get(self, key: Any, default: Any = None) -> Any:
        """The value under a key, or `default`."""
        kept = self.values.find(key)
        if kept is not None:
            return kept.value
        self._miss(key)
        return default

    __iter__ = None
    """Other threads change the values meanwhile."""

    def __getitem__(self, key: Any) -> Any:
        kept = self.values.find(key)
        if kept is None:
            self._miss(key)
            raise KeyError(key)
        return kept.value

    def __contains__(self, key: Any) -> bool:
        found = self.values.find(key) is not None
        if not found:
            self._miss(key)
        return found

    @reads
    def _miss(self, key: Any) -> None:
        """Remember that a value of this key may be computed from now on."""
        name = name_of(key)
        self._attached()
        missed = {**_missed.get(), (self.group, key): self.values.begin(name)}
        if len(missed) > MISSES_MAX:
            missed = dict(islice(missed.items(), MISSES_MAX // 2, None))
        _missed.set(missed)

    @changes(answer=lambda *_, **__: True)
    def put(self, key: Any, value: Any, ttl: float | None = None) -> bool:
        """Keep a value in this process, for `ttl` seconds at most. False, and it is not kept, if
        the key was invalidated since this thread or task had looked for it.
        """
        life = self._life if ttl is None else check_life(ttl)
        name = name_of(key)
        self._attached()
        missed = dict(_missed.get())
        began = missed.pop((self.group, key), None)
        if began is None:
            began = self.values.begin(name)
        else:
            _missed.set(missed)
        return self.values.keep(key, name, value, began, life)

    __setitem__ = put

    def invalidate(self, key: Any) -> None:
        """Let all members drop their values of a key: what they were computed from has changed."""
        self.invalidate_name(name_of(key))

    __delitem__ = invalidate

    @changes(answer=None)
    def clear(self) -> None:
        """Let all members drop all values of this group."""
        self._attached().clear()

    def __repr__(self) -> str:
        return f"<Cache of {self.group!r}>"

    # Functions.

    @overload
    def memoize(self, function: Callable[P, R], /) -> Memoized[P, R]: ...

    @overload
    def memoize(
        self, /, *, ttl: float | None = None, key: Key | None = None
    ) -> Callable[[Callable[P, R]], Memoized[P, R]]: ...

    def memoize(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        ttl: float | None = None,
        key: Key | None = None,
    ) -> Any:
        """Keep the results of a function, plain or async: `@cache.memoize(ttl=60)`.

        Callers that need the same result at the same time wait for one computation. An exception is
        raised in all of them, and not kept. `function.invalidate(*args)` lets all members drop the
        result for these arguments. While the node does not run, each call computes.

        Arguments are plain data. For others, `key` is called with them, and returns what tells them
        apart: `key=lambda self, number: number` for a method whose objects all give the same.
        """
        life = self._life if ttl is None else check_life(ttl)

        def decorate(function: Callable[..., Any]) -> Any:
            return memoized(self, function, life, key)

        return decorate if function is None else decorate(function)

    # For functions whose results are cached.

    def _attached(self) -> Invalidations:
        return self.values.attach(self._peer(), self._runtime().system.uptime)

    @reads
    def take_off(self, key: Hashable, name: bytes, mine: Flight) -> Flight | CachedValue:
        """The value under a key, or the flight that computes it: see `CachedValues`."""
        self._attached()
        return self.values.take_off(key, name, mine)

    @changes(answer=None)
    def land(self, key: Hashable, name: bytes, mine: Flight, life: float) -> None:
        """Keep the value of a flight, if it has one."""
        self._attached()
        if mine.exception() is None:
            self.values.keep(key, name, mine.result(), mine.began, life)
        self.values.land(key, mine)

    @changes(answer=None)
    def invalidate_name(self, name: bytes) -> None:
        """Let all members drop what they have under this name."""
        self._attached().invalidate(name)


# Functions whose results are cached.


class Abandoned(Exception):  # noqa: N818  # no caller sees it
    """The caller that computed a value was interrupted: another one has to."""


def memoized(cache: Cache, function: Callable[..., Any], life: float, key: Key | None) -> Any:
    """The function with a cache in front. `TypeError` for one that returns no value but a
    generator, which could be used only once.
    """
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"{function.__qualname__} is a generator: its result can be used only once")
    calls = MemoizedCalls(cache, function, life, key)
    find, mark = cache.values.find, calls.mark

    if inspect.iscoroutinefunction(function):

        @wraps(function)
        async def call(*args: Any, **named: Any) -> Any:
            kept = find(calls.key_of(args, named) if named or key else (mark, args))
            return await calls.wait(args, named) if kept is None else kept.value

    else:

        @wraps(function)
        def call(*args: Any, **named: Any) -> Any:
            kept = find(calls.key_of(args, named) if named or key else (mark, args))
            return calls.run(args, named) if kept is None else kept.value

    call.invalidate = calls.invalidate  # type: ignore[attr-defined]
    return call


class MemoizedCalls:
    """The calls of one function that have to compute, or to wait for another one."""

    def __init__(
        self, cache: Cache, function: Callable[..., Any], life: float, key: Key | None
    ) -> None:
        self._cache = cache
        self._function = function
        self._life = life
        self._key = key
        self._signature = inspect.signature(function)
        self.mark = object()
        """Begins the keys of this function in the cache."""

    def key_of(self, args: tuple[Any, ...], named: dict[str, Any]) -> Hashable:
        """The key of a result in this process: quick to make, so one result may have several."""
        if self._key is not None:
            key: Hashable = (self.mark, self._key(*args, **named))
        else:
            key = (self.mark, args, *named.items()) if named else (self.mark, args)
        try:
            hash(key)
        except TypeError:  # a list or a dictionary counts by its content
            return self.mark, self.name_of(args, named)
        return key

    def name_of(self, args: tuple[Any, ...], named: dict[str, Any]) -> bytes:
        """The name under which a result is invalidated: the same however the arguments are given.
        It has no module, because that of a program is another one where it is imported.
        """
        if self._key is not None:
            told = self._key(*args, **named)
        else:
            bound = self._signature.bind(*args, **named)
            bound.apply_defaults()
            told = (bound.args, bound.kwargs)
        try:
            return name_of((self._function.__qualname__, told))
        except TypeError as error:
            raise TypeError(
                f"the results of {self._function.__qualname__} cannot be told apart: {error};"
                " try: memoize(key=…)"
            ) from None

    def run(self, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """The result of a plain function."""
        key = self.key_of(args, named)
        kept = self._cache.values.find(key)  # a list among the arguments gave another one before
        name = b"" if kept else self.name_of(args, named)
        while kept is None:
            with self._flight(key, name) as (mine, found):
                if isinstance(found, CachedValue):
                    return found.value
                if found is mine:
                    with settling(mine):
                        mine.set_result(self._function(*args, **named))
                with suppress(Abandoned):
                    return found.result()
        return kept.value

    async def wait(self, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """The result of an async one."""
        key = self.key_of(args, named)
        kept = self._cache.values.find(key)
        name = b"" if kept else self.name_of(args, named)
        while kept is None:
            with self._flight(key, name) as (mine, found):
                if isinstance(found, CachedValue):
                    return found.value
                if found is mine:
                    with settling(mine):
                        mine.set_result(await self._function(*args, **named))
                with suppress(Abandoned):
                    return await result_of(found)
        return kept.value

    @contextmanager
    def _flight(self, key: Hashable, name: bytes) -> Iterator[tuple[Flight, Flight | CachedValue]]:
        """A flight of this caller, and what it finds: a value, or the flight to wait for. That is
        its own where it has to compute.
        """
        mine = Flight()
        nested_call_error = (
            self._cache._door.held_by_caller
        )  # then a flight may wait for this thread
        try:
            try:
                found = self._cache.take_off(key, name, mine)
            except NodeClosed:
                found = mine
            if isinstance(found, Flight) and (nested_call_error or found.mark in _under_way.get()):
                found = mine
            yield mine, found
        finally:
            if not mine.done():
                mine.set_exception(Abandoned())
            with suppress(NodeClosed):
                self._cache.land(key, name, mine, self._life)

    def invalidate(self, *args: Any, **named: Any) -> None:
        """Let all members drop the result for these arguments."""
        self._cache.invalidate_name(self.name_of(args, named))


@contextmanager
def settling(flight: Flight) -> Iterator[None]:
    """Compute the value of a flight. An error goes to all that wait for it; but when this caller is
    cancelled or interrupted, they go on without it.
    """
    token = _under_way.set((*_under_way.get(), flight.mark))
    try:
        yield
    except Exception as error:  # noqa: BLE001  # raised where the result is needed
        flight.set_exception(error)
    finally:
        _under_way.reset(token)


async def result_of(flight: Future[Any]) -> Any:
    """Wait for the result of another thread, under trio or asyncio."""
    if flight.done():
        return flight.result()
    if not trio.lowlevel.in_trio_run():
        import asyncio  # takes a while, and programs that use it have it

        return await asyncio.wrap_future(flight)
    done, token = trio.Event(), trio.lowlevel.current_trio_token()

    def tell(_: object) -> None:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(done.set)

    flight.add_done_callback(tell)
    await done.wait()
    return flight.result()
