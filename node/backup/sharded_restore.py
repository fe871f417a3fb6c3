"""Merges the snapshots of a backup into the replicas of their shards, a few at a time.

For each shard, `ShardPlanner` compares the saved snapshot with the live data. It returns the state
to merge, and the entries that `undelete` or `overwrite` must write again. The state is sent to the
shard's replicas until enough of them have saved it, and the writes follow.

A key in a shard starts with the hash of its map's name. The names themselves are registered in the
replicated store (`shard_names`). Release 0.3.0 registered no names, so a backup can contain unnamed
maps.
"""

from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import aclosing, suppress
from functools import partial
from itertools import batched
from typing import Any, BinaryIO

import trio

from coterie.crdt import CausalContext, CrdtError
from coterie.crdt.core.errors import StoreFull
from coterie.crdt.core.fragment import Fragment, Payload
from coterie.crdt.core.values import expiry_of, value_of
from coterie.crdt.types.shard import Shard
from coterie.gossip.restore.options import RestoreOptions
from coterie.gossip.restore.provenance import Provenance
from coterie.gossip.restore.report import Tally
from coterie.gossip.restore.sharded import ShardPlan, ShardPlanner, ShardWrite
from coterie.gossip.sharding import shard_numbers
from coterie.gossip.sharding.names import MAP_PREFIX_BYTES, map_prefix
from coterie.gossip.sharding.operations import Operation
from coterie.gossip.sharding.placement import union
from coterie.gossip.sharding.requests import Cancel
from coterie.gossip.sharding.snapshot_format import decode_snapshot, empty_snapshot
from coterie.gossip.sharding.snapshots import ReplicaState
from coterie.gossip.sharding.transfers import MAX_TRANSFER_BYTES, MAX_TRANSFER_SHARDS
from coterie.gossip.sharding.writes import ShardStoreFull
from coterie.node.backup.file_format import read_chunks, read_writer_table
from coterie.node.backup.sharded_backup import SnapshotReader
from coterie.node.configuration.durations import NS
from coterie.node.data.pickle_policy import is_unpickled
from coterie.node.errors import BackupError, CopiesUnreachable, NodeClosed
from coterie.node.storage.shard_calls import RETRY_INTERVAL_SECONDS, ShardCalls

MAX_STALL_SECONDS = 30.0
"""How long a restore waits for replicas while it makes no progress. This is long enough for a
member to be declared failed and replaced.
"""

MAX_COMPLETION_SECONDS = 5.0
"""How long a finished restore waits for new replicas to become complete."""

MAX_CONCURRENT_WRITES = 64

Snapshots = dict[int, Shard]
"""Snapshots by shard number."""

Confirmed = dict[int, dict[str, bool]]
"""For each shard, the members that have saved its snapshot, and whether each one is complete."""

ReplicaStates = dict[str, dict[int, ReplicaState]]
"""How each replica relates to its snapshot, by member and shard. A state's `seen` is None if the
replica has the whole snapshot, and is otherwise the replica's causal context.
"""


