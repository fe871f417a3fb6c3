"""The parts of a data directory that the processes of a group share.

Each process has a part of its own, `1`, `2`, …, and keeps `1.lock` locked beside it. Where fewer
run than before, a part has no process, and it may hold a write that had not reached any other. One
process, which has locked `unused.lock`, looks for such parts. For each with something new it runs a
member until another one holds that data.
"""

from __future__ import annotations

import logging
import re
import sqlite3
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path

import trio

from coterie.crdt import BoundedCounter, CausalContext, CrdtError, HybridClock, Store
from coterie.gossip.persistence import Persistence
from coterie.node.errors import NodeError
from coterie.node.local_group.slots import Folder, identity
from coterie.node.log_events import log_event
from coterie.node.node_lock import uninterrupted
from coterie.node.storage.disk import FILE, LOG, is_used, read_records, unsealed

log = logging.getLogger("coterie")

SETTLED = 5.0
"""Seconds after the start of a node before it looks at the parts: those that start with it have
taken theirs."""

AGAIN = 60.0
"""Seconds between two looks at the parts that have changed."""

PART = re.compile("(fork-)?[0-9]+")
"""The names of parts. Those of forked processes are in the directory of the first one."""

TROUBLES = (OSError, sqlite3.Error, CrdtError, NodeError, RuntimeError)
"""Errors after which a part is left as it is. trio raises the last one if no thread can start."""


Context = Callable[[], CausalContext]
Run = Callable[[int], Awaitable[None]]


@uninterrupted
class Parts:
    """The parts of one directory, as one process sees them."""

    def __init__(self, directory: Path, secrets: Sequence[bytes] = ()) -> None:
        """The first of these secrets seals the parts."""
        self._directory = directory
        self._secrets = secrets
        self._locks = Folder(directory)
        self._seen: dict[Path, object] = {}
        """The unused parts, as they were when nothing in them was new."""
        self._number = 0

    def take(self, number: int) -> bool:
        """Take the part of this number; False when another process has it."""
        with suppress(OSError):  # `Disk` says what is wrong with the directory
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            if not self._locks.lock(f"{number}.lock"):
                return False
            if is_used(self.path(number)):  # by a node without an application
                self._locks.release(f"{number}.lock")
                return False
        self._number = number
        return True

    def path(self, number: int) -> Path:
        """The directory of a part. 0 is the whole one: a node without an application may have left
        its data there.
        """
        return self._directory / str(number) if number else self._directory

    def seal(self) -> None:
        """Seal what earlier starts have left in parts that no process uses, but for the own one,
        which its `Disk` seals. `StartError`, and nothing changes, when a key is missing for any
        part, also when there is no secret.
        """
        names = []
        with suppress(OSError):  # `Disk` says what is wrong with the directory
            names = sorted(path.name for path in self._directory.iterdir())
        parts = [self._directory / name for name in names if PART.fullmatch(name)]
        for part in unsealed([self._directory, *parts], self._secrets):
            if part != self.path(self._number):
                self._seal(part)

    def _seal(self, part: Path) -> None:
        lock = f"{part.name}.lock"  # its next process has it before it opens the part
        is_numbered = part.name.isdecimal() and part != self._directory
        if is_numbered and not self._locks.lock(lock):
            return
        try:
            read_records(part, self._secrets)
        except TROUBLES as error:
            log.warning(
                "%s has no process, and cannot be sealed: %s",
                part,
                error,
                extra=log_event("data.part_unusable", "path", "reason"),
            )
        finally:
            if is_numbered:
                self._locks.release(lock)

    async def bring_in(self, context: Context, run: Run) -> None:
        """Look for unused parts for ever. `context` gives what this node has seen, and `run` runs a
        member with a part until another one holds its data.
        """
        await trio.sleep(SETTLED)
        while True:
            numbers: list[int] = []
            with suppress(OSError):  # the node itself notices when its directory is gone
                numbers = self.numbers() if self._locks.lock("unused.lock") else []
            async with trio.open_nursery() as nursery:
                for number in numbers:  # at once: a shard may need the copies of several
                    nursery.start_soon(self._look_at, number, context, run)
            await trio.sleep(AGAIN)

    def numbers(self) -> list[int]:
        """The parts of other processes that have data, in order."""
        names = list[str]()
        with suppress(OSError):  # `Disk` says what is wrong with the directory
            names = [path.name for path in self._directory.iterdir()]
        numbers = [0, *sorted(int(name) for name in names if name.isdecimal())]
        return [n for n in numbers if n != self._number and (self.path(n) / FILE).exists()]

    async def _look_at(self, number: int, context: Context, run: Run) -> None:
        part, lock = self.path(number), f"{number}.lock"
        if _state_of(part) == self._seen.get(part) or not self._locks.lock(lock):
            return
        try:
            found = await trio.to_thread.run_sync(_look_into, part, self._secrets)
            if found is None:
                return
            held, has_more = found
            if has_more or not context().covers(held):
                log.info(
                    "%s has no process, and something that others lack: bringing in",
                    part,
                    extra=log_event("data.part_found", "path"),
                )
                await run(number)
        except TROUBLES as error:
            log.warning(
                "%s has no process, and cannot be brought in: %s",
                part,
                error,
                extra=log_event("data.part_unusable", "path", "reason"),
            )
        finally:
            self._locks.release(lock)
        self._seen[part] = _state_of(part)

    def close(self) -> None:
        """Release the part."""
        self._locks.release()
        self._number = 0  # the next run takes its place anew


def _state_of(part: Path) -> object:
    """What changes with each write to the state there."""
    return identity(part / FILE), identity(part / LOG)


def _look_into(part: Path, secrets: Sequence[bytes]) -> tuple[CausalContext, bool] | None:
    """What the state in this part has seen, and whether there is more that only a member with this
    part can hand on: rights of bounded counters, and shards. None while a process uses it.
    """
    records = read_records(part, secrets)
    if records is None:
        return None
    store, persistence = Store("reader", HybridClock()), Persistence(records)
    has_shards = bool(persistence.take_shards())
    persistence.load_into(store)
    former = persistence.former_replicas()
    counters = (counter for counter in store.every(BoundedCounter) if counter is not None)
    has_rights = any(counter.rights_of(replica) for counter in counters for replica in former)
    return store.context, has_shards or has_rights
