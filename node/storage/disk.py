"""The state of a node on disk: records in SQLite. No other module touches it.

All records that wait when the disk is free are saved in one transaction, so many writes share one
fsync. A transaction is on the disk when `flush` returns (write-ahead log, synchronous=FULL).

The directory is locked while it is open: two processes with one directory would use one identity.
SQLite locks its own file, but the system drops that lock as soon as this process closes any
descriptor of the file, for example after copying it. So there is a lock file beside it. Versions
without the lock file open the database for themselves alone, which SQLite refuses as long as it is
open here. Programs that only read it, like SQLite's own backup, are let in.

The files of a running node may be copied. `disk_sum.py` finds out whether the copy is whole.

With a disk key, all records are sealed (`sealed.py`) but for those about the database itself.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import logging
import math
import os
import sqlite3
import struct
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import chain
from pathlib import Path
from typing import IO, TypeVar

import trio

from coterie.gossip.statistics import Histogram
from coterie.node.durations import NS
from coterie.node.errors import DiskError, StartError
from coterie.node.log_events import log_event
from coterie.node.node_lock import in_forks, uninterrupted
from coterie.node.storage import checksum as disk_sum
from coterie.node.storage.checksum import Sum, TornError
from coterie.node.storage.encryption import MARK, PLACE_BYTES, DiskKey, SealedError, key_of

log = logging.getLogger("coterie")

T = TypeVar("T")

DELETE = "DELETE FROM records WHERE key IN"
INSERT = "INSERT OR REPLACE INTO records VALUES"
FILE, LOG, JOURNAL, LOCK = "state.db", "state.db-wal", "state.db-journal", "state.lock"
SHARED = "state.db-shm"

PAGES = ("page_count", "freelist_count", "page_size")

HEADER = struct.Struct(">16s 44x i 4x i")
"""The first bytes of SQLite's file: `MAGIC`, `user_version` and `application_id`."""

MAGIC = b"SQLite format 3\0"

IN_USE = b"\0open"
"""The key of a record that is there while a node uses the database. It is no part of the sum."""

LOG_IS_MISSING = (
    "%s is missing, and this data directory was in use: its latest changes are lost here, unless"
    " another program has moved them into state.db"
)

FORMER = "state-0.1.0.db"
"""The file with the data as release 0.1.0 left it, to go back to that."""

MOST_ROWS = 256
"""The most rows in one SQL statement. More saves little time, and takes memory."""

READ_TOGETHER = 1000
"""The sealed records that are in memory at a time, beside those that were opened."""

CLEAN_AFTER = 30.0
"""The most seconds for which SQLite's log keeps a value that was replaced or removed, when no
other program reads the database. Emptying it costs a sync."""

CACHE = 512
"""KiB of pages that SQLite keeps. A node reads its database only when it starts."""

FORK_WAIT = 5.0
"""Limit on the seconds for which a fork waits for a disk that does not answer."""

OTHERS_WAIT = 5000
"""Limit on the milliseconds for which a write waits for other programs that have the database open:
an operator may look into it."""

ELSEWHERE = "another data_dir: the other members still have the data"
SPACE = "space and health of the disk, then start again"
WRITABLE = "a directory that this user may write"
COPY = "a copy made while no node runs, or `coterie backup`"
WHOLE = f"{COPY}, or an empty data_dir"

REMEDIES = {
    sqlite3.SQLITE_CORRUPT: f"{ELSEWHERE}; or {COPY}",
    sqlite3.SQLITE_NOTADB: ELSEWHERE,
    sqlite3.SQLITE_ERROR: ELSEWHERE,  # a database with other tables
    sqlite3.SQLITE_FULL: SPACE,
    sqlite3.SQLITE_IOERR: SPACE,
}
"""What to try when SQLite refuses, by the code of its error; `WRITABLE` for all others."""


