"""Implements `Node.erase` at the member that the application calls.

`storage/erasure.py` has each member's part, and `storage/sharded_erasure.py` covers sharded maps.
"""

from __future__ import annotations

import trio

from coterie.crdt.erasure import delete_map_key, keys_to_erase, write_barrier
from coterie.crdt.store import DROP_SLICE_LEAVES
from coterie.gossip import Peer
from coterie.gossip.lifecycle.readiness import SEED_WAIT_NS
from coterie.gossip.sharding.names import SHARDING_STATE_PREFIX
from coterie.node.configuration.durations import NS
from coterie.node.runtime import POLL_SECONDS, Runtime
from coterie.node.storage.erasure import ERASURE_TOPIC, Erasure
from coterie.node.storage.sharded_erasure import ErasureTarget, ShardedErasure


async def erase_everywhere(runtime: Runtime, target: ErasureTarget, timeout: float) -> Erasure:
    """Remove `target`, and wait up to `timeout` seconds for all members to confirm."""
    # No member can confirm while a possible seed waits for its cluster.
    await runtime.wait_for_initial_data(SEED_WAIT_NS / NS)
    deadline = trio.current_time() + timeout
    sharded = ShardedErasure(runtime.shard_calls, runtime.messaging, target)
    await _remove_from_store(runtime, target)
    pending = [] if sharded.is_needed() else await _request_confirmations(runtime, target, timeout)
    # The confirmations may have revealed that another member has just begun to use shards.
    if sharded.is_needed():
        # Leave a third of the time for the members to wipe their files.
        await sharded.run((deadline - trio.current_time()) * 2 / 3)
        remaining = max(deadline - trio.current_time(), POLL_SECONDS)
        pending = [*await _request_confirmations(runtime, target, remaining), *sharded.waiting()]
    return Erasure(complete=not pending, waiting=tuple(dict.fromkeys(pending)))


async def _remove_from_store(runtime: Runtime, target: ErasureTarget) -> None:
    peer = runtime.active_peer()
    # A tombstone contains the key, which the erasure of a sharded entry must not spread.
    is_only_sharded = _is_sharded(peer, target.name) and target.name not in peer.names(target.name)
    if not target.is_prefix and not is_only_sharded:
        runtime.apply(delete_map_key, peer.store, target.name, target.key)
    keys = _store_keys(runtime.active_peer(), target)
    for start in range(0, len(keys), DROP_SLICE_LEAVES):
        runtime.apply(runtime.active_peer().store.remove, keys[start : start + DROP_SLICE_LEAVES])
        await trio.lowlevel.checkpoint()


def _is_sharded(peer: Peer, name: str) -> bool:
    return name in peer.shard_names.by_prefix.values()


def _store_keys(peer: Peer, target: ErasureTarget) -> list[bytes]:
    try:
        keys = keys_to_erase(peer.store, target.name, target.key, prefix=target.is_prefix)
    except ValueError:
        # A sharded map can have the same name as a value without keys.
        if target.is_prefix or not _is_sharded(peer, target.name):
            raise
        return []
    # An empty prefix matches internal names too, but shards need their state to be erased.
    return [key for key in keys if not key.startswith(SHARDING_STATE_PREFIX)]


async def _request_confirmations(
    runtime: Runtime, target: ErasureTarget, timeout: float
) -> list[str]:
    """Make all members wipe their logs and files, and return the members that did not confirm."""
    barrier = runtime.apply(write_barrier, runtime.active_peer().store)
    answers = await runtime.query(ERASURE_TOPIC, [*barrier, *target], timeout)
    confirmed = {answer.responder async for answer in answers if answer.payload is True}
    expected = runtime.started_peer().roster.with_data_in_memory()
    unconfirmed = [name for name in expected if name not in confirmed]
    roster = runtime.started_peer().roster
    return [*unconfirmed, *roster.left_with_data(), *roster.awaited()]
