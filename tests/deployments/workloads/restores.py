"""Backups, and restores into the running cluster."""

from __future__ import annotations

from pathlib import Path

import trio
from trio import current_time

from coterie.node import CopiesUnreachable
from tests.deployments.fleet import Process
from tests.deployments.ledger import Write
from tests.deployments.promises import COPIES
from tests.deployments.workloads.base import Workload
from tests.deployments.workloads.containers import Container, Counter, Map, NestedMap, Set

SAVED_ITEMS = {0, 2, 3, 4}


class Restores(Workload):
    """Undoes damage to some names, or merges a whole backup, which no other workload may notice."""

    def __init__(self, *arguments, directory: Path) -> None:
        super().__init__(*arguments)
        self._directory = directory
        self._backups: list[Path] = []
        self._restored: dict[Container, Write] = {}

    async def back_up(self, process: Process, *, sharded: bool = True) -> Path:
        path = self._directory / f"{next(self._serials)}.backup"
        await process.node.backup(path, sharded=sharded)
        self._backups.append(path)
        return path

    async def request(self, process: Process) -> None:
        began = current_time()
        if not process.is_ready or self._timeline.has_split_since(began):
            return
        try:
            if self._backups and self._random.random() < 0.5:
                await process.node.restore(self._random.choice(self._backups))
            else:
                await self._undo_damage(process, process.node)
            self._timeline.counts["restores"] += 1
        except CopiesUnreachable as error:
            self._timeline.on_failed_call(process, began, error)

    async def _undo_damage(self, process: Process, node) -> None:
        timeline, began = self._timeline, current_time()
        value = self._random.choice([Counter, Map, NestedMap, Set])(self._unique("restored"))
        tables = [self._unique("restored")] * self._setup.uses_shards
        for name in tables:
            await node.sharded(name).put("key", "saved", timeout=self._timeout)
        await trio.lowlevel.checkpoint_if_cancelled()
        for item in sorted(SAVED_ITEMS):
            process.call(value.add, item)
        path = await self.back_up(process)
        await trio.lowlevel.checkpoint_if_cancelled()
        process.call(self._random.choice([value.remove, value.drop]))
        for name in tables:
            await node.sharded(name).delete("key", timeout=self._timeout)
        await trio.sleep(self._random.choice([0, 0.5]))
        if timeline.has_split_since(began):
            return
        # A second restore must change nothing.
        for _ in range(self._random.choice([1, 2])):
            overwrite = self._random.random() < 0.5
            await node.restore(path, only=[value.name, *tables], undelete=True, overwrite=overwrite)
        await trio.lowlevel.checkpoint_if_cancelled()
        self._restored[value] = self._ledger.record_own_updates(process, "restore")
        self._promises.check_restore(process, value.name)
        for name in () if timeline.has_split_since(began) else tables:
            copies = min(COPIES, len(timeline.known_to(process, began)))
            entry = Write(process, "saved", began, current_time())
            self._promises.check_sharded_write(name, "key", entry, copies)
        await self.check_all(process)

    async def check_all(self, process: Process) -> None:
        is_known = self._ledger.knowledge_of(process)
        for value, write in self._restored.items():
            if is_known(write) and (found := process.call(value.read)) != SAVED_ITEMS:
                self._fail(f"{value} has {found} instead of {SAVED_ITEMS} at {process}: {write}")
