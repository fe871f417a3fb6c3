"""Tells a flush that has failed from a flush that is not possible.

A file outside the data directory may be on a read-only file system, in an unreadable directory, or
gone. None of these may stop the caller, but a failing or full disk must.
"""

import errno
from collections.abc import Iterator
from contextlib import contextmanager

DISK_FAILURES = (errno.EIO, errno.ENOSPC, errno.EDQUOT)


@contextmanager
def ignore_impossible_flush() -> Iterator[None]:
    """Suppress each `OSError`, unless it means that the disk has not stored the data."""
    try:
        yield
    except OSError as error:
        if error.errno in DISK_FAILURES:
            raise
