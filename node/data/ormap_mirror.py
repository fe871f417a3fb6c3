"""Captures the state of a large `ormap` for a watch event, without copying the map.

An event carries the whole value of the map. Building that value under the node's lock would delay
every writer in proportion to the size of the map. A mirror instead keeps a copy of the map's leaves
and an append-only log of the changes since, so a state is just a position in that log. The
subscriber assembles the value outside the lock, and only if it reads the value.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

from coterie.crdt import ORSet, Store
from coterie.crdt.core.kernel import Kernel
from coterie.crdt.core.keys import decode_key
from coterie.crdt.core.paths import walk
from coterie.crdt.core.schema import TYPES
from coterie.crdt.core.values import detached, key_to_element
from coterie.crdt.store.read_copy import MAX_DIRECT_READ_LEAVES, ReadCopy
from coterie.crdt.types.orset import freeze

MIN_MIRRORED_LEAVES = 16
"""A smaller map is cheap enough to copy for each event."""


class Part(NamedTuple):
    """An element of a nested set, or the whole of any other nested value."""

    parents: tuple[str | bytes, ...]
    """The keys of the nested maps that lead to the value."""
    key: str | bytes
    value: Any
    is_element: bool


Update = tuple[bytes, Part | None]
"""The path of a part in the store, and the part's new state. None means that it was removed."""


class ORMapMirror:
    """The mirror of the `ormap` at `section`. The caller holds the node's lock."""

    def __init__(self, store: Store, section: bytes) -> None:
        self.store = store
        self._section = section
        self.load_base: Callable[[], dict[bytes, Part]] = dict
        """Returns the parts at the start of the log, which events share and never modify. The first
        call may have to decode a copy of a large map, and needs no lock.
        """
        self._base_size = 0
        self._log: list[Update] = []
        self._changed_keys: set[bytes] | None = None
        """The changed leaves that are not in the log yet, or None if all must be read again."""

    def notice(self, key: bytes) -> None:
        """Record that the leaf `key` has changed."""
        if self._changed_keys is not None:
            self._changed_keys.add(key)
            # The set would grow forever if no subscriber were reading.
            if len(self._changed_keys) > self._base_size + len(self._log):
                self._changed_keys = None

    def capture(self) -> Callable[[], dict[Any, Any]]:
        """Return a function that builds the map's current value at any later time."""
        changed_keys, self._changed_keys = self._changed_keys, set()
        try:
            if changed_keys is None:
                self.load_base = dict
                self._log = []
                self._rebase(list(self.store.keys(self._section)))
            elif len(changed_keys) > min(MAX_DIRECT_READ_LEAVES, self._base_size - len(self._log)):
                self._rebase(changed_keys)
            else:
                self._log.extend(self._read_parts(self.store, changed_keys))
        except BaseException:
            self._changed_keys = None
            raise
        return partial(_build_value, self.load_base, self._log, len(self._log))

    def _rebase(self, keys: Collection[bytes]) -> None:
        """Start a new log, whose base includes the old log and the current state of `keys`."""
        read_parts = self._read_parts
        load_base, log = self.load_base, self._log
        needs_copy = len(keys) > MAX_DIRECT_READ_LEAVES
        source = ReadCopy(self.store, self._section) if needs_copy else self.store
        if not needs_copy:
            log.extend(read_parts(source, keys))
            keys = ()
        base = _LazyBase(lambda: _apply(load_base(), chain(log, read_parts(source, keys))))
        self.load_base = base.load
        self._base_size = self.store.count(self._section)
        self._log = []

    @staticmethod
    def _read_parts(store: Kernel, keys: Iterable[bytes]) -> Iterator[Update]:
        """Yield the current state of each part that contains one of the leaves `keys`."""
        seen = set()
        for key in keys:
            root, *parents, last = walk(key, TYPES)
            is_element = last.kind is ORSet
            path = key if is_element else key[: last.end]
            # A counter has a leaf for each writer.
            if path in seen:
                continue
            seen.add(path)
            first_leaf = store.key_index.first(path, path)
            # The key of an element can be a prefix of the key of another element.
            is_removed = first_leaf is None or (is_element and first_leaf != key)
            if is_removed:
                yield path, None
                continue
            if is_element:
                value = key_to_element(key[last.end :])
            else:
                value = TYPES[last.kind.KIND].view_of(store, path, (root.kind.KIND, root.end)).value
            names = tuple(decode_key(step.name) for step in parents)
            yield path, Part(names, decode_key(last.name), value, is_element)


class _LazyBase:
    """Calls `build` on first use, and then releases everything that `build` refers to."""

    def __init__(self, build: Callable[[], dict[bytes, Part]]) -> None:
        self._get = build

    def load(self) -> dict[bytes, Part]:
        parts = self._get()
        self._get = lambda: parts
        return parts


def _apply(base: dict[bytes, Part], updates: Iterable[Update]) -> dict[bytes, Part]:
    """Return a copy of `base` with `updates` applied."""
    parts = base.copy()
    for path, part in updates:
        if part is None:
            parts.pop(path, None)
        else:
            parts[path] = part
    return parts


def _build_value(
    load_base: Callable[[], dict[bytes, Part]], log: list[Update], length: int
) -> dict[Any, Any]:
    """Return what `ORMap.value` returned when `log` had `length` entries."""
    parts = _apply(load_base(), log[:length])
    root: dict[Any, Any] = {}
    # A register can hold a dict or a list too, so nested maps and sets are recognized by identity.
    map_ids = set()
    sets = {}
    # If a key has several types, the first type in path order hides the others.
    for path in sorted(parts):
        parents, key, value, is_element = parts[path]
        parent = root
        for name in parents:
            if name not in parent:
                map_ids.add(id(parent.setdefault(name, {})))
            parent = parent[name]
            if id(parent) not in map_ids:
                # A value of another type hides the map that contains this part.
                break
        else:
            if key in parent:
                if is_element and id(parent[key]) in sets:
                    parent[key].append(value)
            elif is_element:
                parent[key] = [value]
                sets[id(parent[key])] = parent, key
            else:
                parent[key] = value if type(value) is int else detached(value)
    for parent, key in sets.values():
        parent[key] = freeze(parent[key])
    return root