@uninterrupted
class Disk:
    """The records of one node. `recovered` has those from before the start."""

    def __init__(self, directory: str | Path, secrets: Sequence[bytes] = ()) -> None:
        """Open or create the database; `StartError` when the directory cannot be used. This blocks
        the event loop for a moment. The first of the `secrets` seals it, and any may have before.
        """
        self._keys = [*map(DiskKey, secrets)]
        self._waiting: dict[bytes, bytes | None] = {}
        self.given = 0
        """The number of calls of `save` so far."""
        self._saved = 0
        self._failure: BaseException | None = None
        self._turn = trio.Lock()
        self._work = trio.Event()
        self._progress = trio.Event()
        # Not one of trio's common threads: blocking calls of the user may occupy all of them.
        self._thread = trio.CapacityLimiter(1)
        self._open = ExitStack()
        self._is_in_use = False
        self.used = 0
        """The bytes that the database takes, without free pages."""
        self.commits = Histogram()
        """How long transactions took."""
        self.committed_at: float | None = None
        """When the last one was on the disk, by trio's clock."""
        self.in_use = threading.Lock()
        """Held while SQLite works: it has locks of its own, and a process that is forked meanwhile
        would wait for them for ever."""
        try:
            with self.in_use:
                self.recovered = self.load(Path(directory))
        except BaseException:
            self.close()
            raise

    def load(self, directory: Path) -> dict[bytes, bytes]:
        """Open the database, and read all of it."""
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock = self._open.enter_context(lock(directory / LOCK))
            key_of(header_in(directory)[1], self._keys)  # SQLite would tidy up as it is closed
            has_log = _check_both_are_there(directory)
            make_private(directory)
            path = (directory / FILE).absolute()
            self._open.callback(_open_here.discard, path)
            _open_here.add(path)
            self._database = sqlite3.connect(
                directory / FILE, timeout=0, isolation_level=None, check_same_thread=False
            )
            self._open.callback(self._end_use)
            self._former = directory / FORMER
            variables = self._database.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)
            self._most_rows = min(MOST_ROWS, variables // 2)  # a key and a value each
            _disks.add(self)
            records = self._read(identity(directory / FILE))
            self._is_in_use = records.pop(IN_USE, None) is not None
            if self._is_in_use and not has_log:
                log.warning(
                    LOG_IS_MISSING, directory / LOG, extra=log_event("data.log_missing", "path")
                )
            self._begin_use()
            files = (directory.absolute() / name for name in (FILE, LOG))
            self._files = {path: identity(path) for path in files}
        except (OSError, sqlite3.Error) as error:
            raise refusal(directory, error) from None
        return records

    def _read(self, place: tuple[int, int]) -> dict[bytes, bytes]:
        execute = self._database.execute
        tables = {name for (name,) in execute("SELECT name FROM sqlite_master")}
        if tables and "records" not in tables:
            raise sqlite3.DatabaseError("state.db is a database of another program")
        key_of(number_in(self._database), self._keys)  # it may be in the log alone
        if not is_locked(self._lock):
            execute("PRAGMA locking_mode=EXCLUSIVE")
        execute("PRAGMA journal_mode=WAL")
        execute("PRAGMA synchronous=FULL")
        execute("PRAGMA secure_delete=ON")  # what was erased is not to be found in free pages
        execute("PRAGMA temp_store=MEMORY")  # nor in files that SQLite makes elsewhere
        execute(f"PRAGMA cache_size={-CACHE}")
        execute("PRAGMA fullfsync=ON")  # for macOS, where fsync stops at the drive's cache
        execute(
            "CREATE TABLE IF NOT EXISTS records (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID"
        )
        self._keep_former()
        seal_former(self._former, self._keys)
        records, self._sum = recover(self._database, place, self._keys)
        self._database.text_factory = bytes  # for `disk_sum.EARLIER`
        execute(f"PRAGMA busy_timeout={OTHERS_WAIT}")
        return records

    def _begin_use(self) -> None:
        """Note in the database itself, and not in its log, that changes may be in the log alone."""
        execute = self._database.execute
        execute(f"{INSERT} (?, ?)", (IN_USE, b""))
        self._is_in_use = True
        self._empty_log()  # if another program reads it, the log stays

    def _end_use(self) -> None:
        """Take that back: SQLite moves all changes into the database as it is closed."""
        try:
            if self._is_in_use:
                self._database.execute(f"{DELETE} (?)", (IN_USE,))
        except sqlite3.Error:  # then the log stays, as after a crash
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._database))
        else:
            self._database.close()

    def _keep_former(self) -> None:
        """Keep what a release until 0.1.0 has written as it is: it cannot read what is written from
        now on.
        """
        execute, kept = self._database.execute, self._former
        some = execute("SELECT 1 FROM records LIMIT 1").fetchone()
        summed = execute("SELECT 1 FROM records WHERE key = ?", (disk_sum.RECORD,)).fetchone()
        if some and not summed and not kept.exists():
            os.close(private(str(kept), os.O_RDWR | os.O_CREAT))
            execute("VACUUM INTO ?", (str(kept),))

    def save(self, records: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Queue these records; they are saved soon, in one transaction."""
        self._waiting.update(records)
        self.given += 1
        self._work.set()

    def has_saved(self, given: int) -> bool:
        """Whether the records of the first `given` calls of `save` are on the disk."""
        return self._saved >= given

    async def run(self) -> None:
        """Save queued records for ever; `DiskError` when that is not possible any more."""
        clean = math.inf
        while True:
            with trio.move_on_at(clean):
                await self._work.wait()
            if self._work.is_set():
                self._work = trio.Event()
                await self.commit()
                clean = min(clean, trio.current_time() + CLEAN_AFTER)
            if trio.current_time() >= clean:
                is_clean = await self.scrub()
                clean = math.inf if is_clean else trio.current_time() + CLEAN_AFTER

    async def flush(self) -> None:
        """Return when all records queued so far are on the disk; `DiskError` when that fails.

        It only waits: `run` does the work, so that an error stops the node, even if no task waits
        here.
        """
        target = self.given
        while not self.has_saved(target):
            if self._failure is not None:
                raise self._failure
            await self._progress.wait()

    async def commit(self) -> None:
        """Save the queued records in one transaction. Once begun, it cannot be cancelled."""
        with trio.CancelScope(shield=True):
            async with self._turn:
                await self._save_waiting()

    async def scrub(self) -> bool:
        """Whether no old value is in the log of the database any more. It waits for no program that
        reads the database: such a program may need the log for hours.
        """
        return await self._alone(self._scrub)

    async def rewrite(self) -> str:
        """Write the database anew, without the file of an earlier release, and return why that
        fails, or "". SQLite overwrites what is removed, but not the copies that were left behind
        when records moved within a page or to another one.
        """
        return await self._alone(self._rewrite)

    async def _alone(self, work: Callable[[], T]) -> T:
        """Run this in the thread of the disk, between two transactions."""
        with trio.CancelScope(shield=True):
            async with self._turn:
                try:
                    result = await trio.to_thread.run_sync(work, limiter=self._thread)
                except RuntimeError:  # no thread can start, as in `write`
                    result = work()
        return result

    def _scrub(self) -> bool:
        with self.in_use:
            return self._empty_log()

    def _empty_log(self) -> bool:
        execute = self._database.execute
        execute("PRAGMA busy_timeout=0")
        try:
            is_busy, _, _ = execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        except sqlite3.OperationalError:  # the disk is full or fails, as the next write will say
            return False
        finally:
            execute(f"PRAGMA busy_timeout={OTHERS_WAIT}")
        return not is_busy

    def _rewrite(self) -> str:
        try:
            with self.in_use:
                self._database.execute("VACUUM")
            self._former.unlink(missing_ok=True)
        except (OSError, sqlite3.Error) as error:
            return str(error)
        return ""

    async def _save_waiting(self) -> None:
        waiting, given = self._waiting, self.given
        try:
            self._waiting = {}
            if waiting:
                began = trio.current_time()
                await self.write(waiting)
                self.committed_at = trio.current_time()
                self.commits.add(round((self.committed_at - began) * NS))
            self._saved = given
        except BaseException as error:
            self._waiting = waiting | self._waiting
            if isinstance(error, DiskError) and self._failure is None:
                log.critical(
                    "the state cannot be saved (%s); try: %s",
                    error.why,
                    error.remedy,
                    extra=log_event("data.unsaved", "reason", "remedy"),
                )
            self._failure = error
            raise
        finally:
            self._progress.set()
            self._progress = trio.Event()

    async def write(self, records: dict[bytes, bytes | None]) -> None:
        """Save records in one transaction, in a thread, because it waits for the disk."""
        try:
            await trio.to_thread.run_sync(self._commit, records, limiter=self._thread)
        except RuntimeError:  # no thread can start: there are too many, or the program ends
            self._commit(records)

    def _commit(self, records: dict[bytes, bytes | None]) -> None:
        sealed = bool(self._keys)
        if sealed:
            records = self._keys[0].seal(records)
        gone = [key for key, value in records.items() if value is None]
        kept = {key: value for key, value in records.items() if value is not None}
        execute = self._database.execute
        try:
            with self.in_use, self._database:  # commits, or rolls back after an error
                execute("BEGIN IMMEDIATE")
                before = self._latest_sum()
                total = before.total + disk_sum.add_up(kept, sealed=sealed)
                for keys in portions([*records], self._most_rows):
                    earlier = execute(f"{disk_sum.EARLIER} ({', '.join('?' * len(keys))})", keys)
                    total -= disk_sum.read(earlier.fetchone()[0], sealed=sealed)
                fresh = Sum(total, records.get(disk_sum.BOOT) or before.boot, self._sum.place)
                kept[disk_sum.RECORD] = fresh.encoded()
                for keys in portions(gone, self._most_rows):
                    execute(f"{DELETE} ({', '.join('?' * len(keys))})", keys)
                for some in portions([*kept.items()], self._most_rows):
                    execute(f"{INSERT} {', '.join(['(?, ?)'] * len(some))}", list(chain(*some)))
            self._check_files()
            pages, free, size = (execute(f"PRAGMA {name}").fetchone()[0] for name in PAGES)
            self.used = (pages - free) * size
        except (OSError, sqlite3.Error) as error:
            what = "the state cannot be saved"
            raise DiskError(what, why=str(error), remedy=remedy(error)) from None

    def _latest_sum(self) -> Sum:
        """The sum over the records that are there. It is read again each time: after an exception,
        this process may not know whether its last transaction has happened.
        """
        select = "SELECT key, value FROM records WHERE key IN (?, ?)"
        found = dict(self._database.execute(select, (disk_sum.RECORD, disk_sum.BOOT)))
        if disk_sum.RECORD in found:
            saved = Sum.decoded(found[disk_sum.RECORD])
            if saved.boot == found.get(disk_sum.BOOT, b""):  # else a release without sums was here
                return saved
        return self._sum

    def _check_files(self) -> None:
        """`DiskError` when the next start would not find what was just written: SQLite goes on
        writing to files that were deleted or moved away.
        """
        for path, opened in self._files.items():
            try:
                there = identity(path) == opened
            except (FileNotFoundError, NotADirectoryError):
                there = False
            except OSError:
                continue  # a process that gave up its rights may write there, and not look
            if not there:
                raise DiskError(
                    "the state cannot be saved",
                    why=f"{path} was deleted or replaced while the node ran",
                    remedy="a data_dir that nothing cleans up, then start again",
                )

    def close(self) -> None:
        """Close the database, which releases the directory."""
        with self.in_use:
            self._open.close()

    def forsake(self) -> None:
        """Let go of the files in a forked child; they belong to its parent.

        The child must not hold the lock when the parent has ended. And it must never close the
        database, not even when it ends itself: SQLite would delete the log that the parent writes.
        """
        self._lock.close()
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._database))
        self._open, self.in_use = ExitStack(), threading.Lock()


_open_here: set[Path] = set()
"""The databases that nodes of this process have open. With any other `close` of such a file, the
system would drop the locks that SQLite has there."""

_disks = in_forks(Disk.forsake)
_waited_for: list[threading.Lock] = []


def _before_fork() -> None:
    locks = [disk.in_use for disk in _disks]
    _waited_for[:] = [lock for lock in locks if lock.acquire(timeout=FORK_WAIT)]


def _after_fork() -> None:
    for each in _waited_for:
        each.release()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork)


def lock(path: Path) -> IO[bytes]:
    """The lock file, locked until it is closed; `BlockingIOError` when another process has it."""
    file = open(path, "ab", opener=private)  # noqa: SIM115  # it stays open
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        raise
    except OSError:  # the file system has no such locks, and SQLite's own has to do
        pass
    return file


def is_locked(file: IO[bytes]) -> bool:
    """Whether `lock` has locked this file; False where the file system has no such locks."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def portions(rows: Sequence[T], most: int) -> Iterator[Sequence[T]]:
    """Split rows for SQL statements. Python's module waits for the interpreter's lock after each
    statement, up to 5 ms when another thread computes, so a statement for each row would take
    minutes. Lengths are powers of two, because the module keeps a statement of each length.
    """
    start = 0
    while rest := len(rows) - start:
        size = 1 << min(rest, most).bit_length() - 1
        yield rows[start : start + size]
        start += size


def recover(
    database: sqlite3.Connection, place: tuple[int, int], keys: Sequence[DiskKey]
) -> tuple[dict[bytes, bytes], Sum]:
    """All records, and their sum. From now on they are sealed with the first key, if there is one.
    `TornError` when the file, which is at `place`, was copied at a bad moment.
    """
    key = key_of(number_in(database), keys)
    records, found, was_copied = read_all(database, place, key)
    if was_copied:  # old pages may also be where no record is, and be written over later
        (state,) = database.execute("PRAGMA quick_check(1)").fetchone()
        if state != "ok":
            raise TornError(f"it was copied while a node wrote: {state}")
    if keys and not is_sealed(database, keys[0]):
        found = seal_anew(database, place, keys[0], records)
    return records, found


def read_all(
    database: sqlite3.Connection, place: tuple[int, int], key: DiskKey | None = None
) -> tuple[dict[bytes, bytes], Sum, bool]:
    """All records, their sum, and whether the file, which is at `place`, was copied since it was
    written. `TornError` when they are not of one moment. The key is that which sealed them.
    """
    if key is None:
        records = dict(database.execute("SELECT key, value FROM records ORDER BY key"))
        if {*map(type, records), *map(type, records.values())} - {bytes}:
            raise sqlite3.DatabaseError("a record that is not made of bytes")
        saved, in_use = records.pop(disk_sum.RECORD, None), records.pop(IN_USE, None)
        found = Sum(disk_sum.add_up(records), records.get(disk_sum.BOOT, b""), place)
    else:
        about = "SELECT key, value FROM records WHERE key IN (?, ?)"
        known = dict(database.execute(about, (disk_sum.RECORD, IN_USE)))
        saved, in_use = known.get(disk_sum.RECORD), known.get(IN_USE)
        records, total = open_all(database, key)
        found = Sum(total, b"", place)
    if in_use is not None:
        records[IN_USE] = in_use
    return records, found, found.check(saved)


def open_all(database: sqlite3.Connection, key: DiskKey) -> tuple[dict[bytes, bytes], int]:
    """All sealed records, in any order, and their sum."""
    select = "SELECT value FROM records WHERE length(key) = ?"
    rows = database.execute(select, (PLACE_BYTES,))
    records, total = dict[bytes, bytes](), 0
    try:
        while some := [value for (value,) in rows.fetchmany(READ_TOGETHER)]:
            total += disk_sum.add_up_sealed(some)
            records.update(key.open(some))
    except (TypeError, struct.error):
        raise sqlite3.DatabaseError("a record that is not sealed") from None
    return records, total


def seal_anew(
    database: sqlite3.Connection,
    place: tuple[int, int],
    key: DiskKey,
    records: Mapping[bytes, bytes],
) -> Sum:
    """Seal these records, which are all that there are, and leave no trace of how they were before.
    Returns their sum.
    """
    execute = database.execute
    rows = key.seal({name: value for name, value in records.items() if name != IN_USE})
    found = Sum(disk_sum.add_up_sealed([value for value in rows.values() if value]), b"", place)
    about: list[tuple[object, object]] = [(MARK, "with a disk key")]
    about += [(disk_sum.RECORD, found.encoded())]
    about += [(IN_USE, b"")] if IN_USE in records else []
    execute("PRAGMA secure_delete=ON")
    execute("PRAGMA temp_store=MEMORY")
    with database:
        execute("BEGIN IMMEDIATE")
        execute("DELETE FROM records")
        for some in portions([*sorted(rows.items()), *about], MOST_ROWS):
            execute(f"{INSERT} {', '.join(['(?, ?)'] * len(some))}", list(chain(*some)))
        execute(f"PRAGMA application_id={key.number}")
        execute("PRAGMA user_version=1")  # until no trace is left, also after a crash
    execute("VACUUM")
    is_busy, _, _ = execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
    if not is_busy:
        execute("PRAGMA user_version=0")
    return found


def seal_former(path: Path, keys: Sequence[DiskKey]) -> None:
    """Seal the file of an earlier release too, if it is there."""
    if keys and path.exists():
        with closing(sqlite3.connect(path, isolation_level=None)) as database:
            if not is_sealed(database, keys[0]):
                recover(database, identity(path), keys)


def is_sealed(database: sqlite3.Connection, key: DiskKey) -> bool:
    """Whether everything in the database is sealed with this key, also in free pages."""
    (has_traces,) = database.execute("PRAGMA user_version").fetchone()
    return number_in(database) == key.number and not has_traces


def unsealed(directories: Iterable[Path], secrets: Sequence[bytes]) -> list[Path]:
    """Those of these directories that the first secret does not seal yet. `StartError` when one is
    sealed with a key that is missing, also when there is no secret.
    """
    keys, found = [*map(DiskKey, secrets)], []
    for directory in directories:
        has_traces, number = header_in(directory)
        try:
            key_of(number, keys)
        except SealedError as error:
            raise refusal(directory, error) from None
        if keys and (number != keys[0].number or has_traces) and (directory / FILE).exists():
            found.append(directory)
    return found


def header_in(directory: Path) -> tuple[int, int]:
    """Whether the database there has traces of how its records were before, and the number of the
    key that sealed it. Zeros where that is not known.
    """
    try:
        path = (directory / FILE).absolute()
        if path in _open_here:
            return 0, 0
        with open(path, "rb") as file:
            magic, has_traces, number = HEADER.unpack(file.read(HEADER.size))
            return (has_traces, number) if magic == MAGIC else (0, 0)
    except (OSError, struct.error):
        return 0, 0


def number_in(database: sqlite3.Connection) -> int:
    """The number of the key that sealed the records; 0 where none did."""
    (number,) = database.execute("PRAGMA application_id").fetchone()
    return int(number)


def _check_both_are_there(directory: Path) -> bool:
    """Whether SQLite's log is there. `TornError` when only that is: SQLite would delete it."""
    database, written = directory / FILE, directory / LOG
    has_log = written.exists()
    if has_log and written.stat().st_size and not (database.exists() and database.stat().st_size):
        raise TornError(f"{LOG} is there, and {FILE} is not")
    return has_log


def read_records(directory: Path, secrets: Sequence[bytes] = ()) -> dict[bytes, bytes] | None:
    """The records in this directory, which are sealed from now on as by a `Disk`; None when another
    process has them open.
    """
    keys, path = [*map(DiskKey, secrets)], directory / FILE
    try:
        with (
            lock(directory / LOCK),
            closing(sqlite3.connect(path, isolation_level=None)) as database,
        ):
            key_of(number_in(database), keys)
            seal_former(directory / FORMER, keys)
            records, _ = recover(database, identity(path), keys)
            if records.pop(IN_USE, None) is not None:
                # SQLite moves all changes into the database as it is closed.
                database.execute(f"{DELETE} (?)", (IN_USE,))
            return records
    except BlockingIOError:
        return None


def is_used(directory: Path) -> bool:
    """Whether another process has the state in this directory open."""
    try:
        lock(directory / LOCK).close()
    except BlockingIOError:
        return True
    except OSError:  # there is no such directory yet, or `Disk` says what is wrong with it
        pass
    return False


def private(path: str, flags: int) -> int:
    """Open a file, and create it for this user alone."""
    return os.open(path, flags, 0o600)


def make_private(directory: Path) -> None:
    """Let no other user read the database, which has the member's signing key. SQLite would create
    the file for all to read, and gives its log the same mode.
    """
    os.close(private(str(directory / FILE), os.O_RDWR | os.O_CREAT))
    for name in (FILE, LOG, JOURNAL, SHARED, LOCK, FORMER):
        with suppress(FileNotFoundError, PermissionError):  # files of another user stay as they are
            path = directory / name
            path.chmod(path.stat().st_mode & 0o700)


def identity(path: Path) -> tuple[int, int]:
    """Device and inode: other numbers mean another file."""
    found = path.stat()
    return found.st_dev, found.st_ino


def code_of(error: Exception) -> int:
    """The code of an error of SQLite, without its details. Those that have none come from Python's
    module, and are about the contents.
    """
    return getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT) & 0xFF


def refusal(directory: Path, error: OSError | sqlite3.Error) -> StartError:
    """Why a data directory cannot be used, and what to try."""
    why, what_helps = str(error), remedy(error)
    if isinstance(error, BlockingIOError) or code_of(error) == sqlite3.SQLITE_BUSY:
        why, what_helps = "another process uses it", "another --data-dir"
    elif isinstance(error, FileExistsError | NotADirectoryError):
        why, what_helps = "there is a file in its place", "another --data-dir"
    what = f"the data directory {str(directory)!r} cannot be used"
    return StartError(what, why=why, remedy=what_helps)


def remedy(error: OSError | sqlite3.Error) -> str:
    """What to try after this error."""
    if isinstance(error, SealedError):
        return error.remedy
    if isinstance(error, OSError):
        full = error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EIO)
        return SPACE if full else WRITABLE
    if isinstance(error, TornError):
        return WHOLE
    return REMEDIES.get(code_of(error), WRITABLE)
