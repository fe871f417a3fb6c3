"""Plan steps for data maintenance: erasure, backup, restore, expiry and cache invalidation.

Each function mirrors the corresponding `Node` method, without the file I/O and the waiting.

Erasure has two steps. `erase` removes the data, and writes a marker update. Once all members have
that update, `purge` removes the tombstones too.

The module also has the operator commands and faults that are not part of the public `Handle`.
"""

from itertools import chain

from coterie.crdt import LWWMap
from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.paths import section
from coterie.crdt.maintenance.backup import Backup, ranges
from coterie.crdt.maintenance.damage import lose_leaf
from coterie.crdt.maintenance.erasure import (
    delete_map_key,
    keys_to_erase,
    remove_invisible_leaves,
    select_keys,
    write_barrier,
)
from coterie.gossip.coordination.services import provider_of
from coterie.gossip.restore.manifest import encode_manifest
from coterie.gossip.restore.options import RestoreOptions
from coterie.gossip.restore.provenance import known_members
from coterie.gossip.restore.replicated import StoreRestore
from coterie.gossip.restore.report import Tally
from coterie.sim.environment import byzantine
from coterie.sim.environment.event_queue import SECOND, nanoseconds
from coterie.sim.environment.random_streams import stream
from coterie.sim.environment.trace import Kind
from coterie.sim.invariants.catalog import Exemption
from coterie.sim.node_handle import Handle
from coterie.sim.operator_state import LatestErasure

DEMAND_NS = SECOND // 2
"""How long a refused decrement keeps asking for rights."""


def erase(node: Handle, name: str, key: str | None) -> bool:
    """Erase a value or one of its keys. Return False if there is nothing to erase."""
    store = node._unpaused_peer().store
    is_deleted = delete_map_key(store, name, key)
    keys = keys_to_erase(store, select_keys(name, key, prefix=False))
    if not store.remove(keys) and not is_deleted:
        return False
    replica, counter = write_barrier(store)
    node._driver.operator.erasures[name] = LatestErasure((replica, counter), key)
    return True


def purge(node: Handle, name: str) -> bool:
    """Remove the invisible leaves of the latest erasure of `name`, if that erasure is stable."""
    store = node._unpaused_peer().store
    erasure = node._driver.operator.erasures.get(name)
    if erasure is None or erasure.barrier_dot not in store.stable:
        return False
    node._driver.checkers.exemptions.has_erased = True
    checker = node._driver.checkers.data.lanes
    checker.is_purging = True
    try:
        remove_invisible_leaves(store, select_keys(name, erasure.key, prefix=False))
    finally:
        checker.is_purging = False
    return True


def declare_disk_gone(node: Handle, other: str) -> bool:
    """Declare the earlier disks of `other` destroyed. Return False unless it runs on a new disk."""
    peer = node._unpaused_peer()
    driver = node._driver
    name = driver.member_of(other)
    successor = driver.hosts_by_name[other].peer
    listed = peer.member(name)
    if successor is None or listed is None or (listed.state, listed.id) != ("alive", successor.id):
        return False
    is_declared = peer.force_leave(name, node._clock, disk_gone=True)
    if is_declared:
        driver.checkers.on_forced_leave(name)
        node._record_action(f"declares the earlier disks of {name} gone")
    node._perform_effects(peer)
    return is_declared


def verify(node: Handle, other: str) -> bool:
    """Start a range sync with `other`. Return False if the node cannot start one now."""
    peer = node._unpaused_peer()
    has_started = node.name != other and peer.start_range_sync(
        node._driver.member_of(other), node._clock
    )
    node._perform_effects(peer)
    return has_started


def join(node: Handle, other: str) -> bool:
    """Send join requests to the address of `other`. Return False if that is the node itself."""
    peer = node._unpaused_peer()
    addresses = [node._driver.hosts_by_name[other].address]
    if node.name == other:
        return False
    # Simulate a changed DNS record for the join addresses.
    peer.join(addresses, node._clock, removed=addresses)
    peer.retry_join(peer.unresponsive_addresses(addresses), node._clock)
    node._perform_effects(peer)
    return True


def notice_exit(node: Handle, other: str) -> bool:
    """Notify `node` that the process of `other` has exited. Return False if it has not exited."""
    peer = node._unpaused_peer()
    checkers = node._driver.checkers
    process = checkers.exemptions.by_host.get(node._driver.hosts_by_name[other].index)
    if process is None or process.exited_at is None:
        return False
    node._record_fault(Kind.SAY, f"learns that {other} has exited")
    checkers.suspicions.on_exit_reported(node._host, process.peer.components.membership.me)
    peer.report_process_exit(process.peer.store.replica, node._clock)
    node._perform_effects(peer)
    return True


def lose_services(node: Handle) -> bool:
    """Remove the service records of the other running members. Return False if there are none."""
    peer = node._unpaused_peer()
    services = peer.components.services
    others = peer.components.membership.others()
    keys = [
        key for other in others for key in services._records_by_provider.get(provider_of(other), ())
    ]
    node._record_fault(Kind.SAY, f"removes {len(keys)} service records")
    peer.store.remove([services._map.store_key(key) for key in keys])
    return bool(keys)


