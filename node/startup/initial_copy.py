"""Fills a new subdirectory with the replicated data of another process on this host.

Copying records costs half as much as a download, and costs the running processes nothing. The copy
precedes the join, so it cannot delay a probe either. The node then starts as if it had stopped at
the moment of the snapshot. It has its own identity, because only the store's records are copied.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from shutil import disk_usage

from coterie.crdt.store.formats import CONTEXT_RECORD
from coterie.gossip.lifecycle.saved_state import summarize, summary_keys
from coterie.gossip.persistence import CLOCK_KEY, DATA_PREFIX, IDENTITY_KEY, SAVE_TIME_KEY
from coterie.node.local_group.shared_data_dir import RECOVERY_ERRORS, SharedDataDir
from coterie.node.storage.disk import Disk
from coterie.node.storage.encryption import DiskKey
from coterie.node.storage.files import DATABASE_FILE
from coterie.node.storage.snapshot import read_snapshot
from coterie.node.system import gc_paused

MIN_COPIED_BYTES = 2 * 1024 * 1024
"""The data in a smaller database is downloaded within a few tenths of a second."""


async def copy_initial_data(disk: Disk, shared_dir: SharedDataDir) -> None:
    """Commit the data of a running process to `disk` and add it to `recovered`, if `disk` is new.

    After an error, `disk` stays empty, and the node downloads the data instead.
    """
    if IDENTITY_KEY in disk.recovered or DATA_PREFIX + CONTEXT_RECORD in disk.recovered:
        return
    source = max(shared_dir.in_use, key=_database_size, default=None)
    if source is None or _database_size(source) < MIN_COPIED_BYTES:
        return
    with suppress(*RECOVERY_ERRORS), gc_paused():
        # Unlike a download, the copy is in both the WAL and the database for a moment. The other
        # processes may be copying too, and a full disk would stop those that are running.
        if disk_usage(source).free < 2 * _database_size(source) * (1 + len(shared_dir.in_use)):
            return
        # Like a restart, this thread reads the records itself. The C library has a heap for each
        # thread, and the store could not reuse the memory of records that a worker had allocated.
        records = _read_store(source, shared_dir.secrets)
        await disk.write(dict(records))
        disk.recovered.update(records)
    # The WAL has grown to the size of the data.
    await disk.scrub()


def _database_size(directory: Path) -> int:
    with suppress(OSError):
        return (directory / DATABASE_FILE).stat().st_size
    return 0


def _read_store(directory: Path, secrets: Sequence[bytes]) -> dict[bytes, bytes]:
    """Return the store's records, or nothing if shards may account for the database's size."""
    disk_keys = list(map(DiskKey, secrets))
    if summarize(read_snapshot(directory, disk_keys, summary_keys())).has_shards:
        return {}
    records = read_snapshot(directory, disk_keys)
    # The time of the save shows which writes preceded the deadline of their name, and the clock's
    # record shows that the clock has not been set since.
    prefixes = DATA_PREFIX, SAVE_TIME_KEY, CLOCK_KEY
    return {key: value for key, value in records.items() if key.startswith(prefixes)}
