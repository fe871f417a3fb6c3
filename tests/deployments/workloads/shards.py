"""A sharded map, whose reads must reflect every write that was acknowledged before them."""

import math
from collections import defaultdict, deque

import trio
from trio import current_time

from coterie.gossip.sharding.operations import Operation
from coterie.node import CopiesUnreachable
from tests.deployments.fleet import Process
from tests.deployments.ledger import Write, allowed_values
from tests.deployments.promises import COPIES
from tests.deployments.thresholds import HORIZON_EVENTS
from tests.deployments.workloads.base import Workload

NAME = "sharded"

FLOODED_KEYS = 30


class Shards(Workload):
    """Puts, overwrites, increments, deletes, reads and lists entries."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._writes: dict[str, list[Write]] = defaultdict(list)
        self._busy_keys: set[str] = set()
        self._recent_keys: deque[str] = deque(maxlen=3)

    async def fill(self, process: Process) -> None:
        async with trio.open_nursery() as nursery:
            for key, value in self._initial_entries().items():
                nursery.start_soon(self.write, process, key, value)

    async def request(self, process: Process) -> None:
        if not self._timeline.may_use_shards(process):
            return
        if self._random.random() < 0.8 or self._timeline.has_split_since(current_time()):
            await self.write(process, *self._draw_map_write())
            return
        # An increment has a known result only if the previous write is certain.
        writes = self._writes[key := f"count {self._random.randrange(2)}"]
        if writes and writes[-1].copies == COPIES:
            await self.write(process, key, writes[-1].value + 1, is_increment=True)
        else:
            await self.write(process, key, 1000 * (len(writes) + 1))

    async def flood(self, process: Process) -> None:
        """Overwrite a few entries more often than `horizon_events`."""

        async def overwrite(key: str) -> None:
            for _ in range(HORIZON_EVENTS // FLOODED_KEYS + 1):
                await self.write(process, key, self._unique("value"))

        async with trio.open_nursery() as nursery:
            for number in range(FLOODED_KEYS):
                nursery.start_soon(overwrite, f"flood {number}")

    async def write(
        self, process: Process, key: str, value, ttl: float | None = None, *, is_increment=False
    ) -> None:
        if key in self._busy_keys:
            return
        timeline, table, began = self._timeline, process.node.sharded(NAME), current_time()
        self._writes[key].append(write := Write(process, value, began, math.inf, ttl))
        if value is None:
            # The members keep no tombstone for a member that has left and restarted unseen (A5).
            write.may_lose_to = [
                put
                for put in self._writes[key]
                if put.writer is not process and timeline.is_stranded(put.writer, began)
            ]
        self._busy_keys.add(key)
        try:
            if value is None:
                await table.delete(key, timeout=self._timeout)
            elif is_increment:
                await table.write(key, 1, None, self._timeout, Operation.INCREMENT)
            else:
                await table.put(key, value, ttl=ttl, timeout=self._timeout)
        except CopiesUnreachable as error:
            timeline.on_failed_call(process, began, error)
            return
        finally:
            self._busy_keys.remove(key)
        await trio.lowlevel.checkpoint_if_cancelled()
        write.ended = current_time()
        ready = [] if timeline.has_split_since(began) else timeline.known_to(process, began)
        self._promises.check_sharded_write(NAME, key, write, min(COPIES, len(ready) or 1))
        hosts = min(COPIES, len({each.host for each in ready}) or 1)
        # The only copy may have been destroyed while its confirmation was in flight (A3).
        if hosts > 1 or not any(each.is_killed for each in timeline.members_since(began)):
            write.acknowledge(hosts)
        self._recent_keys.append(key)
        timeline.counts["acknowledged sharded writes"] += 1

    # Reads.

    async def read(self, process: Process) -> None:
        """Read the latest writes, which a replica is most likely to have missed, and a few more."""
        if self._random.random() < 0.02 and self._setup.is_small and not self._setup.is_large:
            await self.check_listing(process)
        elif self._recent_keys and self._random.random() < 0.5:
            await self._check(process, _get_each, [self._recent_keys[-1]])
        else:
            await self._check(
                process, _get_many, [*self._recent_keys, *self._sample(self._writes, 1)]
            )

    async def check_all(self, process: Process) -> None:
        await self._check(process, _get_many, [*self._writes])

    async def check_listing(self, process: Process) -> None:
        await self._check(process, _list_all, list(self._writes))

    async def _check(self, process: Process, read, keys: list[str]) -> None:
        timeline, began = self._timeline, current_time()
        if not timeline.may_use_shards(process):
            return
        try:
            found = await process.call_async(read, keys, self._timeout)
        except CopiesUnreachable as error:
            timeline.on_failed_call(process, began, error)
            return
        await trio.lowlevel.checkpoint_if_cancelled()
        until = min(began, timeline.start_of_split(began))
        if timeline.is_stranded(process, began):
            until = -math.inf
        timeline.counts["checked reads"] += len(keys)
        for key in keys:
            value, writes = found.get(key), self._writes[key]
            if value not in allowed_values(writes, lambda w: w.acknowledged_at < until, began):
                self._fail(
                    f"a sharded read of {began:.3f} at {process} returned {value!r:.20} for"
                    f" {key!r}, after {writes[-3:]}"
                )

    # Replicas.

    def check_replicas(self, event: str, began: float, written_before: float) -> None:
        """Check that the entries have all the copies that the members since `began` can hold."""
        entries = {
            key: writes
            for key, writes in self._live_entries().items()
            if writes[0].copies == COPIES or writes[0].acknowledged_at < written_before
        }
        self._promises.check_replicas(event, began, NAME, entries)

    def check_disks(self) -> None:
        self._promises.check_disks(NAME, self._live_entries())

    def _live_entries(self) -> dict[str, list[Write]]:
        """Return the last acknowledged write, and the later writes, of each key that must exist."""
        entries = {}
        for key, writes in self._writes.items():
            if acknowledged := [index for index, write in enumerate(writes) if write.copies]:
                last = writes[acknowledged[-1] :]
                if all(each.value and current_time() < each.earliest_expiry for each in last):
                    entries[key] = last
        return entries

    def _single_copies(self) -> list[Write]:
        return [write for writes in self._writes.values() for write in writes if write.copies == 1]

    def on_repaired(self, until: float) -> None:
        """Record that the writes before `until` must now be on two hosts."""
        for write in self._single_copies():
            if write.acknowledged_at < until:
                write.acknowledge(COPIES)

    def excuse_losses(self) -> None:
        for write in self._single_copies():
            write.excuse()


async def _get_each(node, keys: list[str], timeout: float) -> dict:
    return {key: await node.sharded(NAME).get(key, timeout=timeout) for key in keys}


async def _get_many(node, keys: list[str], timeout: float) -> dict:
    return await node.sharded(NAME).get_many(keys, timeout=timeout)


async def _list_all(node, _: list[str], timeout: float) -> dict:
    return {key: value async for key, value in node.sharded(NAME).items(timeout=timeout)}
