"""`node.sharded(name)`: a map that all members can use, but whose entries are each stored on only a
few.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import replace
from datetime import timedelta
from hashlib import blake2b
from typing import Any, Generic, TypeVar, overload

import trio

from coterie.crdt.errors import StoreFull
from coterie.crdt.expiry import expiry_time
from coterie.crdt.keys import MAX_KEY_BYTES, decode_key, encode_key
from coterie.crdt.values import DELETED, detached, normalise, unpack
from coterie.gossip.sharding.coordinator import (
    AUTHORITATIVE,
    ShardCoordinator,
    ShardReadResult,
    ShardStoreFull,
)
from coterie.gossip.sharding.placement import SHARDS, shard_of
from coterie.node.coordination.handles import Handle, HandleRuntime
from coterie.node.driver import clock
from coterie.node.durations import NS, check_timeout
from coterie.node.errors import CopiesUnreachable
from coterie.node.node_lock import reads, uninterrupted
from coterie.node.subscriptions import NO_ITEM
from coterie.node.typed_values import V, converter_for

T = TypeVar("T")

SHARD_TIMEOUT_SECONDS = 5.0
"""The default time for the replicas to respond, in seconds."""

SHARD_PAGES = [range(first, first + 32) for first in range(0, SHARDS, 32)]
"""The groups of shards that are read together when a map is listed."""

HASH_BYTES = 8

MAX_ENCODED_KEY_BYTES = MAX_KEY_BYTES - HASH_BYTES - 1
"""Maximum size of an encoded key, which leaves space for the hash of the map's name before it."""

Key = str | bytes
Location = tuple[int, bytes]


class ShardedValues(Generic[V]):
    """Converts the values of a sharded map that has a type. Other values pass unchanged."""

    name: str

    def __init__(self, kind: Any) -> None:
        self._converter = None if kind is None else converter_for(kind)

    def _dump(self, key: Key, value: V) -> Any:
        return value if self._converter is None else self._converter.dump(value, self.name, key)

    def _load(self, key: Key, data: Any) -> V:
        return data if self._converter is None else self._converter.load(data, self.name, key)  # type: ignore[no-any-return]

    def _load_all(self, entries: dict[Key, Any]) -> dict[Key, V]:
        if self._converter is None:
            return entries
        return {key: self._load(key, data) for key, data in entries.items()}


