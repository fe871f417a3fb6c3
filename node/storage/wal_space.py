"""Reserves the space that SQLite's write-ahead log needs for a copy of the whole database.

A check of the free space is not enough. All members of a host wipe their databases at the same
moment, so each could find enough space, and together they would fill the file system. A member
therefore allocates the space before it starts. SQLite ignores the zeros at the end of the log.
"""

import errno
import os
import shutil
from contextlib import suppress
from pathlib import Path

NO_SPACE_REASON = "there is not enough free space to rewrite state.db"

MIN_SPARE_BYTES = 1024 * 1024
SPARE_FRACTION = 0.1
"""This fraction of the copy's size stays free for the log's headers and for other writers."""


def reserve_wal_space(wal: Path, size: int) -> None:
    """Extend the file `wal` by `size` bytes, or raise `OSError` if too little would stay free."""
    spare = max(MIN_SPARE_BYTES, int(SPARE_FRACTION * size))
    # A process that has dropped its privileges can write only through SQLite's open descriptor.
    with suppress(PermissionError):
        free = shutil.disk_usage(wal.parent).free
        if free < size + spare or not _allocate(wal, size, spare):
            raise OSError(f"{NO_SPACE_REASON}: {size + spare} bytes are needed, {free} are free")


def _allocate(wal: Path, size: int, spare: int) -> bool:
    """Allocate the space if the platform can. Return False if another process has just taken it."""
    if not hasattr(os, "posix_fallocate"):
        return True
    # SQLite holds no POSIX lock on this file, so closing a second descriptor is harmless.
    with open(wal, "r+b") as file:
        end = file.seek(0, os.SEEK_END)
        try:
            os.posix_fallocate(file.fileno(), end, size)
            has_space = shutil.disk_usage(wal.parent).free >= spare
        except OSError as error:
            has_space = error.errno not in (errno.ENOSPC, errno.EDQUOT)
        if not has_space:
            file.truncate(end)
        return has_space
