"""The application that runs in every process, and the checks of everything that it observes.

The application uses only the public API. Like the example in the README, it starts to work as soon
as its node has started.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field
from random import Random

import trio
from trio import current_time

from coterie.node import CopiesUnreachable, NodeError, SyncTimeout
from tests.deployments.fleet import Process
from tests.deployments.ledger import CALL_TIMEOUT_SECONDS, Ledger, Write
from tests.deployments.quotas import Quotas
from tests.deployments.setups import Setup

CALLS_PER_SECOND = 3.0
"""The rate at which the whole cluster writes to each kind of map."""

HOT_KEYS = 60

BURST_KEYS = 20

BURST_WRITES = (100, 700)
"""The sizes of a burst of overwrites. The larger one is pulled in compacted form."""

READY_TIMEOUT_SECONDS = 10.0
"""The default of the setting `ready_timeout`."""

SHARDED_LAG_SECONDS = 5.0
"""How long a sharded write may stay invisible to other members, according to the guarantees."""

TTLS_SECONDS = (8, 20, 40, 3000)


class ViolationError(AssertionError):
    """A client has observed something that the guarantees exclude."""


@dataclass
class Partition:
    """A partition in progress."""

    began: float
    hosts: set[int]
    """The hosts of one side."""
    majorities: dict[bool, str] = field(default_factory=dict)
    """For each side, a member at which a majority acknowledged a write."""


class Clients:
    """The clients in all processes, and what the operator has told them about the cluster."""

    def __init__(self, setup: Setup, random: Random) -> None:
        self._setup, self._random = setup, random
        self.plain, self.sharded = Ledger(), Ledger()
        self.quotas = Quotas()
        self._increments: list[Write] = []
        """The increments of the counter since `check_counter` last ran."""
        self._checked_total = 0
        self.counts: Counter[str] = Counter()
        self._serial = 0
        self._busy_keys: set[str] = set()
        self.healthy_since = math.inf
        """Since when all members have been ready and no fault has been in effect."""
        self.synced_at = -math.inf
        """Every running member has all replicated writes that were acknowledged before then."""
        self.split_at = math.inf
        """When the members lost contact with each other, if they have not synced since."""
        self.partition: Partition | None = None
        self.pauses_plain_writes = False
        self.is_idle = False

    async def run(self, process: Process) -> None:
        """Serve requests until the process is asked to stop, and then make some last writes."""
        self._check_start(process)
        async with trio.open_nursery() as nursery:
            for request in (self._plain_request, self.sharded_request):
                nursery.start_soon(self._repeat, request, process)
            await process.stop_requested.wait()
            nursery.cancel_scope.cancel()
        # The largest burst does not fit in a push, so other members must pull it.
        for _ in range(self._random.choice([0, 1, 1, 30])):
            self._write_plain(process, self._new_key("last"), size=1200)

    async def _repeat(self, request, process: Process) -> None:
        while True:
            await trio.sleep(self._random.expovariate(CALLS_PER_SECOND / self._setup.size))
            if self.is_idle:
                return
            if process.node is not None:
                await request(process)

    async def fill(self, process: Process) -> None:
        """Write the data that exists before the first operation."""
        size = 1300 if self._setup.is_large else 10
        for number in range(100):
            self._write_plain(process, f"old {number}", size=size)
        await self.sync(process, "all", timeout=60)
        for number in range(100 if self._setup.uses_shards else 0):
            await self._write_sharded(process, f"old {number}", self._new_value(2 * size))

    async def overwrite(self, process: Process) -> None:
        """Overwrite a few keys many times, and delete one of them."""
        table = process.node.map("plain")
        for _ in range(self._random.choice(BURST_WRITES)):
            key = f"burst {self._random.randrange(BURST_KEYS)}"
            self._write_plain(process, key)
        del table[key]
        self.plain.record(key, Write(process, None, current_time()))
        self.counts["bursts"] += 1
        # The ledger needs the next writer's timestamps to be later.
        await trio.sleep(0.1)

    def on_safe(self, process: Process) -> None:
        """Count all writes of a process as acknowledged, because it has synced or left."""
        self._acknowledge(process, current_time())

    def _new_key(self, prefix: str) -> str:
        self._serial += 1
        return f"{prefix} {self._serial}"

    def _new_value(self, size: int = 0) -> str:
        return self._new_key("value").ljust(size)

    def _draw_write(self) -> tuple[str, bool, float | None]:
        """Return a key, whether to delete the key, and a TTL."""
        draw = self._random.random()
        if draw < 0.2:
            return self._new_key("expiring"), False, self._random.choice(TTLS_SECONDS)
        if draw < 0.4:
            return self._new_key("new"), False, None
        return f"hot {self._random.randrange(HOT_KEYS)}", draw < 0.6, None

    def _on_failed_call(self, process: Process, began: float, error: NodeError) -> None:
        self.counts["failed calls"] += 1
        if began >= self.healthy_since:
            raise ViolationError(f"a call at {process.name} failed in a healthy cluster: {error}")

    # Replicated values.

    def _check_start(self, process: Process) -> None:
        """Check that a node that has just started does not take old data for absent."""
        took = current_time() - process.spawned_at
        if took > READY_TIMEOUT_SECONDS + 1:
            raise ViolationError(f"the start of {process.name} took {took:.1f} s")
        if self.synced_at == -math.inf:
            return
        key, table = f"old {self._random.randrange(100)}", process.node.map("plain")
        try:
            found = table.setdefault(key, "default")
        except NodeError as error:
            if took < READY_TIMEOUT_SECONDS:
                raise ViolationError(f"{process.name} started without the data: {error}") from None
        else:
            self._check(self.plain, key, found, process, "setdefault", self.synced_at, None, 0)

    async def _plain_request(self, process: Process) -> None:
        if process.is_ready:
            keys = [*self.plain.writes]
            self.check_plain(process, self._random.sample(keys, min(10, len(keys))))
        if self.pauses_plain_writes:
            return
        key, is_delete, ttl = self._draw_write()
        if not is_delete:
            self._write_plain(process, key, ttl)
        elif key in process.node.map("plain"):
            del process.node.map("plain")[key]
            self.plain.record(key, Write(process, None, current_time()))
        self.quotas.count_request(process)
        process.node.counter("total").increment()
        self._increments.append(Write(process, 1, current_time()))
        await self.sync(process, self._random.choice(["majority", self._setup.workers + 1]))

    def _write_plain(self, process, key: str, ttl: float | None = None, size: int = 0) -> None:
        value = self._new_value(size)
        process.node.map("plain").put(key, value, ttl=ttl)
        self.plain.record(key, Write(process, value, current_time(), ttl))

    async def sync(self, process: Process, acks, timeout: float = CALL_TIMEOUT_SECONDS) -> None:
        """Wait for the writes of `process`, and record the acknowledgment."""
        began, partition = current_time(), self.partition
        try:
            await process.node.sync(acks=acks, timeout=timeout)
        except SyncTimeout as error:
            self._on_failed_call(process, began, error)
            return
        if process.is_killed:
            return
        self.counts["acknowledged syncs"] += 1
        self._acknowledge(process, began)
        if acks == "majority" and partition is not None and partition is self.partition:
            partition.majorities[process.host in partition.hosts] = process.name
            if len(partition.majorities) == 2:
                names = " and ".join(partition.majorities.values())
                raise ViolationError(
                    f"{names} both reached a majority, on two sides of a partition"
                )

    def _acknowledge(self, process: Process, until: float) -> None:
        for writes in (*self.plain.writes.values(), self._increments, self.quotas.increments):
            for write in writes:
                if write.writer is process and write.began <= until:
                    write.acknowledged_at = min(write.acknowledged_at, current_time())

    def check_plain(self, process: Process, keys) -> None:
        """Read `keys` and the counter at a ready member."""
        # A ready member has what the other members had at its start, if it could reach them all.
        is_whole = self.split_at == math.inf
        known_until = max(self.synced_at, process.spawned_at) if is_whole else self.synced_at
        table, now = process.node.map("plain"), current_time()
        for key in keys:
            self._check(self.plain, key, table.get(key), process, "get", known_until, process, now)
        self._check_total(process, known_until)

    def _check_total(self, process: Process, known_until: float) -> int:
        total = process.node.counter("total").value
        acknowledged = sum(write.acknowledged_at <= known_until for write in self._increments)
        if not acknowledged <= total - self._checked_total <= len(self._increments):
            raise ViolationError(
                f"the counter is {total} at {process.name}, after {self._checked_total} increments"
                f" and {len(self._increments)} more, of which {acknowledged} were acknowledged"
            )
        return total

    def check_counter(self, processes: list[Process]) -> None:
        """Check the counter after all members have synced, while no client increments it.

        Only the last increments of a killed process may be missing. Later checks start from here.
        """
        totals = {process.name: self._check_total(process, current_time()) for process in processes}
        if len({*totals.values()}) > 1:
            raise ViolationError(f"the counter differs between members that have synced: {totals}")
        for process in processes:
            if problem := self.quotas.find_problem(process):
                raise ViolationError(f"{problem} at {process.name}")
        self._checked_total, self._increments = max(totals.values()), []

    def _check(self, ledger, key, found, process, call, known_until, reader, began) -> None:
        self.counts["checked reads"] += 1
        allowed = ledger.allowed(
            key, known_until=known_until, reader=reader, began=began, ended=current_time()
        )
        if found not in allowed:
            raise ViolationError(
                f"{call} of {key!r} returned {found!r:.20} at {process.name}: "
                + ledger.describe(key)
            )

    # Sharded maps.

    async def sharded_request(self, process: Process) -> None:
        """Write an entry of the sharded map, and read that entry and a few others."""
        key, is_delete, ttl = self._draw_write()
        if key in self._busy_keys or not self._setup.uses_shards:
            return
        self._busy_keys.add(key)
        try:
            await self._write_sharded(process, key, None if is_delete else self._new_value(), ttl)
        finally:
            self._busy_keys.remove(key)
        keys = [*self.sharded.writes]
        await self.check_sharded(process, [key, *self._random.sample(keys, min(2, len(keys)))])

    async def put_new_sharded(self, process: Process) -> None:
        """Add an entry to the sharded map, and return as soon as the write has ended."""
        if self._setup.uses_shards:
            value = self._new_value()
            await self._write_sharded(process, f"last {len(self.sharded.writes)}", value)

    async def _write_sharded(self, process, key: str, value, ttl: float | None = None) -> None:
        table = process.node.sharded("sharded")
        write = self.sharded.record(key, Write(process, value, current_time(), ttl))
        try:
            await (table.delete(key) if value is None else table.put(key, value, ttl=ttl))
        except CopiesUnreachable as error:
            self._on_failed_call(process, write.began, error)
        else:
            if not process.is_killed:
                write.acknowledged_at = current_time()
                self.counts["acknowledged sharded writes"] += 1

    async def check_sharded(self, process: Process, keys, timeout=CALL_TIMEOUT_SECONDS) -> None:
        """Read `keys` from the sharded map."""
        if process.node is None or not keys:
            return
        began, split_at = current_time(), self.split_at
        try:
            found = await process.node.sharded("sharded").get_many(keys, timeout=timeout)
        except CopiesUnreachable as error:
            self._on_failed_call(process, began, error)
            return
        split_at = min(split_at, self.split_at)
        known_until = min(began, split_at) - SHARDED_LAG_SECONDS
        # In a partition, the replicas that have the reader's own write may be unreachable.
        reader = process if split_at == math.inf else None
        for key in () if process.is_killed else keys:
            value = found.get(key)
            self._check(
                self.sharded, key, value, process, "sharded get", known_until, reader, began
            )
