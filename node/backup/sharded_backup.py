"""Reads the snapshots of all shards for a backup, a few at a time.

`SnapshotReader.survey` first asks the members for the causal contexts of their complete shard
replicas. A snapshot is finished once it covers these contexts. Replicas almost always match, so one
of them is fetched, but a write that only one replica has received is included too.

A member that is not ready, because it is still joining or catching up, cannot tell which shards
should exist. It makes a partial backup, which has the local replicas, even incomplete ones, and the
complete replicas that respond.
"""

from collections.abc import AsyncGenerator, Collection
from functools import partial
from itertools import islice
from typing import NamedTuple

import trio

from coterie.crdt import CausalContext
from coterie.crdt.types.shard import Shard
from coterie.gossip.sharding import shard_numbers
from coterie.gossip.sharding.snapshot_format import SnapshotEncoder, empty_snapshot
from coterie.gossip.sharding.snapshots import UNSEEN_SUMMARY
from coterie.gossip.sharding.transfers import MAX_TRANSFER_SHARDS
from coterie.gossip.sharding.writer_table import common_writers
from coterie.node.errors import CopiesUnreachable
from coterie.node.storage.shard_calls import RETRY_INTERVAL_SECONDS, ShardCalls

MAX_STALL_SECONDS = 15.0
"""How long a backup waits for a shard while it makes no progress."""

SKIP_SHARDED_HINT = "pass --skip-sharded (sharded=False) to back up everything but sharded maps"


class Source(NamedTuple):
    """A complete replica, as the survey found it."""

    name: str
    seen: CausalContext