@uninterrupted
class ShardedMap(Handle, ShardedValues[V]):
    """A sharded map. As in `node.map`, keys are strings or bytes, and values can have a type."""

    def __init__(self, runtime: Callable[[], HandleRuntime], name: str, kind: Any = None) -> None:
        Handle.__init__(self, runtime)
        ShardedValues.__init__(self, kind)
        if type(name) is not str:
            raise TypeError(f"the name must be a str, got {type(name).__name__}; try: str(name)")
        # Raise `ValueError` for a name that `node.map` would also reject.
        encode_key(name)
        self.name = name
        self._name_hash = blake2b(name.encode(), digest_size=HASH_BYTES).digest()

    def _locate(self, key: Key) -> Location:
        """Return the shard of `key`, and its full key within that shard."""
        encoded = encode_key(key)
        if len(encoded) > MAX_ENCODED_KEY_BYTES:
            size = len(encoded) - 1
            raise ValueError(f"a key of {size} bytes is longer than {MAX_ENCODED_KEY_BYTES - 1}")
        full = encode_key(self._name_hash + encoded)
        return shard_of(full), full

    async def put(self, key: Key, value: V, ttl: float | timedelta | None = None) -> None:
        """Set an entry, optionally with a lifetime of `ttl` seconds.

        The call returns once `copies` members have the entry, or all live members if there are
        fewer. Members with a `data_dir` have then saved it to disk.

        Raises:
            CopiesUnreachable: Too few members acknowledged the write in time.
            StoreFull: A member that stores the entry has reached its size limit.
        """
        await self.write(key, self._dump(key, value), ttl, SHARD_TIMEOUT_SECONDS)

    async def delete(self, key: Key) -> None:
        """Delete an entry, if it exists."""
        await self.remove(key, SHARD_TIMEOUT_SECONDS)

    @overload
    async def get(self, key: Key) -> V | None: ...
    @overload
    async def get(self, key: Key, default: T) -> V | T: ...
    async def get(self, key: Key, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if it does not exist.

        Raises:
            CopiesUnreachable: No member with a complete replica responded.
        """
        found = self.here(key)
        if found is NO_ITEM:
            found = (await self.fetch([key], SHARD_TIMEOUT_SECONDS)).get(key, DELETED)
        else:
            await trio.lowlevel.checkpoint()
        return default if found is DELETED else self._load(key, found)

    async def get_many(self, keys: Iterable[Key]) -> dict[Key, V]:
        """Return the values of `keys`, omitting the keys that do not exist."""
        return self._load_all(await self.fetch([*keys], SHARD_TIMEOUT_SECONDS))

    async def items(self) -> AsyncIterator[tuple[Key, V]]:
        """Iterate over all entries, in no particular order. Concurrent writes may be included."""
        for page in SHARD_PAGES:
            for _, key, value in await self.listed(page, SHARD_TIMEOUT_SECONDS):
                yield key, self._load(key, value)

    @reads
    def holders(self, key: Key) -> list[str]:
        """Return the members that have a complete replica of `key`, starting with the first to be
        read.
        """
        peer, (shard, _) = self._peer(), self._locate(key)
        peer.shards.placement.refresh()
        names = peer.shards.placement.complete_replica_members(shard)
        return sorted(names, key=lambda name: name != peer.name)

    @reads
    def here(self, key: Key) -> Any:
        """Look up `key` in the local replica. For internal use.

        Returns the value, `DELETED` if the key does not exist, or `NO_ITEM` if a remote read is
        needed.
        """
        found = self._peer().sharded.get_local(*self._locate(key))
        return NO_ITEM if found is None else detached(found)

    # Variants with an explicit timeout, for the threaded nodes and the agent.

    async def write(
        self, key: Key, value: Any, ttl: float | timedelta | None, timeout: float
    ) -> None:
        """Set an entry like `put`, with a timeout in seconds. For internal use."""
        await self._write(key, normalise(value), ttl, timeout)

    async def remove(self, key: Key, timeout: float) -> None:
        """Delete an entry like `delete`, with a timeout in seconds. For internal use."""
        await self._write(key, DELETED, None, timeout)

    async def _write(
        self, key: Key, value: Any, ttl: float | timedelta | None, timeout: float
    ) -> None:
        check_timeout(timeout)
        peer, (shard, full) = self._peer(), self._locate(key)
        if (limits := peer.store.limits) is not None and value is not DELETED:
            # Check only the sizes of the key and the value. The replicas check their own capacity.
            replace(limits, full=str).check({}, [(full, value, 0)])
        end = 0 if ttl is None else expiry_time(ttl, peer.store.clock)
        error = await self._request(
            lambda sharded, now, on_done: sharded.put(
                shard, full, value, end, now + round(timeout * NS), now, on_done
            )
        )
        if isinstance(error, ShardStoreFull):
            raise StoreFull(str(error))
        if error is not None:
            raise CopiesUnreachable(f"{key!r} was not confirmed by enough members", why=str(error))

    async def fetch(
        self, keys: Sequence[Key], timeout: float, ends: dict[Key, float] | None = None
    ) -> dict[Key, Any]:
        """Read `keys` like `get_many`, with a timeout in seconds. For internal use.

        If `ends` is given, it receives the remaining lifetime in seconds of each entry that has a
        TTL.
        """
        check_timeout(timeout)
        locations = {self._locate(key): key for key in keys}
        peer = self._peer()
        found: dict[Location, ShardReadResult] = await self._request(
            lambda sharded, now, on_done: sharded.get(
                [*locations], now + round(timeout * NS), now, on_done
            )
        )
        values = dict[Key, Any]()
        for location, key in locations.items():
            result = found.get(location)
            if result is None or (result.value is None and result.kind < AUTHORITATIVE):
                raise unreachable(repr(key))
            if result.value is not None:
                values[key] = unpack(result.value)
                if ends is not None and result.end:
                    ends[key] = max(0.1, result.end / 10 - peer.store.clock.time() / NS)
        return values

    async def listed(
        self, shards: Sequence[int], timeout: float
    ) -> list[tuple[Location, Key, Any]]:
        """Return the location, key and value of each entry in `shards`, in order.

        For internal use.
        """
        check_timeout(timeout)
        prefix = encode_key(self._name_hash)
        found = await self._request(
            lambda sharded, now, on_done: sharded.entries_in(
                shards, prefix, now + round(timeout * NS), now, on_done
            )
        )
        if len(found) < len(shards):
            raise unreachable(f"a part of {self.name!r}")
        return [
            ((shard, key), decode_key(key[len(prefix) :]), unpack(value))
            for (shard, _), listed in sorted(found.items())
            for key, value in listed.entries
        ]

    async def _request(
        self, send: Callable[[ShardCoordinator, int, Callable[[Any, int], None]], None]
    ) -> Any:
        """Start a request with `send`, and return the result that it passes to its callback."""
        outcome, completed = list[Any](), trio.Event()

        def on_done(result: Any, _: int) -> None:
            outcome.append(result)
            completed.set()

        use = self._peer().use_shards
        self._runtime().apply(use, lambda sharded, now: send(sharded, now, on_done), clock())
        await completed.wait()
        return outcome[0]


def unreachable(what: str) -> CopiesUnreachable:
    """Return the error for a read to which no complete replica responded."""
    return CopiesUnreachable(f"cannot read {what}: no member with a complete replica responded")
