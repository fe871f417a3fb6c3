"""Compares the snapshot of a shard in a backup with the live shard.

In both, a key starts with a prefix that identifies its sharded map, and the key's concurrent writes
are sorted with the winner first.

This module only plans the merge and the rewrite, and changes nothing.

The plan looks at three states of each key. In each state, a reader would see some content, or None:

    State              Writes     Content
    In the shard now   current    before
    In the backup      old        in_backup
    After the merge    merged     after

The merge removes an entry that the backup's cluster had seen and deleted. If that was another
cluster, the restore may need permission (`provenance.py`).
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from coterie.crdt import CausalContext, Store
from coterie.crdt.core.fragment import PAYLOAD, Entry, Fragment, Payload, dots, union
from coterie.crdt.core.keys import decode_key
from coterie.crdt.core.values import DELETED, expiry_of, pack, pack_payload
from coterie.crdt.maintenance.backup_join import BackupJoin
from coterie.crdt.maintenance.rewrite import Content, is_same
from coterie.crdt.types.shard import Shard, is_visible
from coterie.gossip.sharding.names import MAP_PREFIX_BYTES
from coterie.gossip.sharding.operations import Operation

from .options import RestoreOptions
from .provenance import Provenance
from .report import EXPIRED, Tally

UNNAMED_MAP = "(unnamed sharded map)"


class ShardWrite(NamedTuple):
    """A new write that gives an entry its saved payload, or deletes it in a rollback."""

    key: bytes
    payload: Payload
    operation: Operation


class ShardPlan(NamedTuple):
    """What a restore does to a shard."""

    merged: Fragment | None
    """The state to merge into the replicas, or None if the backup has nothing for this shard."""
    writes: list[ShardWrite]

    def size(self) -> int:
        """Return the approximate number of bytes that the plan keeps in memory."""
        leaves = () if self.merged is None else self.merged.entries.items()
        merged = sum(len(key) + len(pack(entry[0][PAYLOAD])) for key, entry in leaves)
        return merged + sum(
            len(write.key) + len(pack_payload(write.payload)) for write in self.writes
        )


class ShardPlanner:
    """Plans the restore of each shard of one backup.

    Args:
        names: The names of the selected maps, by `map_prefix`.
    """

    def __init__(
        self,
        store: Store,
        options: RestoreOptions,
        provenance: Provenance,
        names: Mapping[bytes, str],
    ) -> None:
        self._store = store
        self._options = options
        self._provenance = provenance
        self._names = names

    def plan(
        self, live: Shard, saved: Fragment, skipped: Collection[bytes], tally: Tally
    ) -> ShardPlan:
        """Plan the restore of the snapshot `saved` into `live`, and count its effects in `tally`.

        `skipped` has the keys to leave alone: values that might be unpickled, if the caller is not
        trusted to write them.
        """
        options = self._options
        now = self._store.clock.current_time()
        is_selective = options.only is not None
        # The skipped dots stay out of the context, so that a trusted caller can restore them later.
        gaps = union(*(dots(saved.entries[key]) for key in skipped))
        known = CausalContext(saved.known.beyond(gaps))
        join = BackupJoin(known, lambda: live.seen, _prefix_of, is_selective=is_selective)
        # This starts as the live state, and becomes the merged state key by key.
        entries = {key: live.writes(key) for key in live.all_keys()}
        writes = []
        # A full restore always merges the backup's context. A selective restore leaves a shard
        # alone unless the backup has or changes a selected key.
        is_affected = not is_selective
        for key in {**entries, **saved.entries}:
            if key in skipped or (is_selective and _prefix_of(key) not in self._names):
                continue
            name = self._names.get(_prefix_of(key), UNNAMED_MAP)
            current = entries.pop(key, ())
            old = saved.entries.get(key, ())
            if merged := join.join(key, current, old):
                entries[key] = merged
            if old or merged != current:
                is_affected = True
                tally.found.add(name)
            before = _content_of(current, now)
            after = _content_of(merged, now)
            in_backup = after if old == merged else _content_of(old, now)
            if before and not after and self._provenance.is_protected(current[:1], saved.known):
                tally.protected[name] += 1
            may_rewrite = options.undelete if after is None else options.overwrite
            if may_rewrite:
                if in_backup is not None and not is_same(after, in_backup):
                    # Undeleting must not replace an entry that is created in the meantime.
                    operation = Operation.ADD if after is None else Operation.PUT
                    writes.append(ShardWrite(key, old[0][PAYLOAD], operation))
                    after = in_backup
                elif in_backup is None and old and expiry_of(old[0][PAYLOAD]):
                    tally.add_problem(name, EXPIRED)
            if after is not None and in_backup is None:
                keys = [decode_key(key[MAP_PREFIX_BYTES:])]
                tally.count_extra(name, keys, is_removed=options.rollback)
                if options.rollback:
                    writes.append(ShardWrite(key, DELETED, Operation.PUT))
                    after = None
            tally.count(before, after, in_backup)
        context = join.context(self._store.replica)
        return ShardPlan(Fragment(entries, context) if is_affected and context else None, writes)


def _prefix_of(key: bytes) -> bytes:
    return key[:MAP_PREFIX_BYTES]


def _content_of(entry: Entry, now: int) -> Content:
    return (entry[0][PAYLOAD],) if entry and is_visible(entry[0][PAYLOAD], now) else None
