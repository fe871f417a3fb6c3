"""A lazily maintained sorted index of the visible keys.

Keeping a key sorted costs several times as much as a write, and only range queries and counts need
the order. A write therefore just marks its key as changed. The next range query or count inserts
the changed keys, and the very first such read sorts all keys. With many keys this takes seconds, so
`advance` can do the work incrementally ahead of the read.

An expired key normally leaves the index before the next read. If many keys expire at once, they
stay in the index until the node has hidden them, and reads filter them out.

The key of a nested value starts with the names that lead to it (`paths.py`). A tree of these names
lets an `ORMap` count its entries without visiting their keys.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain, islice, repeat, starmap
from typing import Any, Protocol, TypeVar

from sortedcontainers import SortedList

from .expiry import NO_LIMIT, ExpiryIndex
from .keys import after_prefix, count_components, shortest_separator

V = TypeVar("V")

REBUILD_RATIO = 4
"""If more than 1 in this many keys has changed, a rebuild is cheaper than an update."""

SORT_SLICE_KEYS = 500
"""Number of keys that `advance` inserts per call, or leaves to a read. Takes a few milliseconds."""

HIDE_TO_SCAN_RATIO = 32
"""Hiding one expired key takes about as long as scanning this many keys."""

WALK_PAGE_KEYS = 256
"""Number of keys that `walk` fetches per page."""


class NameNode:
    """A node in the tree of names: the number of keys below it, and its children by type."""

    __slots__ = ("children", "keys")

    def __init__(self) -> None:
        self.keys = 0
        self.children: dict[bytes, NameTree] = {}


NameTree = dict[bytes, NameNode]


class Aggregate(Protocol):
    """A result computed from the leaves under one prefix, such as the sum of a counter."""

    def update(self, key: bytes) -> None:
        """Account for the current state of the leaf at `key`, which may have changed."""

    def __len__(self) -> int:
        """Return the number of leaves that contribute."""


A = TypeVar("A", bound=Aggregate)


class Index:
    """The sorted keys, with their pending changes and the data derived from them."""

    __slots__ = (
        "aggregates",
        "backlog",
        "changed_keys",
        "checkouts",
        "keys",
        "names",
        "partial_names",
        "prefix_lengths",
    )

    def __init__(self) -> None:
        self.keys: SortedList[bytes] = SortedList()
        self.names: NameTree | None = None
        """The tree of names, built on first use."""
        self.partial_names: tuple[NameTree, bytes] | None = None
        """The tree that `advance_names` is building, and the key before which it is complete."""
        self.backlog: list[bytes] | None = None
        """The keys that still need to be processed. None means all keys."""
        self.changed_keys: dict[bytes, None] = {}
        """The keys that have changed since the index was last checked out."""
        self.checkouts = 0
        """How many times a reader has checked the index out to modify it."""
        self.aggregates: dict[bytes, Any] = {}
        """The aggregates by prefix. They are updated together with the keys."""
        self.prefix_lengths: frozenset[int] = frozenset()
        """The lengths of the prefixes in `aggregates`, to find the aggregates of a key."""


class KeyIndex:
    """The visible keys, sorted on demand.

    **Concurrent readers.** Another thread or a signal handler may read while a reader is sorting. A
    reader therefore checks the index out, by popping it from a list, before modifying it. A reader
    that finds the list empty builds a new index, which receives all changes from then on. It is
    thus harmless if an index is never returned.

    Args:
        is_visible: Returns whether a key is visible.
        all_keys: Returns all keys, visible or not.
        steps: Splits a key that is a path. For each step it yields three offsets: the start of the
            name, the end of the name, and the end of the step.
        expiries: Knows the keys that have expired, which reads must omit.
    """

    __slots__ = ("_all_keys", "_expiries", "_index_slot", "_is_visible", "_steps", "changed_keys")

    def __init__(
        self,
        is_visible: Callable[[bytes], bool],
        all_keys: Callable[[], Collection[bytes]],
        steps: Callable[[bytes], Iterable[tuple[int, int, int]]],
        expiries: ExpiryIndex,
    ) -> None:
        self._is_visible = is_visible
        self._all_keys = all_keys
        self._steps = steps
        self._expiries = expiries
        self._index_slot: list[Index] = []
        """Holds the index, and is empty while a reader has the index checked out."""
        self.changed_keys: dict[bytes, None] | None = None
        """Collects the changed keys. None until the first read."""

    def mark_changed(self, *keys: bytes) -> None:
        """Record that `keys` may have become visible or invisible."""
        if self.changed_keys is not None:
            self.changed_keys.update(dict.fromkeys(keys))

    def change(
        self, table: dict[bytes, V], new: Mapping[bytes, V], removed_keys: Collection[bytes]
    ) -> None:
        """Write `new` to `table`, delete `removed_keys`, and mark all these keys as changed."""
        changed = self.changed_keys
        marks = [] if changed is None else [(changed, dict.fromkeys((*new, *removed_keys)))]
        updates = starmap(dict.update, [*marks, (table, new)])
        # Do everything in a single C call, during which no signal handler can run. A handler that
        # reads then sees either the whole change or none of it.
        deque(chain(updates, map(table.pop, removed_keys, repeat(None))), maxlen=0)
        if changed is not self.changed_keys:
            # A reader started a new index in the meantime, possibly before the table was updated.
            self.mark_changed(*new, *removed_keys)

    def invalidate(self) -> None:
        """Drop the index because any key may have changed. The next read rebuilds it."""
        self._index_slot = []

    def count_stale(self) -> int:
        """Count the changes that an existing index has not processed yet."""
        return sum([len(each.backlog or ()) + len(each.changed_keys) for each in self._index_slot])

    def build(self) -> None:
        """Sort many keys in one step, which costs a fifth as much as the slices of `advance`."""
        if len(self._all_keys()) > SORT_SLICE_KEYS:
            self._current()

    def has_backlog(self, total: int) -> bool:
        """Return whether `advance` has work, given `total` keys. This needs no lock."""
        pending = total
        for index in self._index_slot:
            pending = len(index.backlog or ()) + len(index.changed_keys)
        return pending > SORT_SLICE_KEYS

    def advance(self) -> bool:
        """Insert `SORT_SLICE_KEYS` keys if more than that are pending. Return whether it did."""
        all_keys = self._all_keys()
        if not self.has_backlog(len(all_keys)):
            return False
        index = self._check_out(SORT_SLICE_KEYS)
        if index.backlog is None:
            index.backlog = list(all_keys)
        self._update_keys(index, index.backlog[-SORT_SLICE_KEYS:])
        del index.backlog[-SORT_SLICE_KEYS:]
        self._index_slot = [index]
        return True

    @property
    def has_name_tree(self) -> bool:
        """Whether `names` has its tree. This is safe to read without a lock."""
        for index in self._index_slot:
            return index.names is not None
        return False

    def advance_names(self) -> bool:
        """Build a slice of the tree that `names` needs. Return whether work remains."""
        if self.advance():
            return True
        index = self._current()
        names, start = index.partial_names or ({}, b"")
        # An interrupt must not leave a half-counted slice behind.
        index.partial_names = None
        if index.names is None:
            keys = list(islice(index.keys.irange(start), SORT_SLICE_KEYS))
            for key in keys:
                self._tally(names, key, 1)
            if len(keys) < SORT_SLICE_KEYS:
                index.names = names
            else:
                index.partial_names = names, keys[-1] + b"\0"
        return index.names is None

    def count(self, prefix: bytes = b"") -> int:
        """Count the keys that start with `prefix`, in logarithmic time."""
        stop = after_prefix(prefix)
        overdue_at = self._prepare_read(prefix, stop)
        keys = self._current().keys
        end = len(keys) if stop is None else keys.bisect_left(stop)
        start = keys.bisect_left(prefix) if prefix else 0
        if not overdue_at:
            return int(end - start)
        if end - start <= WALK_PAGE_KEYS:
            return len(list(self._expiries.without_overdue(keys.islice(start, end), overdue_at)))
        return max(0, int(end - start) - self._expiries.count_overdue(prefix, overdue_at))

    def count_with_overdue(self) -> int:
        """Count all keys, including those that have expired but are not hidden yet."""
        return len(self._current().keys)

    def names(self, prefix: bytes) -> int:
        """Count the names directly under `prefix`, using an incrementally maintained tree."""
        stop = after_prefix(prefix)
        if overdue_at := self._prepare_read(prefix, stop):
            # The tree includes the overdue keys, so either bypass the tree or hide these keys.
            visible = self.count(prefix)
            if visible < HIDE_TO_SCAN_RATIO * self._expiries.count_overdue(prefix, overdue_at):
                return count_components(self.range(prefix, stop), len(prefix)) if visible else 0
            self._expiries.hide_prefix(prefix)
        index = self._current()
        names = index.names
        if names is None:
            names = {}
            for key in index.keys:
                self._tally(names, key, 1)
            index.names = names
        for start, name_end, end in self._steps(prefix):
            name = names.get(prefix[start:name_end])
            names = {} if name is None else name.children.get(prefix[name_end:end], {})
        return len(names)

    def aggregate(self, prefix: bytes, make: Callable[[], A], max_keys: int) -> A | list[bytes]:
        """Return the aggregate of the keys under `prefix`, or up to `max_keys` keys themselves.

        The first call builds the aggregate with `make`. The cost of later calls is proportional to
        the number of changes.
        """
        index = self._current()
        aggregate: A | None = index.aggregates.get(prefix)
        if aggregate is not None:
            return aggregate
        checkouts = index.checkouts
        keys = self.list_range(prefix, after_prefix(prefix))
        if len(keys) <= max_keys:
            return keys
        aggregate = make()
        for key in keys:
            aggregate.update(key)
        index.prefix_lengths |= {len(prefix)}
        try:
            index.aggregates[prefix] = aggregate
        finally:
            # If another reader consumed changes in the meantime, the aggregate may be stale.
            if index.checkouts != checkouts:
                index.aggregates.pop(prefix, None)
        return aggregate

    def range(self, low: bytes, high: bytes | None) -> Iterator[bytes]:
        """Iterate over the keys in `[low, high)`, in order. A `high` of None means unbounded."""
        overdue_at = self._prepare_read(low, high)
        keys = self.range_with_overdue(low, high)
        return self._expiries.without_overdue(keys, overdue_at) if overdue_at else keys

    def range_with_overdue(self, low: bytes, high: bytes | None) -> Iterator[bytes]:
        """Iterate like `range`, but include the expired keys that are not hidden yet."""
        keys = self._current().keys
        if not low and high is None:
            # Copy the keys, because a signal handler may modify the index during the iteration.
            return iter(list(keys))
        found: Iterator[bytes] = keys.irange(low, high, (True, False))
        return found

    def list_range(self, low: bytes, high: bytes | None) -> list[bytes]:
        """List the keys in `[low, high)`. Retries if a signal handler modifies the index."""
        while True:
            overdue_at = self._prepare_read(low, high)
            index = self._current()
            checkouts = index.checkouts
            try:
                keys = list(index.keys.irange(low, high, (True, False)))
            except IndexError:
                # Keys were removed during the iteration.
                continue
            if index.checkouts == checkouts:
                return (
                    list(self._expiries.without_overdue(keys, overdue_at)) if overdue_at else keys
                )

    def walk(self, low: bytes, high: bytes | None) -> Iterator[bytes]:
        """Yield the keys in `[low, high)` page by page, tolerating writes between pages.

        Keys that change during the iteration may or may not be included.
        """
        while page := list(islice(self.range(low, high), WALK_PAGE_KEYS)):
            yield from page
            low = page[-1] + b"\0"

    def descending(self, prefix: bytes) -> Iterator[bytes]:
        """Iterate over the keys that start with `prefix`, in reverse order."""
        stop = after_prefix(prefix)
        overdue_at = self._prepare_read(prefix, stop)
        keys = self._current().keys.irange(prefix, stop, (True, False), reverse=True)
        return self._expiries.without_overdue(keys, overdue_at) if overdue_at else iter(keys)

    def first(self, low: bytes, prefix: bytes = b"") -> bytes | None:
        """Return the first key at or after `low` if it starts with `prefix`, and None otherwise."""
        key = next(self.range(low, after_prefix(prefix)), None)
        return key if key is not None and key.startswith(prefix) else None

    def any_key(self, prefix: bytes) -> bytes | None:
        """Return a key that starts with `prefix`, or None if `count(prefix)` is 0.

        The key itself may be overdue, because skipping overdue keys takes linear time.
        """
        stop = after_prefix(prefix)
        if self._prepare_read(prefix, stop) and not self.count(prefix):
            return None
        return next(self.range_with_overdue(prefix, stop), None)

    def guess_first(self, low: bytes) -> bytes:
        """Return the first key at or after `low` without updating the index, or b"" if none."""
        for index in self._index_slot:
            return next(index.keys.irange(low), b"")
        return b""

    def bounds(self, size: int, max_ranges: int) -> list[bytes]:
        """Return short boundaries that split the keys into ranges of about `size` keys.

        The ranges are enlarged if there would otherwise be more than `max_ranges` of them.
        """
        keys = self._current().keys
        size = max(size, -(-len(keys) // max_ranges))
        return [
            shortest_separator(keys[position - 1], keys[position])
            for position in range(size, len(keys), size)
        ]

    def _prepare_read(self, low: bytes, high: bytes | None) -> int:
        """Return the time by which a read must filter out overdue keys, or 0 if there are none."""
        if not (self._expiries.deadlines or self._expiries.hidden):
            return 0
        # This call rejects a reader in the wrong thread, before the reader modifies anything.
        self._all_keys()
        return self._expiries.prepare_read(low, high)

    def _current(self) -> Index:
        """Bring the index up to date and return it."""
        all_keys = self._all_keys()
        for index in self._index_slot:
            if (
                index.changed_keys is self.changed_keys
                and not index.changed_keys
                and not index.backlog
            ):
                return index
        index = self._check_out()
        if index.backlog is None or len(index.backlog) * REBUILD_RATIO > len(all_keys):
            index.names = None
            index.partial_names = None
            index.aggregates = {}
            index.prefix_lengths = frozenset()
            index.keys = SortedList(filter(self._is_visible, list(all_keys)))
        else:
            self._update_keys(index, index.backlog)
        index.backlog = []
        if index.changed_keys is self.changed_keys:
            self._index_slot = [index]
        elif self._index_slot:
            # A signal handler wrote and read in the meantime, which created a newer index.
            return self._current()
        return index

    def _check_out(self, max_backlog: int = NO_LIMIT) -> Index:
        """Check out the index and move changed keys to its `backlog`, or start a new index."""
        with suppress(IndexError):
            index = self._index_slot.pop()
            if index.backlog is not None and index.changed_keys is self.changed_keys:
                index.checkouts += 1
                while index.changed_keys and len(index.backlog) < max_backlog:
                    index.backlog.append(index.changed_keys.popitem()[0])
                return index
        index = Index()
        self.changed_keys = index.changed_keys
        return index

    def _update_keys(self, index: Index, changed: Iterable[bytes]) -> None:
        keys = index.keys
        for key in changed:
            is_indexed = key in keys
            is_visible = self._is_visible(key)
            if is_indexed is not is_visible:
                update = keys.add if is_visible else keys.remove
                update(key)
                if index.names is not None:
                    self._tally(index.names, key, 1 if is_visible else -1)
                elif index.partial_names is not None:
                    names, end = index.partial_names
                    if key < end:
                        self._tally(names, key, 1 if is_visible else -1)
            for length in index.prefix_lengths:
                aggregate = index.aggregates.get(key[:length])
                if aggregate is not None:
                    aggregate.update(key)
                    if not aggregate:
                        index.aggregates.pop(key[:length], None)

    def _tally(self, names: NameTree, key: bytes, change: int) -> None:
        """Add `change` to the key count of every name along the path `key`."""
        for start, name_end, end in self._steps(key):
            component = key[start:name_end]
            name = names.setdefault(component, NameNode())
            name.keys += change
            if not name.keys:
                # This also drops all names below this name.
                del names[component]
                return
            names = name.children.setdefault(key[name_end:end], {})
