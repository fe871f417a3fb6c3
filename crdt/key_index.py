"""A sorted index of the visible keys, brought up to date when it is read.

Keeping a key in order costs several times a write, and only ranges and counts need it. So a write
just notes its key; the next range or count sorts in the noted keys, and the first one sorts all.
With many keys that takes seconds, so `advance` does it ahead of the read, in steps.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain, islice, repeat, starmap
from typing import Any, Protocol, TypeVar

from sortedcontainers import SortedList

from .keys import after_prefix, between

V = TypeVar("V")

REBUILD = 4
"""The whole index is sorted again when more than one key in this many was noted. From there on that
was measured to be cheaper than to insert them one by one.
"""

SORTED_AT_ONCE = 500
"""The most keys that one `advance` sorts in, and that it leaves to the next read: milliseconds."""

WALKED_AT_ONCE = 256
"""The keys that a walk takes at a time."""


class Name:
    """A node in the tree of names: the number of keys below it, and the next names, by type."""

    __slots__ = ("below", "keys")

    def __init__(self) -> None:
        self.keys = 0
        self.below: dict[bytes, Names] = {}


Names = dict[bytes, Name]


class Aggregate(Protocol):
    """A result that is computed from the leaves under one prefix, such as the sum of a counter."""

    def update(self, key: bytes) -> None:
        """Account for the current state of a leaf that may have changed."""

    def __len__(self) -> int:
        """Return the number of leaves that contribute."""


A = TypeVar("A", bound=Aggregate)


class Index:
    """Keys in order."""

    __slots__ = ("aggregates", "keys", "names", "noted", "prefix_lengths", "rest", "times_taken")

    def __init__(self) -> None:
        self.keys: SortedList[bytes] = SortedList()
        self.names: Names | None = None
        """Made when it is asked for."""
        self.rest: list[bytes] | None = None
        """The keys that have still to be looked at; None for all."""
        self.noted: dict[bytes, None] = {}
        """The keys that have changed since."""
        self.times_taken = 0
        """How often a reader has taken it to change it."""
        self.aggregates: dict[bytes, Any] = {}
        """The aggregates by prefix. They are brought up to date together with the keys."""
        self.prefix_lengths: frozenset[int] = frozenset()


class KeyOrder:
    """The visible keys, sorted on demand.

    `shown(key)` tells whether a key is visible, `everything()` gives all keys. Keys may be paths:
    `steps(key)` gives for each step the start and the end of its name, and the end of the step.
    Before a read, `refresh()` notes the keys that time alone has made invisible.

    **Several readers at once.** Another thread may read while one sorts, and so may a signal
    handler. So a reader takes the index out of a list before it changes it. A reader that finds
    none there makes a new one, which gets the notes from then on; so it does no harm if an index is
    never put back.
    """

    __slots__ = ("_everything", "_held", "_refresh", "_shown", "_steps", "noted")

    def __init__(
        self,
        shown: Callable[[bytes], bool],
        everything: Callable[[], Collection[bytes]],
        steps: Callable[[bytes], Iterable[tuple[int, int, int]]],
        refresh: Callable[[], None] = lambda: None,
    ) -> None:
        self._shown = shown
        self._everything = everything
        self._steps = steps
        self._refresh = refresh
        self._held: list[Index] = []
        """The index, unless a reader has taken it out."""
        self.noted: dict[bytes, None] | None = None
        """Gets each key after it has changed, once there was a read."""

    def note(self, *keys: bytes) -> None:
        """Note keys that have become visible or invisible."""
        if self.noted is not None:
            self.noted.update(dict.fromkeys(keys))

    def change(
        self, table: dict[bytes, V], new: Mapping[bytes, V], gone: Collection[bytes]
    ) -> None:
        """Give the table of all keys new contents, and note these keys."""
        noted = self.noted
        notes = [] if noted is None else [(noted, dict.fromkeys((*new, *gone)))]
        updates = starmap(dict.update, [*notes, (table, new)])
        # One call, within which no signal handler runs: one that reads sees all of it or nothing.
        deque(chain(updates, map(table.pop, gone, repeat(None))), maxlen=0)
        if noted is not self.noted:
            self.note(*new, *gone)  # a reader has begun anew, perhaps before

    def forget(self) -> None:
        """Drop the index, because any key may have changed; the next read sorts all keys."""
        self._held = []

    def advance(self) -> bool:
        """Sort in `SORTED_AT_ONCE` keys, if the next read would sort more than that; whether it
        did.
        """
        everything = self._everything()
        held = self._held[-1:]
        left = len(held[0].rest or ()) + len(held[0].noted) if held else len(everything)
        if left <= SORTED_AT_ONCE:
            return False
        index = self._take()
        if index.rest is None:
            index.rest = list(everything)
        self._look_at(index, index.rest[-SORTED_AT_ONCE:])
        del index.rest[-SORTED_AT_ONCE:]
        self._held = [index]
        return True

    def count(self, prefix: bytes = b"") -> int:
        """The number of keys that start with `prefix`, in logarithmic time."""
        keys = self._current().keys
        if not prefix:
            return len(keys)
        stop = after_prefix(prefix)
        above = len(keys) if stop is None else keys.bisect_left(stop)
        return int(above - keys.bisect_left(prefix))

    def names(self, prefix: bytes) -> int:
        """The number of names directly after `prefix`, from a tally that is kept up to date."""
        index = self._current()
        keys = index.keys
        names = index.names
        if names is None:
            names = {}
            for key in keys:
                self._tally(names, key, 1)
            index.names = names
        for start, middle, end in self._steps(prefix):
            name = names.get(prefix[start:middle])
            names = {} if name is None else name.below.get(prefix[middle:end], {})
        return len(names)

    def aggregate(self, prefix: bytes, make: Callable[[], A], few: int) -> A | list[bytes]:
        """Return the aggregate of the keys under `prefix`, or the keys if there are at most `few`.

        The first call builds the aggregate with `make`. Later calls cost only as much as has
        changed.
        """
        index = self._current()
        aggregate: A | None = index.aggregates.get(prefix)
        if aggregate is not None:
            return aggregate
        times_taken, keys = index.times_taken, self.listed(prefix, after_prefix(prefix))
        if len(keys) <= few:
            return keys
        aggregate = make()
        for key in keys:
            aggregate.update(key)
        index.prefix_lengths |= {len(prefix)}
        try:
            index.aggregates[prefix] = aggregate
        finally:
            if index.times_taken != times_taken:  # another reader has consumed changes meanwhile
                index.aggregates.pop(prefix, None)
        return aggregate

    def range(self, low: bytes, high: bytes | None) -> Iterator[bytes]:
        """The keys from `low` to before `high`, in order; to the end when that is None."""
        keys = self._current().keys
        if not low and high is None:
            return iter(list(keys))  # as a whole: a signal handler may change the index
        found: Iterator[bytes] = keys.irange(low, high, (True, False))
        return found

    def listed(self, low: bytes, high: bytes | None) -> list[bytes]:
        """The same keys, also if a signal handler writes and reads meanwhile."""
        while True:
            index = self._current()
            times_taken = index.times_taken
            try:
                keys = [*index.keys.irange(low, high, (True, False))]
            except IndexError:  # some have gone on the way
                continue
            if index.times_taken == times_taken:
                return keys

    def walk(self, low: bytes, high: bytes | None) -> Iterator[bytes]:
        """The same keys, for a reader during whose work others write: of the keys that change
        meanwhile, it may get some.
        """
        while page := list(islice(self.range(low, high), WALKED_AT_ONCE)):
            yield from page
            low = page[-1] + b"\0"

    def first(self, low: bytes, prefix: bytes = b"") -> bytes | None:
        """The first key from `low` on, if it starts with `prefix`."""
        key = next(self.range(low, None), None)
        return key if key is not None and key.startswith(prefix) else None

    def bounds(self, size: int, most: int) -> list[bytes]:
        """Short bounds that divide all keys into ranges of about `size`, or into `most` ranges if
        these would be more.
        """
        keys = self._current().keys
        size = max(size, -(-len(keys) // most))
        return [between(keys[at - 1], keys[at]) for at in range(size, len(keys), size)]

    def _current(self) -> Index:
        """The index, with the keys as they are now."""
        everything = self._everything()
        self._refresh()
        for index in self._held:
            if index.noted is self.noted and not index.noted and not index.rest:
                return index
        index = self._take()
        if index.rest is None or len(index.rest) * REBUILD > len(everything):
            index.names, index.aggregates, index.prefix_lengths = None, {}, frozenset()
            index.keys = SortedList(filter(self._shown, list(everything)))
        else:
            self._look_at(index, index.rest)
        index.rest = []
        if index.noted is self.noted:
            self._held = [index]
        elif self._held:  # a signal handler has changed and read something meanwhile
            return self._current()
        return index

    def _take(self) -> Index:
        """Take out the index, with the keys that have changed in its `rest`, or begin another."""
        with suppress(IndexError):
            index = self._held.pop()
            if index.rest is not None and index.noted is self.noted:
                index.times_taken += 1
                while index.noted:
                    index.rest.append(index.noted.popitem()[0])
                return index
        index = Index()
        self.noted = index.noted
        return index

    def _look_at(self, index: Index, changed: Iterable[bytes]) -> None:
        keys = index.keys
        for key in changed:
            held, shown = key in keys, self._shown(key)
            if held is not shown:
                (keys.add if shown else keys.remove)(key)
                if index.names is not None:
                    self._tally(index.names, key, 1 if shown else -1)
            for length in index.prefix_lengths:
                aggregate = index.aggregates.get(key[:length])
                if aggregate is not None:
                    aggregate.update(key)
                    if not aggregate:
                        index.aggregates.pop(key[:length], None)

    def _tally(self, names: Names, key: bytes, change: int) -> None:
        """Add `change` to the number of keys under each name of a path."""
        for start, middle, end in self._steps(key):
            called = key[start:middle]
            name = names.setdefault(called, Name())
            name.keys += change
            if not name.keys:
                del names[called]  # with all names below it
                return
            names = name.below.setdefault(key[middle:end], {})
