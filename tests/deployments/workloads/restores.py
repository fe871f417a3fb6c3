"""Backups, and restores into the running cluster."""

from pathlib import Path
from typing import NamedTuple

import trio
from trio import current_time

from coterie.node import BackupError, CopiesUnreachable
from coterie.node.backup.backup import require_ready
from tests.deployments.allowances import DISCOVERY_SECONDS
from tests.deployments.fleet import Process
from tests.deployments.ledger import Write
from tests.deployments.promises import COPIES
from tests.deployments.workloads.base import Workload
from tests.deployments.workloads.containers import Container, Counter, Map, NestedMap, Set

SAVED_ITEMS = {0, 2, 3, 4}

KEYS = ("changed", "deleted", "added")

SAVED = {"changed": "saved", "deleted": "saved", "added": None, "deadline": True}

DAMAGED = {"changed": "new", "deleted": None, "added": "new", "deadline": False}
"""The states of a table. Only a replicated map has a deadline."""

UNDONE_KEYS = {"undelete": ["deleted"], "overwrite": ["changed", "deadline"]}
"""The damage to a table that each option of `restore` undoes."""


class Table(NamedTuple):
    """A replicated or a sharded map."""

    kind: str
    name: str

    async def write(self, node, state: dict, timeout: float) -> None:
        for key in KEYS:
            if self.kind == "map" and state[key]:
                node.map(self.name)[key] = state[key]
            elif self.kind == "map":
                node.map(self.name).pop(key, None)
            elif state[key]:
                await node.sharded(self.name).put(key, state[key], timeout=timeout)
            elif SAVED[key]:
                await node.sharded(self.name).delete(key, timeout=timeout)
        if self.kind == "map":
            node.expire(self.name, 3000 if state["deadline"] else None)

    async def read(self, node, timeout: float) -> dict:
        if self.kind == "map":
            has_deadline = node.ttl(self.name) is not None
            return {key: node.map(self.name).get(key) for key in KEYS} | {"deadline": has_deadline}
        found = await node.sharded(self.name).get_many(KEYS, timeout=timeout)
        return {key: found.get(key) for key in KEYS}


class Restores(Workload):
    """Undoes damage to some names, or merges a whole backup, which no other workload may notice."""

    def __init__(self, *arguments, directory: Path) -> None:
        super().__init__(*arguments)
        self._directory = directory
        self._backups: list[Path] = []
        self._restored: dict[Container, Write] = {}

    async def back_up(self, process: Process, *, sharded: bool = True) -> Path:
        path = self._directory / f"{next(self._serials)}.backup"
        await require_ready(process.node.wait_ready, timeout=None)
        # The survivor of two hosts is a minority, and would refuse by default.
        await process.node.backup(path, sharded=sharded, allow_unready=True)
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
                await self.undo_damage(process)
            self._timeline.counts["restores"] += 1
        except CopiesUnreachable as error:
            self._timeline.on_failed_call(process, began, error)

    async def undo_damage(self, process: Process) -> None:
        """Damage some names after a backup, and restore most of them with each option in turn."""
        timeline, random, began = self._timeline, self._random, current_time()
        value = random.choice([Counter, Map, NestedMap, Set])(self._unique("restored"))
        # The restore selects the first table of each kind, and must leave the second alone.
        kinds = ["map"] + ["sharded"] * self._setup.uses_shards
        tables = [Table(kind, self._unique("table")) for kind in kinds * 2]
        selected = tables[: len(kinds)]
        await self._write_tables(process, tables, SAVED)
        for item in sorted(SAVED_ITEMS):
            process.call(value.add, item)
        path = await self.back_up(process)
        await trio.lowlevel.checkpoint_if_cancelled()
        removed = process.call(random.choice([value.remove, value.drop]))
        await self._write_tables(process, tables, DAMAGED)
        await trio.sleep(random.choice([0, 0.5]))
        only, applied = [value.name, *(table.name for table in selected)], set()
        for options in self._draw_options():
            if timeline.has_split_since(began):
                return
            try:
                await process.node.restore(path, only=only, **dict.fromkeys(options, True))
            except BackupError:
                has_counter = isinstance(value, Counter | NestedMap)
                if has_counter and not self._has_ready_majority(began):
                    return  # A19
                raise
            await trio.lowlevel.checkpoint_if_cancelled()
            if "dry_run" not in options:
                applied.update(options)
                self._check_saved(process, value, selected[1:] * ("undelete" in applied), began)
            items = SAVED_ITEMS if "undelete" in applied else SAVED_ITEMS - removed
            if (found := process.call(value.read)) != items:
                self._fail(f"after a restore with {options}, {value} has {found} at {process}")
            undone = {key: SAVED[key] for option in applied for key in UNDONE_KEYS[option]}
            for table in tables:
                found = await process.call_async(table.read, self._timeout)
                await trio.lowlevel.checkpoint_if_cancelled()
                expected = DAMAGED | undone if table in selected else DAMAGED
                if not found.items() <= expected.items() and not timeline.has_split_since(began):
                    self._fail(f"after a restore of {only} with {options}, {table} has {found}")
        self._restored[value] = self._ledger.record_own_updates(process, "restore")

    def _has_ready_majority(self, since: float) -> bool:
        timeline = self._timeline
        if timeline.has_split_since(since - DISCOVERY_SECONDS):
            return False
        return 2 * len(timeline.ready_since(since)) > len(timeline.members_since(since))

    def _draw_options(self) -> list[list[str]]:
        """Return the options of a series of restores, which together undo all damage."""
        first, second = self._sample(UNDONE_KEYS, 2)
        harmless = self._random.choice([[], ["dry_run", first, second]])
        # Repeating an option must change nothing.
        return [harmless, [first], self._random.choice([[second], [first, second]])]

    def _check_saved(self, process: Process, value: Container, tables: list[Table], began) -> None:
        """Check that the disks have the restored `value`, and the undeleted entries of `tables`."""
        self._promises.check_restore(process, value.name)
        for table in () if self._timeline.has_split_since(began) else tables:
            copies = min(COPIES, len(self._timeline.known_to(process, began)))
            entry = Write(process, SAVED["deleted"], began, current_time())
            self._promises.check_sharded_write(table.name, "deleted", entry, copies)

    async def _write_tables(self, process: Process, tables: list[Table], state: dict) -> None:
        for table in tables:
            await process.call_async(table.write, state, self._timeout)
            await trio.lowlevel.checkpoint_if_cancelled()

    async def check_all(self, process: Process) -> None:
        is_known = self._ledger.knowledge_of(process)
        for value, write in self._restored.items():
            if is_known(write) and (found := process.call(value.read)) != SAVED_ITEMS:
                self._fail(f"{value} has {found} instead of {SAVED_ITEMS} at {process}: {write}")
