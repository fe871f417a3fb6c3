"""Plan steps that back up, restore and erase sharded maps.

Each function sends the requests of the corresponding `Node` method once, without its retries. The
checkers verify that members apply erasures, that the replicas still converge, and that no other
entry is lost or revived.
"""

from collections.abc import Callable
from functools import partial

from coterie.crdt import CausalContext
from coterie.crdt.core.keys import encode_key
from coterie.gossip.sharding.erasure import Selection, selector_for
from coterie.gossip.sharding.names import map_prefix
from coterie.gossip.sharding.shard_numbers import shard_of
from coterie.gossip.sharding.snapshot_format import empty_snapshot
from coterie.gossip.sharding.snapshots import UNSEEN_SUMMARY, ReplicaState
from coterie.sim.invariants.sharded_erasure import Erasure
from coterie.sim.invariants.sharding.writes import shard_key_of
from coterie.sim.node_handle import Handle
from coterie.sim.sharded_client import NO_TTL, SHARD_REQUEST_TIMEOUT_NS

ERASABLE_MAP = "drafts"
"""The sharded map that plans erase. Only `ErasureChecker` looks at its entries."""

ReplicaStates = dict[int, ReplicaState] | None
"""A member's response to a comparison, by shard, or None if the request failed."""


def put_erasable(node: Handle, key: str) -> bool:
    """Write the entry `key` of `ERASABLE_MAP`."""
    peer = node._unpaused_peer()
    full_key = map_prefix(ERASABLE_MAP) + encode_key(key)

    def put(now: int) -> None:
        peer.components.shard_names.add(ERASABLE_MAP)
        node._driver.checkers.sharding.reads.on_key_written(
            node._host, (shard_of(full_key), full_key)
        )
        deadline = now + SHARD_REQUEST_TIMEOUT_NS
        peer.components.shard_coordinator.put(
            shard_of(full_key), full_key, node.name, NO_TTL, deadline, now, lambda *_: None
        )

    _with_shards(node, f"put {key} of {ERASABLE_MAP}", put)
    return True


def erase(node: Handle, key: str | None) -> bool:
    """Erase `ERASABLE_MAP` or one entry at all members. Return False if the map is unknown."""
    peer = node._unpaused_peer()
    if not peer.components.shard_names.matching(ERASABLE_MAP):
        return False
    eraser = peer.components.shard_eraser
    selectors = [selector_for(ERASABLE_MAP, key)]
    selection = Selection(selectors)
    until = peer.store.clock.current_time()

    def erase_entries(now: int) -> None:
        for shard_id in list(peer.components.rebalancer.replicas.by_shard):
            eraser.erase(shard_id, selection, until)
        eraser.discard_buffers(selection, until, now)
        # Each other member applies the erasure when it receives the replicated record of it.
        others = [member.name for member in peer.members() if member.name != peer.name]
        replica = peer.store.replica
        first = peer.store.context.last(replica) + 1
        eraser.write_orders(others, selectors, until)
        updates = replica, first, peer.store.context.last(replica)
        prefix = map_prefix(ERASABLE_MAP)
        full_key = None if key is None else prefix + encode_key(key)
        erasure = Erasure(node._driver.queue.now, updates, prefix, full_key, until)
        node._driver.checkers.erasures.on_erased(erasure, others)
        if key is None:
            peer.components.shard_names.remove(ERASABLE_MAP)

    _with_shards(node, f"erase {key or 'all'} of {ERASABLE_MAP}", erase_entries)
    return True


def back_up(node: Handle, key: str) -> bool:
    """Take a snapshot of the shard of `key`. Return False if the shard has no complete replica.

    The node asks a replica which updates it has, and fetches until the snapshot covers them.
    """
    requests = node._unpaused_peer().components.shard_snapshots
    shard_id, _ = shard_key_of(key)
    snapshot = empty_snapshot()
    sources = _complete_replicas(node, shard_id)
    if not sources:
        return False

    def on_compared(states: ReplicaStates) -> None:
        if states and states[shard_id].is_complete:
            fetch(states[shard_id].seen or CausalContext(), [shard_id])

    def fetch(required: CausalContext, advanced: list[int] | None) -> None:
        if snapshot.seen.covers(required):
            node._driver.operator.shard_snapshots[shard_id] = snapshot
        elif advanced:
            requests.fetch(sources[0], {shard_id: snapshot}, partial(fetch, required), node._clock)

    compare = partial(requests.compare, sources[0], {shard_id: UNSEEN_SUMMARY}, on_compared)
    _with_shards(node, f"back up shard {shard_id}", compare)
    return True


def restore(node: Handle, key: str) -> bool:
    """Merge the latest snapshot of the shard of `key`. Return False if there is no snapshot.

    The node asks each complete replica which updates it has, sends the missing ones, and asks the
    replica to flush them.
    """
    requests = node._unpaused_peer().components.shard_snapshots
    shard_id, _ = shard_key_of(key)
    snapshot = node._driver.operator.shard_snapshots.get(shard_id)
    if snapshot is None:
        return False

    def on_compared(name: str, states: ReplicaStates) -> None:
        if states and (seen := states[shard_id].seen) is not None:
            requests.push(name, [(shard_id, snapshot, seen)], partial(on_pushed, name), node._clock)

    def on_pushed(name: str, _: bool | None) -> None:
        requests.flush(name, shard_id, lambda _: None, node._clock)

    def compare(now: int) -> None:
        for name in _complete_replicas(node, shard_id):
            requests.compare(name, {shard_id: snapshot.summary()}, partial(on_compared, name), now)

    _with_shards(node, f"restore shard {shard_id}", compare)
    return True


def _complete_replicas(node: Handle, shard_id: int) -> list[str]:
    placement = node._unpaused_peer().components.placement
    placement.refresh()
    return list(placement.complete_replica_members(shard_id))


def _with_shards(node: Handle, description: str, action: Callable[[int], None]) -> None:
    peer = node._unpaused_peer()
    node._record_action(description)
    peer.use_shards(lambda _, now: action(now), node._clock)
    node._perform_effects(peer)