class ShardRestore:
    """Restores the shards of a backup. Call `scan`, `preview`, `prepare` and `apply`, in order.

    Args:
        calls: Gives access to the peer. `calls.gather` runs requests concurrently, and passes each
            of them a result callback and the current time. `calls.active_peer` raises `NodeClosed`
            once the node has left.
        names: The names of the sharded maps in the backup.
        is_trusted: Whether to restore the values that would be unpickled.
    """

    def __init__(
        self,
        calls: ShardCalls,
        file: BinaryIO,
        names: Collection[str],
        options: RestoreOptions,
        *,
        is_trusted: bool,
    ) -> None:
        self._calls = calls
        self._file = file
        self._writer_table = read_writer_table(file)
        """The dots that the snapshots omit from their causal contexts, to save space."""
        self._options = options
        live_names = calls.active_peer().components.shard_names.by_prefix.values()
        self._has_live_maps = not options.is_handoff and any(map(options.selects, live_names))
        self._has_saved_maps = any(map(options.selects, names))
        known_names = {*names, *live_names}
        self._names = {map_prefix(name): name for name in options.only or known_names}
        """The names of the selected maps, by prefix."""
        self._is_needed = options.only is None or not known_names.isdisjoint(options.only)
        """Whether the restore selects any sharded map. `scan` may find one without a known name."""
        self._is_trusted = is_trusted
        self._positions: dict[int, range] = {}
        """The shards to restore, each with the position of its snapshot in the file."""
        self.skipped = 0
        """The number of entries that are skipped because they might be unpickled."""
        self.undeleted = 0
        """The number of deleted entries that `apply` has written again."""

    async def scan(self) -> None:
        """Decode all snapshots. Raises `CrdtError` if one of them is malformed."""
        for chunk in read_chunks(self._file, snapshots=True):
            shard_id, state = decode_snapshot(chunk)
            if shard_id in self._positions:
                raise CrdtError(f"malformed backup: shard {shard_id} occurs twice")
            self._positions[shard_id] = range(self._file.tell() - len(chunk), self._file.tell())
            self._is_needed = self._is_needed or any(map(self._is_selected, state.entries))
            self.skipped += len(self._untrusted_keys(state))
            await trio.lowlevel.checkpoint()
        if not self._is_needed:
            # Restoring only replicated values must work even while shards are unreachable.
            self._positions = {}
        elif self._options.rollback and self._has_saved_maps and not self._positions:
            raise BackupError(
                "cannot roll back a sharded map",
                why="the backup has no sharded maps, as after --skip-sharded",
                remedy="use another backup, or select other names",
            )
        elif (self._positions or self._options.rollback) and self._has_live_maps:
            # The other shards were empty, but may have got entries since.
            ignored = 0 if self._options.rollback else self._calls.placement().unreachable()
            others = (
                shard_id for shard_id in range(shard_numbers.SHARDS) if not ignored >> shard_id & 1
            )
            self._positions = dict.fromkeys(others, range(0)) | self._positions

    def _is_selected(self, key: bytes) -> bool:
        return self._options.only is None or key[:MAP_PREFIX_BYTES] in self._names

    def _untrusted_keys(self, state: Fragment) -> set[bytes]:
        if self._is_trusted:
            return set()
        return {
            key
            for key, entry in state.entries.items()
            if self._is_selected(key)
            and any(self._may_be_unpickled(key, payload) for *_, payload in entry)
        }

    def _may_be_unpickled(self, key: bytes, payload: Payload) -> bool:
        value = value_of(payload)
        name = self._names.get(key[:MAP_PREFIX_BYTES])
        # An unnamed map may be a cache, because a forged backup can omit the name.
        return type(value) is bytes if name is None else is_unpickled(name, value)

    async def preview(self, provenance: Provenance, tally: Tally) -> None:
        """Count the effects of the restore in `tally`, without changing anything.

        `provenance` tells which removals need permission because the backup is from another
        cluster. A shard for which the backup has nothing to merge is left out of the later steps.

        Raises:
            CopiesUnreachable: A shard has no reachable complete replica.
        """
        async with aclosing(self._plans(provenance, tally)) as plans:
            async for shard_id, plan in plans:
                if plan.merged is None and not plan.writes:
                    del self._positions[shard_id]

    async def _plans(
        self, provenance: Provenance, tally: Tally
    ) -> AsyncGenerator[tuple[int, ShardPlan]]:
        """Read the live shards one by one, and yield the plan for each."""
        if not self._positions:
            return
        peer = self._calls.active_peer()
        await self._wait_until(lambda: peer.has_caught_up)
        planner = ShardPlanner(peer.store, self._options, provenance, self._names)
        reader = SnapshotReader(self._calls, is_partial=False)
        remaining = dict(self._positions)
        try:
            await reader.survey(remaining)
            while remaining:
                # The reader omits the shards that have never had data.
                found = await reader.next_snapshot()
                shard_id, live = found or (next(iter(remaining)), empty_snapshot())
                saved = Fragment({}, CausalContext())
                if position := remaining.pop(shard_id):
                    self._file.seek(position.start)
                    _, saved = decode_snapshot(self._file.read(len(position)))
                    saved.known.merge(self._writer_table.context(shard_id))
                plan = planner.plan(live, saved, self._untrusted_keys(saved), tally)
                live.release()
                del saved
                yield shard_id, plan
                await trio.lowlevel.checkpoint()
        except CopiesUnreachable:
            raise self._unreachable_error() from None

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = trio.current_time() + MAX_STALL_SECONDS
        while not condition():
            if trio.current_time() > deadline:
                raise self._unreachable_error()
            await trio.sleep(RETRY_INTERVAL_SECONDS)
            # This raises `NodeClosed` if the node has left in the meantime.
            self._calls.active_peer()

    async def prepare(self) -> None:
        """Wait until this member can locate the replicas.

        Raises:
            CopiesUnreachable: A shard of the backup is waiting for absent members, or no member
                stores shards.
        """
        if not self._positions:
            return
        # Start to take part in sharding, and wait until the other members have announced that they
        # take part too.
        self._calls.run(self._calls.active_peer().components.rebalancer.participate)
        await self._wait_until(lambda: self._calls.placement().knows_participants)
        unreachable_mask = self._calls.placement().unreachable()
        if any(unreachable_mask >> shard_id & 1 for shard_id in self._positions):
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
        if reason := self._calls.active_peer().components.cluster_data.wait_reason():
            remedy = "use a ready member; in an empty cluster, start one with `--bootstrap true`"
            return CopiesUnreachable(problem, why=reason, remedy=remedy)
        if placement.unreachable() and (awaited := placement.awaited()):
            return CopiesUnreachable(
                problem,
                why=f"some shards are waiting for {', '.join(awaited)}",
                remedy="reconnect or restart these members; only if they have stopped permanently,"
                f" run `coterie force-leave {' '.join(awaited)} --lose-shards`",
            )
        return CopiesUnreachable(
            problem,
            why="too few replicas confirmed the data",
            remedy="run `coterie doctor`, and repeat the restore",
        )

    async def apply(self, provenance: Provenance) -> None:
        """Merge and rewrite the shards, and return when enough replicas have saved each of them.

        Raises:
            CopiesUnreachable: Too few replicas of a shard responded.
            StoreFull: A member has no room for an entry that is written again.
        """
        snapshots: Snapshots = {}
        writes: list[tuple[int, ShardWrite]] = []
        size = 0
        # The plans are computed again, because all of them together would not fit in memory.
        async with aclosing(self._plans(provenance, Tally())) as plans:
            async for shard_id, plan in plans:
                if plan.merged is not None:
                    snapshots[shard_id] = empty_snapshot()
                    snapshots[shard_id].load_state(plan.merged.entries, plan.merged.known)
                writes += [(shard_id, write) for write in plan.writes]
                size += plan.size()
                if size > MAX_TRANSFER_BYTES or len(snapshots) == MAX_TRANSFER_SHARDS:
                    await self._apply_batch(snapshots, writes)
                    snapshots = {}
                    writes = []
                    size = 0
        await self._apply_batch(snapshots, writes)
        await self._wait_for_complete_replicas()

    async def _apply_batch(
        self, snapshots: Snapshots, writes: list[tuple[int, ShardWrite]]
    ) -> None:
        await self._replicate(snapshots)
        for snapshot in snapshots.values():
            snapshot.release()
        for part in batched(writes, MAX_CONCURRENT_WRITES):
            await self._rewrite(part)

    async def _wait_for_complete_replicas(self) -> None:
        """Wait briefly for new replicas, which serve reads only once they are complete."""
        restored = union(1 << shard_id for shard_id in self._positions)
        with trio.move_on_after(MAX_COMPLETION_SECONDS):
            while restored and restored & self._calls.placement().insufficiently_replicated():  # noqa: ASYNC110
                await trio.sleep(RETRY_INTERVAL_SECONDS)

    async def _replicate(self, snapshots: Snapshots) -> None:
        """Send `snapshots` to their replicas in rounds, until `_is_replicated` holds for each."""
        confirmed: Confirmed = {shard_id: {} for shard_id in snapshots}
        deadline = trio.current_time() + MAX_STALL_SECONDS
        while unfinished := [n for n in snapshots if not self._is_replicated(n, confirmed[n])]:
            by_name: dict[str, Snapshots] = {}
            for shard_id in unfinished:
                for name in self._recipients(shard_id):
                    # A member that has confirmed with an incomplete replica is asked again, because
                    # its replica may have become complete.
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
        names = list(filter(placement.is_alive, placement.complete_replica_members(shard_id)))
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
            and confirmed.keys() >= set(self._recipients(shard_id))
        )

    async def _deliver(self, by_name: dict[str, Snapshots], confirmed: Confirmed) -> bool:
        """Send each member the next part of its snapshots. Return whether that made progress.

        A round compares the replicas with the snapshots, and pushes to the members that lack a
        part. The response to a push does not show its effect, so these members are compared again.
        Finally, the members that have a whole snapshot save it to disk.
        """
        requests = self._calls.active_peer().components.shard_snapshots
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
        await self._calls.gather([partial(requests.push, name, missing[name]) for name in lagging])
        after = before | await self._compare({name: by_name[name] for name in lagging})
        # A large snapshot takes several pushes, so any newly received part counts as progress.
        has_progressed = any(
            (now_seen := after[name][shard_id].seen) is not None
            and not seen.covers(now_seen.common(snapshot.seen))
            for name in lagging
            for shard_id, snapshot, seen in missing[name]
        )
        has_confirmed = await self._confirm_saved(after, confirmed)
        return has_progressed or has_confirmed

    async def _confirm_saved(self, replicas: ReplicaStates, confirmed: Confirmed) -> bool:
        """Add the replicas that have their whole snapshot to `confirmed`, once it is on disk.

        Return whether `confirmed` has changed.
        """
        flush = self._calls.active_peer().components.shard_snapshots.flush
        stored = {
            name: shard_ids
            for name, states in replicas.items()
            if (shard_ids := [shard_id for shard_id, state in states.items() if state.seen is None])
        }
        # A flush covers all shards of a member, whichever one the request names.
        saved = await self._calls.gather([partial(flush, name, stored[name][0]) for name in stored])
        has_changed = False
        for name, is_saved in zip(stored, saved, strict=True):
            if is_saved:
                for shard_id in stored[name]:
                    is_complete = replicas[name][shard_id].is_complete
                    has_changed |= confirmed[shard_id].get(name) != is_complete
                    confirmed[shard_id][name] = is_complete
        return has_changed

    def _register_names(self, snapshot: Shard, seen: CausalContext) -> None:
        """Register the maps in which `snapshot` has writes outside `seen`.

        `seen` is the causal context of a complete replica, so these writes are new to the cluster,
        and their maps need a name. Merging the backup's replicated store is not enough, because a
        name that has been erased stays erased.
        """
        registered = self._calls.active_peer().components.shard_names.by_prefix
        if self._names.keys() <= registered.keys():
            return
        for key in snapshot.all_keys():
            if snapshot.last_dot(key) not in seen:
                self._register_name_of(key)

    def _register_name_of(self, key: bytes) -> None:
        names = self._calls.active_peer().components.shard_names
        prefix = key[:MAP_PREFIX_BYTES]
        if prefix in self._names and prefix not in names.by_prefix:
            self._calls.run(lambda _: names.add(self._names[prefix]))

    async def _compare(self, by_name: dict[str, Snapshots]) -> ReplicaStates:
        """Compare each member's replicas with its snapshots. Unresponsive members are omitted."""
        compare = self._calls.active_peer().components.shard_snapshots.compare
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

    async def _rewrite(self, writes: Sequence[tuple[int, ShardWrite]]) -> None:
        cancels: list[Cancel] = []
        # Register the names first, because a write can apply although the restore is interrupted.
        for _, write in writes:
            self._register_name_of(write.key)
        try:
            starts = [partial(self._write, cancels, *write) for write in writes]
            outcomes = await self._calls.gather(starts)
        except trio.Cancelled:
            # A retry would get a new timestamp, and could replace the caller's later write.
            with suppress(NodeClosed):
                for cancel in cancels:
                    self._calls.run(cancel)
            raise
        for (_, write), outcome in zip(writes, outcomes, strict=True):
            if isinstance(outcome, ShardStoreFull):
                raise StoreFull(str(outcome))
            if isinstance(outcome, Exception):
                raise self._unreachable_error()
            # `ADD` undeletes an entry. Its outcome is false if the key has been created meanwhile.
            if write.operation is Operation.ADD and outcome:
                self.undeleted += 1

    def _write(
        self,
        cancels: list[Cancel],
        shard_id: int,
        write: ShardWrite,
        on_done: Callable[[Any, int], None],
        now: int,
    ) -> None:
        cancel = self._calls.active_peer().components.shard_coordinator.put(
            shard_id,
            write.key,
            value_of(write.payload),
            ttl=0,
            deadline=now + round(MAX_STALL_SECONDS * NS),
            now=now,
            on_done=on_done,
            operation=write.operation,
            expires_at=expiry_of(write.payload),
        )
        cancels.append(cancel)