def garble(node: Handle, frames: int) -> bool:
    """Make the node send a malformed variant before each of its next `frames` frames."""
    peer = node._unpaused_peer()
    driver = node._driver
    node._record_fault(Kind.SAY, f"garbles {frames} messages")
    driver.network.is_intact = False
    byzantine.garble(peer, stream(driver.seed, node.name, "garble", driver.queue.now), frames)
    return True


def back_up(node: Handle) -> list[bytes]:
    """Return the chunks of a backup of `node`."""
    backup = Backup(node._unpaused_peer().store)
    while backup.advance():
        pass
    chunks = list(backup.chunks())
    return [*chunks, encode_manifest(node._unpaused_peer(), backup.entry_count, backup.taken_at)]


def _previewed(node: Handle, chunks: list[bytes], options: RestoreOptions) -> StoreRestore:
    """Read a backup and compare it with the store, without changing the store."""
    peer = node._unpaused_peer()
    restoration = StoreRestore(peer.store, lambda: chunks, options, lambda *_: False)
    for _ in chain(restoration.scan(), restoration.preview(known_members(peer), Tally())):
        pass
    return restoration


def restore(node: Handle, chunks: list[bytes]) -> bool:
    """Merge a backup. Return False if a real node would have to wait."""
    peer = node._unpaused_peer()
    checkers = node._driver.checkers
    restoration = _previewed(node, chunks, RestoreOptions())
    merge = peer.begin_restore()
    merged_ranges = restoration.merged_ranges()
    # A backup of another cluster requires a member that has caught up with its own cluster.
    if not (restoration.provenance.is_own or peer.has_caught_up) or not merge.begin():
        return False
    if not peer.store.context.covers(restoration.saved_context):
        # The merge marks all updates of the backup as seen, but skips some keys of another cluster.
        # The checker must not report those keys as lost.
        saved_keys = [key for _, fragment in ranges(chunks) for key in fragment.entries]
        for key in (*saved_keys, *peer.store.entries):
            if not restoration.is_selected(key):
                checkers.data.damaged_keys[key] = Exemption.FOREIGN_CLUSTER_STATE
        if not restoration.provenance.is_own:
            checkers.exemptions.on_foreign_restore(node._host, set(saved_keys))
    node._record_action("restores a backup")
    checkers.exemptions.on_copy_restored(restoration.saved_context, None, node._driver.queue.now)
    while merge.merge_next_range(merged_ranges):
        restoration.on_range_merged()
    merge.end(node._clock)
    peer.wake(node._clock)
    node._perform_effects(peer)
    return True


def undelete(node: Handle, chunks: list[bytes]) -> bool:
    """Rewrite the entries of a backup that the node has deleted. Return whether there were any."""
    restoration = _previewed(node, chunks, RestoreOptions(undelete=True))
    # A real node would have merged the backup first.
    if not node._unpaused_peer().store.context.covers(restoration.saved_context):
        return False
    for _ in restoration.rewrite():
        pass
    return restoration.undeleted > 0


def expire(node: Handle, name: str, seconds: float | None) -> bool:
    """Set or cancel the expiry of a name. Return False if the name does not exist."""
    peer = node._unpaused_peer()
    try:
        peer.expire(name, None if seconds is None else nanoseconds(seconds, "seconds"), node._clock)
    except KeyError:
        return False
    node._perform_effects(peer)
    return True


def invalidate(node: Handle, key: str | None) -> bool:
    """Invalidate one key of a cache at all members, or the whole cache."""
    invalidations = node._unpaused_peer().invalidations("pages", lambda _: None)
    if key is None:
        invalidations.clear()
        return bool(invalidations.seen_for_all_keys())
    invalidations.invalidate(key.encode())
    return bool(invalidations.seen(key.encode()))


def damage(node: Handle, name: str, key: str) -> bool:
    """Silently lose a map entry from memory. Return False if the entry does not exist."""
    store = node._unpaused_peer().store
    full_key = section(b"", name, LWWMap) + encode_key(key)
    if not store.is_visible(full_key):
        return False
    node._record_action(f"loses {key} of {name} from its memory")
    node._driver.checkers.on_entry_damaged(full_key, name, key)
    lose_leaf(store, full_key)
    return True


def request_rights(node: Handle, name: str, amount: int) -> None:
    """Ask the other members for the rights that a decrement of `name` by `amount` lacks."""
    peer = node._peer()
    queue = node._driver.queue

    def end_demand() -> None:
        if node._host.peer is not peer:
            return
        if node._host.paused:
            queue.put(queue.now + DEMAND_NS, end_demand)
        else:
            peer.end_demand(name, amount, node._clock)
            node._perform_effects(peer)

    peer.demand_rights(name, amount, node._clock)
    node._perform_effects(peer)
    queue.put(queue.now + DEMAND_NS, end_demand)
