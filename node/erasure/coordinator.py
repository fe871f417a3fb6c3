"""Implements `Node.erase` at the member that the application calls.

`participant.py` has each member's part, and `sharded.py` covers sharded maps.

The member first catches up with all others, because it can remove only the writes that it has seen.
An erasure then usually takes one round of confirmations. It takes further rounds if members start
or stop in the meantime, if a data directory returns with unsent writes, or if members had to keep
tombstones that no absent member needs any longer.
"""

from __future__ import annotations

import trio

from coterie.crdt import CausalContext
from coterie.crdt.maintenance.erasure import delete_map_key, write_barrier
from coterie.crdt.store.store import DROP_SLICE_LEAVES
from coterie.gossip import Peer
from coterie.gossip.lifecycle.seed_wait import SEED_WAIT_NS
from coterie.gossip.roster import Process
from coterie.node.configuration.durations import NS
from coterie.node.context import POLL_SECONDS, NodeContext
from coterie.node.erasure.keys import is_sharded, recovered_keys, store_keys
from coterie.node.erasure.protocol import (
    DIRECT_ERASURE_TOPIC,
    ERASURE_TOPIC,
    MAX_REPORTED_DIRECTORIES,
    Confirmation,
    Erasure,
    ErasureRequest,
)
from coterie.node.erasure.sharded import ErasureTarget, ShardedErasure, collect_responses
from coterie.node.observers import require_service
from coterie.node.startup.data_wait import wait_for_initial_data

FIRST_RETRY_DELAY_SECONDS = 0.1
"""The delay before the second round. It doubles, because every round rewrites all databases."""

CONTEXT_REQUEST_INTERVAL_SECONDS = 0.5

Confirmations = dict[Process, Confirmation]


async def erase_everywhere(node: NodeContext, target: ErasureTarget, timeout: float) -> Erasure:
    """Remove `target`, and wait up to `timeout` seconds for all members to confirm."""
    # No member can confirm while a possible seed waits for its cluster.
    await wait_for_initial_data(node, SEED_WAIT_NS / NS)
    require_service(node.active_peer(), "erase data")
    deadline = trio.current_time() + timeout
    sharded = ShardedErasure(node.shard_calls, node.messaging, target)
    roster = node.active_peer().roster
    confirmations: Confirmations = {}
    delay = FIRST_RETRY_DELAY_SECONDS
    caught_up: set[Process] = set()
    collected: set[str] = set()
    while True:
        if not caught_up.issuperset(roster.processes().values()):
            with trio.move_on_at((trio.current_time() + deadline) / 2):
                await _catch_up(node, caught_up)
            if await _remove_from_store(node, target):
                confirmations.clear()
        processes = roster.processes()
        if sharded.is_needed():
            for process, confirmation in confirmations.items():
                if sharded.has_kept_names:
                    # The names are still in every directory that was wiped.
                    confirmations[process] = Confirmation(has_tombstones=True)
                elif process in processes.values():
                    # The passes may find more entries, so the confirmation is not final.
                    confirmations[process] = confirmation._replace(has_tombstones=True)
            # Leave a third of the time for the members to wipe their files.
            await sharded.run((deadline - trio.current_time()) * 2 / 3)
        confirmations |= await _request_confirmations(node, target, deadline)
        if recovered := recovered_keys(node.active_peer(), target):
            await _remove_keys(node, recovered)
            confirmations.clear()

        missing = _missing_members(node, confirmations, sharded)
        ahead = {name for name, process in roster.processes().items() if process not in caught_up}
        collected.update(
            each.name for each, sent in confirmations.items() if not sent.has_tombstones
        )
        waiting = (
            missing or ahead or _blocking_collection(node.active_peer(), confirmations, collected)
        )
        # The confirmations may have revealed that another member has just begun to use shards.
        has_new_work = bool(recovered) or roster.processes() != processes or sharded.is_needed()
        may_progress = has_new_work or not missing
        if not waiting or not may_progress or trio.current_time() + delay >= deadline:
            return Erasure(complete=not waiting, waiting=tuple(sorted(waiting)))
        await trio.sleep(delay)
        delay *= 2


