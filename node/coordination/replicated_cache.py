"""A cache that is fully replicated to all members. The cache adapters are built on it.

The values are entries of a last-writer-wins map with string keys. A value is either opaque `bytes`
or an integer. Integers also support increments: each process records its own total in a second map,
under its own id, so concurrent increments are never lost.

An integer is stored as `[base, token]`. The token is the key prefix of its increments, so
overwriting the integer with a new token also discards them.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext, suppress
from hashlib import blake2b
from secrets import token_bytes
from typing import Any, Final
from weakref import WeakKeyDictionary

from coterie.crdt import LWWMap, Store
from coterie.crdt.expiry import clamp_ttl
from coterie.crdt.locks import RLock
from coterie.crdt.paths import section
from coterie.crdt.write_order import WriteOrder
from coterie.node.concurrency.node_lock import SharedNodeLock
from coterie.node.configuration.durations import NS
from coterie.node.coordination.handles import HandleRuntime, runtime_of
from coterie.node.unix import register_at_fork

MISSING: Final = object()
"""The sentinel for a missing key."""

DEFAULT_MAX_ENTRIES = 10_000

MAX_EVICTIONS = 50
"""Maximum number of entries that one insertion evicts. This takes a few milliseconds."""

SCAN_THRESHOLD = 0.75
"""The fraction of its size from which a cache prepares for eviction."""

_write_orders: WeakKeyDictionary[Store, dict[str, WriteOrder]] = WeakKeyDictionary()
"""The write order of each cache. It outlives the cache objects, which may serve one request."""

MIN_TTL_SECONDS = 0.1
"""The shortest TTL. Expiry times are stored in tenths of a second."""


class _Process:
    """Per-process state, which is replaced after a fork."""

    lock = RLock()
    """Held during each write, so that read-modify-write operations are atomic across threads."""
    name = token_bytes(8)
    """The random id under which this process records its increments."""


def _after_fork() -> None:
    _Process.lock = RLock()
    _Process.name = token_bytes(8)


register_at_fork(after_in_child=_after_fork)


class ReplicatedCache:
    """A named replicated cache, on a node of any of the three classes.

    When the cache has `size` entries, the next insertion evicts the least recently written `1 /
    cull` of them, or all of them if `cull` is 0, but at most `MAX_EVICTIONS`.
    """

    def __init__(
        self, node: Callable[[], Any], name: str, size: int = DEFAULT_MAX_ENTRIES, cull: int = 3
    ) -> None:
        self._node = node
        self._name = name
        self._size = size
        self._cull = cull
        self.map_names = name, f"{name} (added)"

    @property
    def _values(self) -> LWWMap:
        values: LWWMap = self._node().map(self._name)
        return values

    @property
    def _increments(self) -> LWWMap:
        """Each process's total increment of each integer, keyed by token and process id."""
        increments: LWWMap = self._node().map(f"{self._name} (added)")
        return increments

    # Reading.

    def get(self, key: str) -> Any:
        """Return the value of `key`, or None. Other writers may have stored any plain data."""
        stored: Any = self._values.get(key)
        if _is_number(stored):
            base, token = stored
            return base + sum(amount for _, amount in self._increments.prefix(token))
        return stored

    def has(self, key: str) -> bool:
        return key in self._values

    # Writing.

    def put(self, key: str, value: bytes | int, ttl: float | None) -> None:
        """Set `key` for `ttl` seconds, or forever if None. A `ttl` of 0 or less deletes `key`."""
        with _Process.lock:
            if ttl is not None and ttl <= 0:
                self.delete(key)
                return
            values = self._values
            stored = values.get(key, MISSING)
            if stored is MISSING:
                self._evict_if_full(values)
            values.put(key, _encode(value), ttl=clamp_ttl(ttl))
            self._delete_increments(stored)

    def add(self, key: str, value: bytes | int, ttl: float | None) -> bool:
        """Set `key` only if it does not exist, and return whether it was set."""
        with _Process.lock:
            if self.has(key):
                return False
            self.put(key, value, ttl)
            return True

    def replace(self, key: str, expected: Any, value: bytes | int) -> bool:
        """Set `key` if its value is `expected`, and return whether it was. The expiry is kept."""
        with _Process.lock:
            if self.get(key) != expected:
                return False
            values = self._values
            stored = values.get(key, MISSING)
            values.put(key, _encode(value), ttl=self._ttl(key))
            self._delete_increments(stored)
            return True

    def touch(self, key: str, ttl: float | None) -> bool:
        """Make `key` expire `ttl` seconds from now. Returns False if it does not exist."""
        with _Process.lock:
            stored: Any = self._values.get(key, MISSING)
            if stored is MISSING:
                return False
            if ttl is not None and ttl <= 0:
                return self.delete(key)
            if _is_number(stored):
                _base, token = stored
                for increment_key, amount in self._increments.prefix(token):
                    self._increments.put(increment_key, amount, ttl=clamp_ttl(ttl))
            self._values.put(key, stored, ttl=clamp_ttl(ttl))
            return True

    def begin(self, key: str, by: int, ttl: float | None) -> bool:
        """Create the integer `key` as 0, and increment it by `by`. Returns False if the key exists.

        No increment is lost if several processes create the same key concurrently.
        """
        with _Process.lock:
            if self.has(key):
                return False
            self._evict_if_full(self._values)
            # Derive the token from the key, so that concurrent creators agree on it.
            token = blake2b(key.encode(), digest_size=8, person=b"begun").digest()
            self._values.put(key, [0, token], ttl=clamp_ttl(ttl))
            self._increments.put(token + _Process.name, by, ttl=clamp_ttl(ttl))
            return True

    def increase(self, key: str, by: int) -> int | None:
        """Increment the integer `key` by `by`, preserving its expiry, and return the new value.

        Returns None if `key` does not hold an integer.
        """
        with _Process.lock:
            stored: Any = self._values.get(key)
            if not _is_number(stored):
                return None
            _base, token = stored
            increments = self._increments
            increment_key = token + _Process.name
            increments.put(increment_key, increments.get(increment_key, 0) + by, ttl=self._ttl(key))
            total: int = self.get(key)
            return total

    def delete(self, key: str) -> bool:
        """Delete `key`, and return whether it existed."""
        with _Process.lock:
            stored = self._values.get(key, MISSING)
            if stored is not MISSING:
                self._values.delete(key)
                self._delete_increments(stored)
            return stored is not MISSING

    def clear(self) -> None:
        """Delete all entries that this member has seen."""
        with _Process.lock:
            for name in self.map_names:
                with suppress(KeyError):
                    self._node().drop(name)

    def _evict_if_full(self, values: LWWMap) -> None:
        """Prepare for the insertion of a new key."""
        count = len(values)
        if count >= SCAN_THRESHOLD * self._size:
            runtime = runtime_of(self._node())
            # Holding the lock throughout avoids a switch to the node's thread after each delete.
            with runtime.lock.held() if isinstance(runtime.lock, SharedNodeLock) else nullcontext():
                for key in runtime.lock.read(self._select_victims, runtime, (count,)):
                    stored = values.get(key)
                    # The entry may have expired since it was selected.
                    with suppress(KeyError):
                        values.delete(key)
                    self._delete_increments(stored)

    def _select_victims(self, runtime: HandleRuntime, count: int) -> list[str | bytes]:
        store = runtime.active_peer().store
        orders = _write_orders.setdefault(store, {})
        if self._name not in orders:
            orders[self._name] = WriteOrder(section(b"", self._name, LWWMap))
        order = orders[self._name]
        order.advance(store)
        if count < self._size:
            return []
        # A cache that exceeds its size, for example after a partition, must shrink.
        wanted = max(count - self._size + 1, count // max(1, self._cull))
        return order.take_oldest(store, min(wanted, MAX_EVICTIONS))

    def _delete_increments(self, stored: Any) -> None:
        """Delete the increments of an integer that has been replaced or deleted."""
        if _is_number(stored):
            _base, token = stored
            for increment_key, _ in list(self._increments.prefix(token)):
                del self._increments[increment_key]

    def _ttl(self, key: str) -> float | None:
        """Return the remaining lifetime of `key` in seconds, or None if it does not expire."""
        values = self._values
        expires_at = values.ends_at(key)
        if expires_at is None:
            return None
        return max(MIN_TTL_SECONDS, expires_at - values.clock.time() / NS)


def _encode(value: bytes | int) -> Any:
    """Return the stored form of `value`. An integer gets a new random token."""
    return value if type(value) is bytes else [value, token_bytes(8)]


def _is_number(stored: Any) -> bool:
    return type(stored) is list and [*map(type, stored)] == [int, bytes]
