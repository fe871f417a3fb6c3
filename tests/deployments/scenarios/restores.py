"""A fault or a cancellation strikes in one phase of a restore, which is repeated only later.

A merge changes data only if the cluster lacks the backup's updates, so that backup comes from a
cluster that was lost. A rewrite instead undoes the damage since a backup of the running cluster.
"""

from pathlib import Path
from random import Random

import trio

from coterie.node import CopiesUnreachable, NodeClosed
from tests.deployments.allowances import AFTERMATH_SECONDS
from tests.deployments.fleet import Process
from tests.deployments.moments import record_calls, slow_down
from tests.deployments.scenarios.bulk import FAULTS, BulkScenario, call_concurrently, list_variants
from tests.deployments.thresholds import SHARDS
from tests.deployments.workloads.erasures import Secret

NAME = "restored"

KEYS = 800

SHARDED_KEYS = 120

CHUNK_KEYS = 40

PHASES = {
    "merge": ("gossip.replication.restore.BackupRestore.merge_next_range", KEYS // CHUNK_KEYS),
    "rewrite": ("crdt.maintenance.rewrite.Rewrite.apply", KEYS),
    "scan": ("gossip.restore.replicated.StoreRestore._read_manifest", KEYS // CHUNK_KEYS),
    "preview": ("gossip.restore.replicated.EntryPlanner.preview", KEYS),
    "shard merge": ("node.backup.sharded_restore.ShardRestore._confirm_saved", SHARDS // 2),
    "shard rewrite": ("node.backup.sharded_restore.ShardRestore._write", SHARDED_KEYS),
    "shard scan": ("node.backup.sharded_restore.decode_snapshot", SHARDS),
    "shard preview": ("gossip.restore.sharded.ShardPlanner.plan", SHARDS),
}
"""For each phase, the method that takes one step, and a lower bound on the number of steps."""

PHASE_DURATIONS_SECONDS = (0.2, 5, 5)
"""In the longer phase, a part of the work reaches the disk before the fault."""

Entries = dict[str, str | None]
"""The values by key. None stands for an absent entry."""


class InterruptedRestore(BulkScenario):
    """Strikes the restoring member, or sometimes a replica of the restored shards."""

    VARIANTS = list_variants(list(PHASES), ["cancellation", *FAULTS])

    _backup: Path
    _is_rewrite: bool
    _before: Entries
    """What each key has until a restore reaches it."""
    _after: Entries
    """What each key must have after a complete restore."""

    @staticmethod
    def draw_thresholds(variant: str, random: Random) -> dict[str, object]:
        return BulkScenario.draw_thresholds(variant, random) | {
            "crdt.maintenance.backup.BACKUP_CHUNK_KEYS": CHUNK_KEYS,
            "node.backup.sharded_restore.MAX_TRANSFER_SHARDS": 2,
        }

    async def run(self, variant: str) -> None:
        key_count = SHARDED_KEYS if self._setup.uses_shards else KEYS
        self._after = {f"key {number:03}": f"saved {number};" for number in range(key_count)}
        self._before = dict.fromkeys(self._after)
        self._is_rewrite = "rewrite" in variant
        if not self._is_rewrite:
            await self._lose_cluster()
        await super().run(variant)
        await self._check_entries()

    async def _lose_cluster(self) -> None:
        founder = self._orchestrator.spawn(0, 0)
        await self._orchestrator.wait_until_ready()
        await self._fill_and_back_up(founder)
        self._fleet.kill([founder])
        await founder.exited.wait()
        self._fleet.destroy_disk(0, 0)

    async def _fill_and_back_up(self, process: Process) -> None:
        await self._write(process, self._after)
        self._backup = await self._clients.restores.back_up(process)

    async def _interrupt_work(self, target: str, fault: str) -> None:
        restorer, other, _ = self._shuffled_members()
        if self._is_rewrite:
            await self._fill_and_back_up(other)
            self._before = {key: self._random.choice([None, "bad", "bad"]) for key in self._after}
            await self._write(other, self._before)
            await self._recovery.wait_for_replication()
        victim = other if self._setup.uses_shards and self._random.random() < 0.3 else restorer
        method, total = PHASES[target]
        step_seconds = self._random.choice(PHASE_DURATIONS_SECONDS) / total
        with slow_down(method, step_seconds), record_calls(method) as steps:
            async with self._running(restorer, self._try_restore, restorer) as restore:
                await self._wait_until_inside(f"the {target}", lambda: len(steps), total)
                if fault == "cancellation" or (fault == "kill" and victim is restorer):
                    restore.cancel()
                if fault != "cancellation":
                    await self._strike(victim, fault)
        if fault == "cancellation" and not restore.cancelled_caught:
            self._timeline.fail("the restore has ignored its cancellation")
        if not self._is_rewrite:
            # Neither the rest of the merge nor its repetition may undo these writes.
            later = dict.fromkeys(self._random.sample(list(self._after), 5), "later")
            await self._write(restorer if restorer.node else other, later)
            self._before |= later
            self._after |= later

    async def _try_restore(self, process: Process) -> None:
        began = trio.current_time()
        try:
            await self._restore(process)
        except CopiesUnreachable as error:
            self._timeline.on_failed_call(process, began, error)
        except NodeClosed:
            if process in self._fleet.running:
                raise

    async def _restore(self, process: Process) -> None:
        is_rewrite = self._is_rewrite
        only = [NAME] if is_rewrite else None
        await process.node.restore(
            self._backup, only=only, undelete=is_rewrite, overwrite=is_rewrite
        )
        await trio.lowlevel.checkpoint_if_cancelled()
        self._timeline.record_step(f"the restore at {process} is complete")
        self._before = dict(self._after)

    async def _resume_ordinary_life(self) -> None:
        await self._check_entries(max_lag=AFTERMATH_SECONDS if self._setup.uses_shards else 0)
        await super()._resume_ordinary_life()
        await self._recovery.wait_for_replication()
        await self._check_entries()
        await self._restore(self._shuffled_members()[0])

    async def _erase(self) -> None:
        """Erase a merged entry if there is one. The repetition must not bring it back."""
        process = self._shuffled_members()[0]
        entries = await self._read(process)
        merged = [key for key, value in entries.items() if value != "later"]
        if self._is_rewrite or not merged:
            await super()._erase()
            return
        key = self._random.choice(merged)
        secret = Secret(NAME, key, entries[key], "sharded" if self._setup.uses_shards else "map")
        await self._clients.erasures.erase_completely(process, secret)
        self._before[key] = None
        self._after[key] = None

    async def _write(self, process: Process, entries: Entries) -> None:
        """Write `entries` in random order, so that the dots of any key range have many gaps."""
        node = process.node
        items = self._random.sample(list(entries.items()), len(entries))

        async def write_sharded(key: str, value: str | None) -> None:
            table = node.sharded(NAME)
            await (table.delete(key) if value is None else table.put(key, value))

        if self._setup.uses_shards:
            await call_concurrently(write_sharded, items)
            return
        for key, value in items:
            if value is None:
                del node.map(NAME)[key]
            else:
                node.map(NAME)[key] = value

    async def _read(self, process: Process) -> Entries:
        if self._setup.uses_shards:
            return await process.node.sharded(NAME).get_many(list(self._after))
        return dict(process.node.map(NAME).items())

    async def _check_entries(self, max_lag: float = 0) -> None:
        """Check that each key is either untouched or restored, and stays restored from now on.

        A key that one member shows as restored may reach the others up to `max_lag` later (P12).
        """
        untouched = dict(self._before)
        deadline = trio.current_time() + max_lag
        for process in self._fleet.running:
            entries = await self._read(process)
            restored_keys = [key for key in untouched if self._before[key] != untouched[key]]
            while trio.current_time() < deadline and any(
                entries.get(key) == untouched[key] for key in restored_keys
            ):
                await trio.sleep(0.1)
                entries = await self._read(process)
            self._timeline.counts["checked reads"] += len(self._after)
            for key, restored in self._after.items():
                found = entries.get(key)
                allowed = {self._before[key], restored}
                if found not in allowed:
                    self._timeline.fail(f"{key!r} is {found!r} at {process}, not in {allowed}")
                self._before[key] = found
