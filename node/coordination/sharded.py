"""`node.sharded(name)`: a map of which a few members hold each entry. All read and write it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import replace
from hashlib import blake2b
from typing import Any, TypeVar

import trio

from coterie.crdt.errors import StoreFull
from coterie.crdt.expiry import end_of
from coterie.crdt.keys import MAX_KEY_BYTES, decode_key, encode_key
from coterie.crdt.values import DELETED, detached, normalise, unpack
from coterie.gossip.sharding.coordinator import ABSENT_OR_FOUND, Found, Refused, Requests
from coterie.gossip.sharding.placement import SHARDS, shard_of
from coterie.node.coordination.handles import Handle, HandleRuntime
from coterie.node.driver import clock
from coterie.node.durations import NS, check_timeout
from coterie.node.errors import CopiesUnreachable
from coterie.node.node_lock import reads, uninterrupted
from coterie.node.subscriptions import YET

T = TypeVar("T")

TIMEOUT = 5.0
"""Seconds in which other members have to answer."""

PAGES = [range(first, first + 32) for first in range(0, SHARDS, 32)]
"""The shards whose entries are read at once."""

HASH_BYTES = 8

ENCODED_MAX = MAX_KEY_BYTES - HASH_BYTES - 1
"""The most bytes of an encoded key: the hash of the map's name comes before it."""

Key = str | bytes
Place = tuple[int, bytes]


@uninterrupted
class ShardedMap(Handle):
    """The entries of one name: plain data under text or bytes, as in `node.map`."""

    def __init__(self, runtime: Callable[[], HandleRuntime], name: str) -> None:
        super().__init__(runtime)
        if type(name) is not str:
            raise TypeError(f"a name is a str, not {type(name).__name__}; try: str(name)")
        encode_key(name)  # `ValueError` for one that `node.map` refuses too
        self.name = name
        self._beginning = blake2b(name.encode(), digest_size=HASH_BYTES).digest()

    def _place(self, key: Key) -> Place:
        """The shard of a key, and what it is called there."""
        encoded = encode_key(key)
        if len(encoded) > ENCODED_MAX:
            size = len(encoded) - 1
            raise ValueError(f"a key of {size} bytes is longer than {ENCODED_MAX - 1} here")
        full = encode_key(self._beginning + encoded)
        return shard_of(full), full

    async def put(self, key: Key, value: Any, ttl: float | None = None) -> None:
        """Set one entry; with `ttl`, for that many seconds. It returns when as many members have it
        as the setting `copies` says, or all, if fewer run; those with a `data_dir` on their disks.
        """
        await self.write(key, value, ttl, TIMEOUT)

    async def delete(self, key: Key) -> None:
        """Delete one entry, also where there is none."""
        await self.remove(key, TIMEOUT)

    async def get(self, key: Key, default: Any = None) -> Any:
        """The value of a key. `CopiesUnreachable` when no member that would know it answers."""
        found = self.here(key)
        if found is YET:
            return (await self.fetch([key], TIMEOUT)).get(key, default)
        await trio.lowlevel.checkpoint()
        return default if found is DELETED else found

    async def get_many(self, keys: Iterable[Key]) -> dict[Key, Any]:
        """The values of those keys that have one."""
        return await self.fetch([*keys], TIMEOUT)

    async def items(self) -> AsyncIterator[tuple[Key, Any]]:
        """Iterate over all entries, in no order. What is written meanwhile may be among them."""
        for page in PAGES:
            for _, key, value in await self.listed(page, TIMEOUT):
                yield key, value

    @reads
    def holders(self, key: Key) -> list[str]:
        """The names of the members with a whole copy of an entry, the first one asked in front."""
        peer, (shard, _) = self._peer(), self._place(key)
        peer.shards.placement.refresh()
        names = peer.shards.placement.whole_at(shard)
        return sorted(names, key=lambda name: name != peer.name)

    @reads
    def here(self, key: Key) -> Any:
        """The value by the copy of this member; `DELETED` where it has none, and `YET` if others
        have to be asked.
        """
        found = self._peer().sharded.here(*self._place(key))
        return YET if found is None else detached(found)

    # With a limit on the seconds in which others have to answer.

    async def write(self, key: Key, value: Any, ttl: float | None, timeout: float) -> None:
        """Set an entry."""
        await self._write(key, normalise(value), ttl, timeout)

    async def remove(self, key: Key, timeout: float) -> None:
        """Delete an entry."""
        await self._write(key, DELETED, None, timeout)

    async def _write(self, key: Key, value: Any, ttl: float | None, timeout: float) -> None:
        check_timeout(timeout)
        peer, (shard, full) = self._peer(), self._place(key)
        if (limits := peer.store.limits) is not None and value is not DELETED:
            replace(limits, full=str).check({}, [(full, value, 0)])  # who holds it may be full
        end = 0 if ttl is None else end_of(ttl, peer.store.clock)
        error = await self._wait(
            lambda sharded, now, done: sharded.put(
                shard, full, value, end, now + round(timeout * NS), now, done
            )
        )
        if isinstance(error, Refused):
            raise StoreFull(str(error))
        if error is not None:
            raise CopiesUnreachable(f"{key!r} was not confirmed by enough members", why=str(error))

    async def fetch(
        self, keys: Sequence[Key], timeout: float, ends: dict[Key, float] | None = None
    ) -> dict[Key, Any]:
        """The values of those keys that have one, and in `ends` the seconds that some have left."""
        check_timeout(timeout)
        places = {self._place(key): key for key in keys}
        peer = self._peer()
        found: dict[Place, Found] = await self._wait(
            lambda sharded, now, done: sharded.get([*places], now + round(timeout * NS), now, done)
        )
        values = dict[Key, Any]()
        for place, key in places.items():
            one = found.get(place)
            if one is None or (one.value is None and one.kind < ABSENT_OR_FOUND):
                raise unreachable(repr(key))
            if one.value is not None:
                values[key] = unpack(one.value)
                if ends is not None and one.end:
                    ends[key] = max(0.1, one.end / 10 - peer.store.clock.time() / NS)
        return values

    async def listed(self, shards: Sequence[int], timeout: float) -> list[tuple[Place, Key, Any]]:
        """The entries in these shards, in their order, each with its place."""
        check_timeout(timeout)
        beginning = encode_key(self._beginning)
        found = await self._wait(
            lambda sharded, now, done: sharded.entries_in(
                shards, beginning, now + round(timeout * NS), now, done
            )
        )
        if len(found) < len(shards):
            raise unreachable(f"a part of {self.name!r}")
        return [
            ((shard, key), decode_key(key[len(beginning) :]), unpack(value))
            for (shard, _), listed in sorted(found.items())
            for key, value in listed.entries
        ]

    async def _wait(
        self, begin: Callable[[Requests, int, Callable[[Any, int], None]], None]
    ) -> Any:
        """What `begin` has done when its last argument is called."""
        outcome, over = list[Any](), trio.Event()

        def done(result: Any, _: int) -> None:
            outcome.append(result)
            over.set()

        use = self._peer().use_shards
        self._runtime().apply(use, lambda sharded, now: begin(sharded, now, done), clock())
        await over.wait()
        return outcome[0]


def unreachable(what: str) -> CopiesUnreachable:
    """The error for what no member that would know it has answered."""
    return CopiesUnreachable(f"no member with a whole copy answers: {what} is out of reach")
