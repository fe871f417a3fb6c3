"""Describes the data that an erasure removes, and selects its keys in the store of a member.

The store hides the writes of an expired name from readers before it removes them, so an erasure
must also search the hidden keys. The entries of sharded maps are not in a member's store.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from coterie.crdt.maintenance.erasure import keys_to_erase, leaf_filter
from coterie.gossip import Peer
from coterie.gossip.expiry.deadlines import cutoffs_key, deadline_key
from coterie.gossip.sharding.erasure import EVERYTHING, selector_for
from coterie.gossip.sharding.names import SHARDING_STATE_PREFIX


class ErasureTarget(NamedTuple):
    """The arguments of `Node.erase` that select the data."""

    name: str
    key: Any
    is_prefix: bool

    @property
    def may_be_sharded(self) -> bool:
        """Whether a sharded map can have the key."""
        return self.key is None or isinstance(self.key, str | bytes)

    def names(self, known: Iterable[str]) -> list[str]:
        """Return the names of the selected maps. A prefix selects among the names `known`."""
        if self.is_prefix:
            return sorted(name for name in known if name.startswith(self.name))
        return [self.name]

    def selectors(self, known: Iterable[str]) -> list[bytes]:
        """Return the hashes by which shards find the selected entries of the maps in `names`."""
        if self.is_prefix and not self.name:
            return [EVERYTHING]
        return [selector_for(name, self.key) for name in self.names(known)]


def is_sharded(peer: Peer, name: str) -> bool:
    """Return whether `name` is the name of a sharded map."""
    return name in peer.shard_names.by_prefix.values()


def store_keys(peer: Peer, target: ErasureTarget) -> list[bytes]:
    """Return the keys of the leaves that the erasure of `target` removes."""
    try:
        keys = keys_to_erase(peer.store, target.name, target.key, prefix=target.is_prefix)
    except ValueError:
        # A sharded map can have the same name as a value without keys.
        # Such a value, for example a counter, rejects `target.key`, but the sharded map accepts it.
        if target.is_prefix or not is_sharded(peer, target.name):
            raise
        return []
    is_selected = leaf_filter(target.name, target.key, prefix=target.is_prefix)
    keys += filter(is_selected, peer.store.hidden.all_keys())
    if target.key is None:
        # A deadline contains its name, and would also apply to later writes.
        for record in (deadline_key(target.name), cutoffs_key(target.name)):
            keys += peer.store.keys(record) if target.is_prefix else [record]
    # An empty prefix matches internal names too. Keep the state of sharding, because the erasure of
    # the sharded maps relies on it.
    return [key for key in keys if not key.startswith(SHARDING_STATE_PREFIX)]


def recovered_keys(peer: Peer, target: ErasureTarget) -> list[bytes]:
    """Return the keys of `target` that still have a write of a process that has stopped.

    Such a write arrives after the removal if its data directory returns during the erasure. The
    writes of running processes stay, so that an erasure ends while the application keeps writing.
    """
    try:
        keys = store_keys(peer, target)
    except ValueError:
        # The name has been reused for a type without keys.
        return []
    running = peer.roster.running_replicas()
    return [
        key
        for key in keys
        if any(replica not in running for _, replica, _, _ in peer.store.live_writes(key))
    ]
