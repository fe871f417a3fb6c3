"""Erases data from the database of an orphan, without running a member on it.

An orphan has no member that could take part in an erasure, so a running process edits its records
directly. The erased writes stay in the orphan's causal context, so they count as removed there.

A write that the running member still has must therefore stay in the orphan too (`survivors`).
Otherwise the orphan's next process would make the cluster remove that write.

A directory's ID is derived from the member key in it, and is "" until the key is saved.
"""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from coterie.crdt import CausalContext, HybridClock, Store
from coterie.crdt.core.clock import MAX_TIMESTAMP
from coterie.crdt.core.fragment import dots
from coterie.crdt.maintenance.erasure import leaf_filter
from coterie.crdt.maintenance.saved_erasure import erase_saved_leaves
from coterie.gossip.expiry.deadlines import is_deadline_or_marker
from coterie.gossip.lifecycle.saved_state import summarize
from coterie.gossip.member import REPLICA_BYTES
from coterie.gossip.persistence import DATA_PREFIX, IDENTITY_KEY, Persistence
from coterie.gossip.sharding.erasure import Selection
from coterie.gossip.sharding.names import NAMES_SECTION, SHARDING_STATE_PREFIX, registered_name
from coterie.gossip.sharding.replicas import ShardReplicas
from coterie.node.concurrency.worker_threads import run_in_thread_or_inline
from coterie.node.erasure.target import ErasureTarget
from coterie.node.local_group.shared_data_dir import RECOVERY_ERRORS, TOP_LEVEL, SharedDataDir
from coterie.node.storage.disk import Disk
from coterie.node.storage.encryption import DiskKey
from coterie.node.storage.snapshot import read_snapshot


class WipedOrphan(NamedTuple):
    """An unused subdirectory from which the data has been erased."""

    directory_id: str
    context: CausalContext
    """The updates that the directory has. The cluster may still lack some of them."""


async def wipe_orphan(
    path: Path, disk_secrets: Sequence[bytes], target: ErasureTarget, live: Store
) -> WipedOrphan:
    """Erase `target` from the directory `path`. The store `live` must have seen the erasure."""
    is_selected = _leaf_filter(target)
    # The selected writes that the running member has kept, such as newer ones, stay here too.
    tables = live.entries, live.removals
    leaves = (table[key] for table in tables for key in filter(is_selected, table))
    survivors = dots(tuple(chain.from_iterable(leaves)))

    def wipe() -> WipedOrphan:
        with closing(Disk(path, disk_secrets)) as disk:
            orphan, changes = _erase_records(disk.recovered, target, survivors)
            disk.commit_and_wipe(changes)
        return orphan

    return await run_in_thread_or_inline(wipe)


def _leaf_filter(target: ErasureTarget) -> Callable[[bytes], bool]:
    """Return a predicate for the store keys of `target`, including the names of sharded maps."""
    is_data = leaf_filter(target.name, target.key, prefix=target.is_prefix)

    def is_selected(key: bytes) -> bool:
        # A value's expiry records and its registered name go only if the whole value is erased.
        if is_deadline_or_marker(key, target.name, is_prefix=target.is_prefix):
            return target.key is None
        if not key.startswith(SHARDING_STATE_PREFIX):
            return is_data(key)
        name = registered_name(key)
        return name is not None and target.key is None and name in target.names([name])

    return is_selected


def _erase_records(
    records: Mapping[bytes, bytes], target: ErasureTarget, survivors: CausalContext
) -> tuple[WipedOrphan, dict[bytes, bytes | None]]:
    """Describe the directory that has `records`, and return the changes that erase `target`."""
    persistence = Persistence(records)
    # An erasure adds a dot to each shard that it changes, so the replica ID must be unique.
    store = Store(secrets.token_hex(REPLICA_BYTES), HybridClock())
    persistence.load_into(store)
    if target.may_be_sharded:
        replicas = ShardReplicas(store.replica, store.clock, persistence.save_shard)
        replicas.load(persistence.take_shards())
        names = filter(None, map(registered_name, store.keys(NAMES_SECTION)))
        selection = Selection(target.selectors(names))
        for shard_id in replicas.by_shard:
            replicas.erase(shard_id, selection.has, MAX_TIMESTAMP)
    changes = erase_saved_leaves(store, records, DATA_PREFIX, _leaf_filter(target), survivors)
    orphan = WipedOrphan(persistence.former_directory_id(), store.context)
    return orphan, changes | dict(persistence.pending)


async def has_unknown_directory(shared_dir: SharedDataDir, known_ids: Iterable[str]) -> bool:
    """Return whether a process that has not joined yet may hold a copy of the data.

    An erasure must wait for that process. `known_ids` has the IDs of the directories that belong
    to members or were wiped.
    """
    paths = [shared_dir.path(number) for number in shared_dir.claim_scan() if number != TOP_LEVEL]

    def read_ids() -> Counter[str]:
        disk_keys = [*map(DiskKey, shared_dir.secrets)]
        # Count the IDs, because several may be empty: a new directory receives a copy of the data
        # before its member saves the identity from which the ID is derived.
        ids: Counter[str] = Counter()
        for path in paths:
            with suppress(*RECOVERY_ERRORS):
                ids[summarize(read_snapshot(path, disk_keys, [IDENTITY_KEY])).directory_id] += 1
        return ids

    return bool(paths and await run_in_thread_or_inline(read_ids) - Counter(known_ids))
