"""Erases sharded entries from the replicas and buffers of this member.

A delete cannot do this: its tombstone holds the key, and it misses incomplete replicas. Instead,
every member removes the writes from all its replicas. Their dots stay in the causal context, so
neither a transfer nor a backup brings them back. Each changed replica also gains a new dot, which
makes the next comparison with a replica that still has the writes start a repair.

An absent member may have writes that no running member has seen. An order to erase them therefore
waits in an internal map, and the member executes and removes it when it returns. The order must not
reveal the erased keys, so it selects the entries by the hash of their map's name, followed by the
hash of a key if only one entry is meant.

`node/erasure/sharded.py` coordinates the members.
"""

from collections.abc import Collection, Iterable
from hashlib import blake2b
from typing import NamedTuple

from coterie.crdt import Store
from coterie.crdt.core.expiry import MAX_TTL_SECONDS
from coterie.crdt.core.keys import encode_key
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.support.internal_maps import InternalMaps
from coterie.gossip.timing import SECOND

from .coordinator import ShardCoordinator
from .names import MAP_PREFIX_BYTES, MapNames, map_prefix
from .rebalancing import Rebalancer
from .requests import ShardRequests

EVERYTHING = b""
"""The selector for all entries of all maps."""

KEY_HASH_BYTES = 16

ORDERS_MAP = "shard erasures"
"""The internal map of the orders. A key is a member name, a zero byte and a unique suffix."""


def selector_for(name: str, key: str | bytes | None = None) -> bytes:
    """Return the selector for the map `name`, or for its entry `key`."""
    prefix = map_prefix(name)
    return prefix if key is None else _key_selector(prefix + encode_key(key))


def _key_selector(full_key: bytes) -> bytes:
    return full_key[:MAP_PREFIX_BYTES] + blake2b(full_key, digest_size=KEY_HASH_BYTES).digest()


class Selection:
    """The entries that any of the given selectors refers to."""

    def __init__(self, selectors: Iterable[bytes]) -> None:
        self._selectors = set(selectors)
        self._prefixes = {selector[:MAP_PREFIX_BYTES] for selector in self._selectors}

    def has(self, key: bytes) -> bool:
        """Return whether the entry with the full key `key` is selected."""
        prefix = key[:MAP_PREFIX_BYTES]
        selectors = self._selectors
        if prefix not in self._prefixes:
            return EVERYTHING in selectors
        return prefix in selectors or _key_selector(key) in selectors


class ErasedWrites(NamedTuple):
    """The result of erasing entries from one replica."""

    keys: int
    """The number of keys that lost writes."""
    latest: int
    """The latest timestamp among the erased writes."""


class ShardEraser:
    """Erases local entries, and writes and executes the orders for absent members."""

    def __init__(
        self,
        shared: PeerContext,
        store: Store,
        maps: InternalMaps,
        rebalancer: Rebalancer,
        coordinator: ShardCoordinator,
        requests: ShardRequests,
        names: MapNames,
    ) -> None:
        self._membership = shared.membership
        self._horizon_seconds = min(shared.timing.horizon / SECOND, MAX_TTL_SECONDS)
        self._store = store
        self._maps = maps
        self._rebalancer = rebalancer
        self._coordinator = coordinator
        self.requests = requests
        self._orders = maps.open(ORDERS_MAP, self._on_order_changed)
        self._orders_written = 0
        self._names = names
        # An order arrives together with the removal of the name, and the order must find the name.
        names.before_removal = self._execute_orders

    def erase(self, shard_id: int, selection: Selection, max_stamp: int) -> ErasedWrites:
        """Erase the selected writes with a timestamp up to `max_stamp` from the local replica."""
        replicas = self._rebalancer.replicas
        if shard_id not in replicas.by_shard:
            return ErasedWrites(0, 0)
        erased = replicas.erase(shard_id, selection.has, max_stamp)
        if erased:
            self._rebalancer.expiry.garbage.pop(shard_id, None)
        if self._names.erasing:
            for prefix in filter(selection.has, self.prefixes_in(shard_id)):
                self._names.on_used(prefix)
        return ErasedWrites(len(erased), max(erased.values(), default=0))

    def discard_buffers(self, selection: Selection, max_stamp: int, now: int) -> None:
        """Discard the keys and values that this member holds outside its replicas."""
        self._coordinator.forget_writes(selection.has, max_stamp, now)
        self.requests.discard_cached_entries()

    def prefixes_in(self, shard_id: int) -> set[bytes]:
        """Return the `map_prefix` of each map with an entry or a tombstone in the local replica."""
        replica = self._rebalancer.replicas.by_shard.get(shard_id)
        keys = () if replica is None else replica.shard.all_keys()
        return {key[:MAP_PREFIX_BYTES] for key in keys}

    # Orders.

    def write_orders(
        self, names: Iterable[str], selectors: Collection[bytes], max_stamp: int
    ) -> None:
        """Make the members `names` erase the selected writes up to the timestamp `max_stamp`."""
        for name in names:
            self._orders_written += 1
            key = f"{name}\0{self._store.replica}{self._orders_written}"
            self._orders.put_essential(key, [max_stamp, *selectors], self._horizon_seconds)

    def _execute_orders(self) -> None:
        for key in list(self._orders):
            self._on_order_changed(key)

    def _on_order_changed(self, key: str | bytes) -> None:
        if not isinstance(key, str) or key.rpartition("\0")[0] != self._membership.me.name:
            return
        match self._orders.get_including_expired(key):
            case [int(max_stamp), *selectors]:
                selection = Selection(item for item in selectors if type(item) is bytes)
                self._names.on_erasure(selection.has)
                # Erase everything in one step, so that no entry is served in the meantime.
                for shard_id in self._rebalancer.replicas.by_shard:
                    self.erase(shard_id, selection, max_stamp)
                if self._maps.is_open:
                    self._store.remove([self._orders.store_key(key)])