class SnapshotReader:
    """Reads the shards for a backup or a restore. Call `survey` first."""

    def __init__(self, calls: ShardCalls, *, is_partial: bool) -> None:
        self._calls = calls
        self._is_partial = is_partial
        self._sources: dict[int, list[Source]] = {}
        """The unfinished shards, each with the replicas that its snapshot does not cover yet."""
        self._started: dict[int, Shard] = {}
        """The unfinished snapshots that have data."""
        self._has_base: set[int] = set()
        """The shards whose snapshot covers at least one complete replica."""
        self._progressed_at = trio.current_time()
        self.entry_count = 0
        """The number of entries in the chunks that have been yielded."""

    async def survey(self, shard_ids: Collection[int] | None = None) -> bool:
        """Locate `shard_ids`, or else every shard, and return whether they have any data.

        Raises:
            CopiesUnreachable: Some shard has no reachable complete replica.
        """
        if (
            self._calls.placement().is_used
            or self._calls.active_peer().components.rebalancer.replicas.by_shard
        ):
            await self._locate(range(shard_numbers.SHARDS) if shard_ids is None else shard_ids)
        return bool(self._sources)

    async def _locate(self, shard_ids: Collection[int]) -> None:
        missing = set(shard_ids)
        while True:
            for shard_id, sources in (await self._find_replicas(sorted(missing))).items():
                missing.remove(shard_id)
                self._sources[shard_id] = sources
                self._drop_covered_sources(shard_id)
                if not self._sources[shard_id] and shard_id not in self._started:
                    # The shard has never had data.
                    del self._sources[shard_id]
            if not missing or self._is_partial or self._has_no_storage():
                return
            unreachable_mask = self._calls.placement().unreachable()
            is_lost = any(unreachable_mask >> shard_id & 1 for shard_id in missing)
            self._check_progress(missing, is_lost=is_lost)
            await trio.sleep(RETRY_INTERVAL_SECONDS)

    def _has_no_storage(self) -> bool:
        """Return whether `shard_weight` is 0 everywhere, and no member has any replicas."""
        placement = self._calls.placement()
        if not placement.knows_participants or placement.sites or placement.absent():
            return False
        inventories = map(placement.announcements.inventory_of, placement.running)
        return not any(inventory.has_data for inventory in inventories)

    async def _find_replicas(self, shard_ids: list[int]) -> dict[int, list[Source]]:
        """Return the complete replicas that respond, by shard. A local replica comes first."""
        peer = self._calls.active_peer()
        placement = self._calls.placement()
        # A replica responds with its causal context if it differs from the summary in the request.
        # `UNSEEN_SUMMARY` matches no replica.
        summaries: dict[str, dict[int, bytes]] = {peer.name: {}}
        if self._is_partial:
            summaries[peer.name] = dict.fromkeys(
                peer.components.rebalancer.replicas.by_shard, UNSEEN_SUMMARY
            )
        if peer.has_caught_up:
            for shard_id in shard_ids:
                for name in placement.complete_replica_members(shard_id):
                    summaries.setdefault(name, {})[shard_id] = UNSEEN_SUMMARY
        compare = peer.components.shard_snapshots.compare
        responses = await self._calls.gather(
            [partial(compare, *request) for request in summaries.items()]
        )
        replicas: dict[int, list[Source]] = {}
        for name, states in zip(summaries, responses, strict=True):
            for shard_id, state in (states or {}).items():
                is_usable = state.is_complete or (self._is_partial and name == peer.name)
                if is_usable and state.seen is not None:
                    replicas.setdefault(shard_id, []).append(Source(name, state.seen))
        return replicas

    def _drop_covered_sources(self, shard_id: int) -> None:
        """Drop the sources that have nothing to add to the snapshot of a shard."""
        sources = self._sources[shard_id]
        snapshot = self._started.get(shard_id)
        seen = CausalContext() if snapshot is None else snapshot.seen
        remaining = [source for source in sources if not seen.covers(source.seen)]
        self._sources[shard_id] = remaining
        if len(remaining) < len(sources):
            self._has_base.add(shard_id)

    def _check_progress(self, shard_ids: Collection[int], *, is_lost: bool = False) -> None:
        if is_lost or trio.current_time() > self._progressed_at + MAX_STALL_SECONDS:
            awaited = ", ".join(self._calls.placement().awaited())
            raise CopiesUnreachable(
                f"cannot back up {len(shard_ids)} of {shard_numbers.SHARDS} shards",
                why=f"waiting for {awaited}" if awaited else "no complete replica responded",
                remedy=SKIP_SHARDED_HINT,
            )

    async def chunks(self) -> AsyncGenerator[bytes]:
        """Yield the encoded snapshots."""
        clock = self._calls.active_peer().store.clock
        contexts = (sources[0].seen for sources in self._sources.values() if sources)
        encoder = SnapshotEncoder(common_writers(contexts))
        while found := await self.next_snapshot():
            shard_id, snapshot = found
            self.entry_count += sum(1 for _ in snapshot.leaves(clock.current_time()))
            yield encoder.encode(shard_id, snapshot)
            snapshot.release()
        for chunk in encoder.table_chunks():
            yield chunk

    async def next_snapshot(self) -> tuple[int, Shard] | None:
        """Return the number and the snapshot of another shard with data, or None at the end.

        Raises:
            CopiesUnreachable: A shard has become unreachable since the survey.
        """
        self._progressed_at = trio.current_time()
        while self._sources:
            # Finish the started snapshots first, so that only a few are in memory.
            shard_id = next(iter(self._started or self._sources))
            self._drop_covered_sources(shard_id)
            if self._sources[shard_id]:
                await self._fetch(shard_id)
            elif shard_id not in self._has_base and not self._is_partial:
                # The members that had the shard have failed or handed it off.
                sourceless = (number for number, sources in self._sources.items() if not sources)
                lost = [number for number in sourceless if number not in self._has_base]
                self._check_progress(lost)
                await self._locate(lost)
            else:
                del self._sources[shard_id]
                if shard_id in self._started:
                    return shard_id, self._started.pop(shard_id)
        return None

    async def _fetch(self, first: int, max_others: int = MAX_TRANSFER_SHARDS) -> None:
        """Fetch the shard `first`, and the further shards of its source that fit in a response."""
        name = self._sources[first][0].name
        others = (
            number
            for number, sources in self._sources.items()
            if sources and sources[0].name == name
        )
        snapshots = {
            number: self._started[number] if number in self._started else empty_snapshot()
            for number in dict.fromkeys((first, *islice(others, max_others)))
        }
        fetch = self._calls.active_peer().components.shard_snapshots.fetch
        (advanced,) = await self._calls.gather([partial(fetch, name, snapshots)])
        for number in advanced or ():
            self._started[number] = snapshots[number]
            self._progressed_at = trio.current_time()
        if advanced is not None and first not in advanced and len(snapshots) > 1:
            # The member sends a value of the maximum size only if no other shard is requested.
            await self._fetch(first, max_others=0)
            return
        # Give up on an unresponsive member for all shards, or on a replica that it no longer has.
        given_up = set(self._sources) if advanced is None else {first}.difference(advanced)
        for number in given_up:
            sources = self._sources[number]
            self._sources[number] = [source for source in sources if source.name != name]
