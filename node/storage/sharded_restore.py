"""Merges the snapshots of a backup into the replicas of their shards, a few at a time."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Any

import trio

from coterie.crdt import CausalContext, CrdtError
from coterie.crdt.errors import StoreFull
from coterie.crdt.expiry import EXPIRY_UNIT_NS
from coterie.crdt.fragment import Fragment, Payload
from coterie.crdt.shard import Shard, encoded_value
from coterie.crdt.values import expiry_of, unpack, value_of
from coterie.gossip.sharding.names import MAP_PREFIX_BYTES, map_prefix
from coterie.gossip.sharding.operations import Operation
from coterie.gossip.sharding.placement import union
from coterie.gossip.sharding.snapshot_format import build_snapshot, decode_snapshot
from coterie.gossip.sharding.snapshots import ReplicaState
from coterie.gossip.sharding.transfers import MAX_TRANSFER_BYTES, MAX_TRANSFER_SHARDS
from coterie.gossip.sharding.writes import ShardStoreFull
from coterie.node.configuration.durations import NS
from coterie.node.data.pickle_policy import is_unpickled
from coterie.node.errors import CopiesUnreachable
from coterie.node.storage.shard_calls import RETRY_INTERVAL_SECONDS, ShardCalls

MAX_STALL_SECONDS = 30.0
"""How long a restore waits for replicas while it makes no progress. This is long enough for a
member to be declared failed and replaced.
"""

MAX_COMPLETION_SECONDS = 5.0

MAX_CONCURRENT_UNDELETES = 64

Snapshots = dict[int, Shard]
"""Snapshots by shard number."""


class ShardRestore:
    """Restores the shards of one backup. Call `validate`, `prepare` and `merge`, in this order.

    Args:
        chunks: Returns an iterator over the encoded snapshots.
        names: The names of the sharded maps in the backup.
        is_trusted: Whether to restore the values that would be unpickled.
    """

    def __init__(
        self,
        calls: ShardCalls,
        chunks: Callable[[], Iterator[bytes]],
        names: Iterable[str],
        *,
        is_trusted: bool,
    ) -> None:
        self._calls = calls
        self._chunks = chunks
        names_in_backup = {map_prefix(name): name for name in names}
        self._names = calls.active_peer().shard_names.by_prefix | names_in_backup
        self._is_trusted = is_trusted
        self._shard_ids: set[int] = set()
        self.skipped = 0
        """The number of entries that are skipped because they might be unpickled."""
        self.undeleted = 0

    async def validate(self) -> None:
        """Decode all snapshots. Raises `CrdtError` if one of them is malformed."""
        for chunk in self._chunks():
            shard_id, state = decode_snapshot(chunk)
            if shard_id in self._shard_ids:
                raise CrdtError(f"malformed backup: shard {shard_id} occurs twice")
            self._shard_ids.add(shard_id)
            self.skipped += len(self._untrusted_keys(state))
            await trio.lowlevel.checkpoint()

    def _untrusted_keys(self, state: Fragment) -> list[bytes]:
        return [
            key
            for key, entry in (() if self._is_trusted else state.entries.items())
            if any(self._may_be_unpickled(key, payload) for *_, payload in entry)
        ]

    def _may_be_unpickled(self, key: bytes, payload: Payload) -> bool:
        value = value_of(payload)
        name = self._names.get(key[:MAP_PREFIX_BYTES])
        # An unnamed map may be a cache, because a forged backup can omit the name.
        return type(value) is bytes if name is None else is_unpickled(name, value)

    async def prepare(self) -> None:
        """Wait until this member can locate the replicas.

        Raises:
            CopiesUnreachable: A shard of the backup is waiting for absent members, or no member
                stores shards.
        """
        if not self._shard_ids:
            return
        deadline = trio.current_time() + MAX_STALL_SECONDS
        self._calls.run(self._calls.active_peer().rebalancer.participate)
        while not (
            self._calls.placement().knows_participants and self._calls.active_peer().has_caught_up
        ):
            if trio.current_time() > deadline:
                raise self._unreachable_error()
            await trio.sleep(RETRY_INTERVAL_SECONDS)
        unreachable_mask = self._calls.placement().unreachable()
        if any(unreachable_mask >> shard_id & 1 for shard_id in self._shard_ids):
            raise self._unreachable_error()
        if not self._calls.placement().sites:
            raise CopiesUnreachable(
                "cannot restore the sharded maps",
                why="no running member stores shards",
                remedy="start a member with a shard_weight above 0",
            )

    def _unreachable_error(self) -> CopiesUnreachable:
        placement = self._calls.placement()
        problem = "cannot restore the sharded maps"
        if placement.unreachable() and (awaited := placement.awaited()):
            return CopiesUnreachable(
                problem,
                why=f"some shards are waiting for {', '.join(awaited)}",
                remedy=f"restart these members, or run `coterie force-leave {' '.join(awaited)}`",
            )
        return CopiesUnreachable(
            problem,
            why="too few replicas confirmed the data",
            remedy="run `coterie doctor`, and repeat the restore",
        )

    async def merge(self, *, undelete: bool) -> None:
        """Merge the snapshots, and return when enough replicas have saved each of them.

        Raises:
            CopiesUnreachable: Too few replicas of a shard responded.
            StoreFull: A member has no room for an entry that `undelete` rewrites.
        """
        for snapshots in self._batches():
            await self._replicate(snapshots)
            for shard_id, snapshot in snapshots.items() if undelete else ():
                await self._undelete(shard_id, snapshot)
        await self._wait_for_complete_replicas()

    async def _wait_for_complete_replicas(self) -> None:
        """Wait briefly for new replicas, which serve reads only once they are complete."""
        restored = union(1 << shard_id for shard_id in self._shard_ids)
        with trio.move_on_after(MAX_COMPLETION_SECONDS):
            while restored and restored & self._calls.placement().below_replication_factor():  # noqa: ASYNC110
                await trio.sleep(RETRY_INTERVAL_SECONDS)

    def _batches(self) -> Iterator[Snapshots]:
        batch: Snapshots = {}
        size = 0
        for chunk in self._chunks():
            shard_id, state = decode_snapshot(chunk)
            snapshot = build_snapshot(state, self._untrusted_keys(state))
            if snapshot.seen:
                batch[shard_id] = snapshot
                size += len(chunk)
            if size > MAX_TRANSFER_BYTES or len(batch) == MAX_TRANSFER_SHARDS:
                yield batch
                batch = {}
                size = 0
        yield batch

    async def _replicate(self, snapshots: Snapshots) -> None:
        confirmed: dict[int, dict[str, bool]] = {shard_id: {} for shard_id in snapshots}
        deadline = trio.current_time() + MAX_STALL_SECONDS
        while unfinished := [n for n in snapshots if not self._is_replicated(n, confirmed[n])]:
            by_name: dict[str, Snapshots] = {}
            for shard_id in unfinished:
                for name in self._recipients(shard_id):
                    if not confirmed[shard_id].get(name):
                        by_name.setdefault(name, {})[shard_id] = snapshots[shard_id]
            if await self._deliver(by_name, confirmed):
                deadline = trio.current_time() + MAX_STALL_SECONDS
            elif trio.current_time() > deadline:
                raise self._unreachable_error()
            else:
                await trio.sleep(RETRY_INTERVAL_SECONDS)

    def _recipients(self, shard_id: int) -> list[str]:
        """Return the complete replicas of a shard, and its holders if these are too few."""
        placement = self._calls.placement()
        names = [*filter(placement.is_alive, placement.complete_replica_members(shard_id))]
        # Only a complete replica knows which entries have been deleted, so wait for one.
        if 0 < len(names) < placement.replication_factor:
            holders = filter(placement.is_alive, placement.holders(shard_id))
            names += [holder for holder in holders if holder not in names]
        return names

    def _is_replicated(self, shard_id: int, confirmed: dict[str, bool]) -> bool:
        """Return whether enough members, and all that serve reads, have saved a snapshot.

        `confirmed` maps each member that has saved it to whether its replica is complete.
        """
        placement = self._calls.placement()
        return (
            any(confirmed.values())
            and len(confirmed) >= len(placement.holders(shard_id))
            and confirmed.keys() >= {*self._recipients(shard_id)}
        )

    async def _deliver(
        self, by_name: dict[str, Snapshots], confirmed: dict[int, dict[str, bool]]
    ) -> bool:
        """Send each member the next part of its snapshots. Return whether that made progress."""
        requests = self._calls.active_peer().shard_snapshots
        gather = self._calls.gather
        before = await self._compare(by_name)
        # A replica reports what it has seen only if it lacks a part of the snapshot.
        missing = {
            name: [
                (shard_id, by_name[name][shard_id], state.seen)
                for shard_id, state in states.items()
                if state.seen is not None
            ]
            for name, states in before.items()
        }
        lagging = [name for name in missing if missing[name]]
        for name in lagging:
            for shard_id, snapshot, seen in missing[name]:
                if before[name][shard_id].is_complete:
                    self._register_names(snapshot, seen)
        await gather([partial(requests.push, name, missing[name]) for name in lagging])
        after = before | await self._compare({name: by_name[name] for name in lagging})
        has_progressed = any(
            (now_seen := after[name][shard_id].seen) is not None
            and not seen.covers(now_seen.common(snapshot.seen))
            for name in lagging
            for shard_id, snapshot, seen in missing[name]
        )
        stored = {
            name: shard_ids
            for name, states in after.items()
            if (shard_ids := [shard_id for shard_id, state in states.items() if state.seen is None])
        }
        saved = await gather([partial(requests.flush, name, stored[name][0]) for name in stored])
        for name, is_saved in zip(stored, saved, strict=True):
            for shard_id in stored[name] if is_saved else ():
                is_complete = after[name][shard_id].is_complete
                has_progressed |= confirmed[shard_id].get(name) != is_complete
                confirmed[shard_id][name] = is_complete
        return has_progressed

    def _register_names(self, snapshot: Shard, seen: CausalContext) -> None:
        """Register the maps in which `snapshot` has writes outside `seen`.

        Merging the store is not enough, because a name that has been erased stays erased.
        """
        registered = self._calls.active_peer().shard_names.by_prefix
        for key in () if self._names.keys() <= registered.keys() else snapshot.all_keys():
            if snapshot.last_dot(key) not in seen:
                self._register_name_of(key)

    def _register_name_of(self, key: bytes) -> None:
        names = self._calls.active_peer().shard_names
        prefix = key[:MAP_PREFIX_BYTES]
        if prefix in self._names and prefix not in names.by_prefix:
            self._calls.run(lambda _: names.add(self._names[prefix]))

    async def _compare(self, by_name: dict[str, Snapshots]) -> dict[str, dict[int, ReplicaState]]:
        """Compare each member's replicas with its snapshots. Unresponsive members are omitted."""
        compare = self._calls.active_peer().shard_snapshots.compare
        responses = await self._calls.gather(
            [
                partial(
                    compare,
                    name,
                    {number: snapshot.summary() for number, snapshot in snapshots.items()},
                )
                for name, snapshots in by_name.items()
            ]
        )
        return {name: states for name, states in zip(by_name, responses, strict=True) if states}

    async def _undelete(self, shard_id: int, snapshot: Shard) -> None:
        """Write the entries of `snapshot` again, unless their keys exist."""
        peer = self._calls.active_peer()
        leaves = snapshot.leaves(peer.store.clock.current_time())
        while batch := [*islice(leaves, MAX_CONCURRENT_UNDELETES)]:
            starts = [partial(self._add, shard_id, key, payload) for key, payload in batch]
            for (key, _), outcome in zip(batch, await self._calls.gather(starts), strict=True):
                if isinstance(outcome, ShardStoreFull):
                    raise StoreFull(str(outcome))
                if isinstance(outcome, Exception):
                    raise self._unreachable_error()
                if outcome:
                    self.undeleted += 1
                    self._register_name_of(key)

    def _add(
        self,
        shard_id: int,
        key: bytes,
        payload: Payload,
        on_done: Callable[[Any, int], None],
        now: int,
    ) -> None:
        peer = self._calls.active_peer()
        expires_at = expiry_of(payload) * EXPIRY_UNIT_NS
        ttl = max(1, expires_at - peer.store.clock.current_time()) if expires_at else 0
        value = unpack(encoded_value(payload))
        deadline = now + round(MAX_STALL_SECONDS * NS)
        peer.shard_coordinator.put(
            shard_id, key, value, ttl, deadline, now, on_done, operation=Operation.ADD
        )