async def _catch_up(node: NodeContext, caught_up: set[Process]) -> None:
    """Wait for the writes that the running processes have now, and add them to `caught_up`."""
    peer = node.active_peer()
    # A causal context that contains this new update cannot be older than this call.
    replica, counter = node.apply(write_barrier, peer.store)
    barrier = CausalContext([(replica, counter, counter)])
    request_at = trio.current_time()
    while True:
        processes = node.active_peer().roster.processes().values()
        caught_up.update(
            each for each in processes if peer.stability.has_report_after(each.name, barrier)
        )
        ahead = [each.name for each in processes if each not in caught_up]
        if not ahead:
            return
        if trio.current_time() >= request_at:
            request_at = trio.current_time() + CONTEXT_REQUEST_INTERVAL_SECONDS
            node.apply(peer.request_contexts, node.now(), ahead)
        await node.driver.wait_for_datagrams(POLL_SECONDS)


async def _remove_from_store(node: NodeContext, target: ErasureTarget) -> bool:
    """Remove the local leaves of `target`, and return whether there were any."""
    peer = node.active_peer()
    had_leaves = any(map(peer.store.live_writes, store_keys(peer, target)))
    # A tombstone contains the key, which the erasure of a sharded entry must not spread.
    is_only_sharded = is_sharded(peer, target.name) and target.name not in peer.names(target.name)
    if not target.is_prefix and not is_only_sharded:
        node.apply(delete_map_key, peer.store, target.name, target.key)
    await _remove_keys(node, store_keys(node.active_peer(), target))
    return had_leaves


async def _remove_keys(node: NodeContext, keys: list[bytes]) -> None:
    for start in range(0, len(keys), DROP_SLICE_LEAVES):
        node.apply(node.active_peer().store.remove, keys[start : start + DROP_SLICE_LEAVES])
        await trio.lowlevel.checkpoint()


async def _request_confirmations(
    node: NodeContext, target: ErasureTarget, deadline: float
) -> Confirmations:
    """Make all members wipe their logs and files, and return their confirmations."""
    peer = node.active_peer()
    replica, counter = node.apply(write_barrier, peer.store)
    request = ErasureRequest(replica, counter, *target)
    confirmations: Confirmations = {}

    async def ask(topic: str, names: list[str] | None) -> None:
        timeout = max(deadline - trio.current_time(), POLL_SECONDS)
        answers = await node.subscribers.query(topic, list(request), timeout, where=names)
        for process, payload in (await collect_responses(peer, answers, names)).items():
            if (confirmation := Confirmation.from_payload(payload)) is not None:
                confirmations[process] = confirmation

    await ask(ERASURE_TOPIC, None)
    for process, confirmation in [*confirmations.items()]:
        if len(confirmation.directories) == MAX_REPORTED_DIRECTORIES:
            await ask(DIRECT_ERASURE_TOPIC, [process.name])
    return confirmations


def _missing_members(
    node: NodeContext, confirmations: Confirmations, sharded: ShardedErasure
) -> set[str]:
    """Return the names of the running and absent members that may still have the values."""
    peer = node.active_peer()
    roster = peer.roster
    running, directories = roster.processes(), roster.absent_directories()
    wiped: set[str] = set()
    for process, confirmation in confirmations.items():
        wiped.update(confirmation.directories)
        if not confirmation.has_tombstones:
            # The member may have stopped since it confirmed.
            wiped.add(process.directory_id)
    uncleared = {*sharded.waiting()}
    names = {*roster.with_data_in_memory(), *peer.stability.awaited(node.now()), *uncleared}
    names -= running.keys()
    # For an absent member with a directory, only the state of that directory matters.
    names -= {directory.name for directory in directories}
    names.update(directory.name for directory in directories if directory.id not in wiped)
    names.update(name for name, process in running.items() if process not in confirmations)
    names.update(sharded.unnamed, sharded.stopped_uncleared())
    # A member cannot finish a pass while its requests to a missing member are in flight. It has
    # executed an order before it confirmed, so it is named only if no other member is to blame.
    return names or uncleared.intersection(running)


def _blocking_collection(peer: Peer, confirmations: Confirmations, collected: set[str]) -> set[str]:
    """Return the members for which tombstones remain, or else the members that have tombstones.

    The members in `collected` had none in some round. The last round may just have been too short
    for them, so they are named only if no other member is to blame.
    """
    running = {name: confirmations[process] for name, process in peer.roster.processes().items()}
    awaited = {name for confirmation in running.values() for name in confirmation.awaited}
    holders = {name for name in running if running[name].has_tombstones}
    return awaited or holders - collected or holders
