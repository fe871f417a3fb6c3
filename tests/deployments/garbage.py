"""Inspects the memory of simulated members for expired data, which no read would show."""

from trio import current_time

from coterie.crdt import Store
from coterie.crdt.core.expiry import EXPIRY_UNIT_NS
from coterie.crdt.core.fragment import PAYLOAD, Entry, dot_of
from coterie.crdt.core.values import REMOVED, expiry_of
from coterie.gossip.sharding import expiry
from coterie.gossip.timing import SECOND
from tests.deployments.simulated_fleet import SimulatedProcess as Process


def find_entries(process: Process, before: float) -> list[bytes]:
    """Return the replicated keys with a write that expired before the time `before`."""
    bound, entries = _to_wall(process, before), process.runtime.peer.store.entries
    return [key for key, entry in entries.items() if _has_expired(entry, bound)]


def find_sharded_entries(process: Process, before: float) -> list[bytes]:
    """Return the sharded keys with a write that expired before the time `before`."""
    bound, replicas = _to_wall(process, before), process.runtime.peer.components.rebalancer.replicas
    return [
        key
        for shard in (each.shard for each in replicas.by_shard.values())
        for key in shard.all_keys()
        if _has_expired(shard.writes(key), bound)
        # A shard keeps every recent write, in case a delayed copy of the request arrives.
        and shard.latest(key)[0] + expiry.TOMBSTONE_RETENTION_NS < bound
    ]


def find_names(process: Process, names: list[str], killed: list[Process]) -> list[bytes]:
    """Return the keys of the data, the deadlines and the cutoffs of `names`.

    Leave out the tombstones that wait for an update that was lost with a `killed` process (A18).
    """
    store, texts = process.runtime.peer.store, [name.encode() for name in names]
    keys = [key for key in (*store.entries, *store.removals) if any(t in key for t in texts)]
    lost = [each.runtime.peer.store for each in killed if each.runtime.peer]
    return [key for key in keys if not _is_tombstone_after_gap(store, key, lost)]


def _is_tombstone_after_gap(store: Store, key: bytes, lost: list[Store]) -> bool:
    removals = store.removals.get(key, ())
    has_hidden_writes = any(write[PAYLOAD] is not REMOVED for write in removals)
    if has_hidden_writes or (key in store.entries and store.is_visible(key)):
        return False
    for replica, counter in map(dot_of, store.entries.get(key, ()) + removals):
        before_gap = store.context.seen(replica)
        if counter > before_gap and any(each.context.seen(replica) > before_gap for each in lost):
            return True
    return False


def has_met_majority_of_clocks(process: Process) -> bool:
    """Return whether a majority has ever confirmed the time, without making the clock update."""
    clock = process.runtime.peer.components.clock
    has_confirmation = clock._majority_offset is not None or clock._inherited is not None
    return has_confirmation or clock._knows_majority()


def _to_wall(process: Process, time: float) -> float:
    return process.runtime.peer.store.clock.wall() - (current_time() - time) * SECOND


def _has_expired(entry: Entry, bound: float) -> bool:
    return any(0 < expiry_of(write[PAYLOAD]) * EXPIRY_UNIT_NS < bound for write in entry)
