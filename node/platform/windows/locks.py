"""File locks on Windows.

The remarks on `LockFileEx` in Microsoft's documentation state the rules that this module follows:

* A lock is mandatory: no other handle can read the locked bytes. A lock may lie beyond the end of
  the file.
* After a process has died or closed a file, the system may take a while to release the locks.
"""

import ctypes
import errno
import msvcrt
import sys
import time
from contextlib import suppress
from ctypes import byref, c_size_t, c_uint32, c_void_p
from typing import IO

from coterie.node.platform.windows.api import check, kernel32

assert sys.platform == "win32"

LOCK_RELEASE_SECONDS = 1.0
CLOSE_DROPS_SQLITE_LOCKS = False

_LOCK_RETRY_SECONDS = 0.02

_LOCKED_BYTE = 2**62
"""No file has this byte, so a lock on it leaves the whole content readable."""

_LOCKFILE_FAIL_IMMEDIATELY = 1
_LOCKFILE_EXCLUSIVE_LOCK = 2
_ERROR_LOCK_VIOLATION = 33


class _Overlapped(ctypes.Structure):
    _fields_ = (
        ("internal", c_size_t * 2),
        ("offset_low", c_uint32),
        ("offset_high", c_uint32),
        ("event", c_void_p),
    )


def _position(offset: int) -> _Overlapped:
    high, low = divmod(offset, 2**32)
    return _Overlapped(offset_low=low, offset_high=high)


def _handle(file: IO[bytes] | int) -> c_void_p:
    return c_void_p(msvcrt.get_osfhandle(file if isinstance(file, int) else file.fileno()))


def _lock(file: IO[bytes] | int, offset: int, flags: int) -> None:
    # `msvcrt.locking` has no shared locks.
    flags |= _LOCKFILE_FAIL_IMMEDIATELY
    is_locked = kernel32.LockFileEx(_handle(file), flags, 0, 1, 0, byref(_position(offset)))
    if not is_locked and ctypes.get_last_error() == _ERROR_LOCK_VIOLATION:
        raise BlockingIOError(errno.EAGAIN, "another process has locked the file")
    check(is_locked)


def _unlock(file: IO[bytes] | int, offset: int) -> None:
    check(kernel32.UnlockFileEx(_handle(file), 0, 1, 0, byref(_position(offset))))


def lock(file: IO[bytes] | int, *, shared: bool = False) -> None:
    """Lock `file`. Unlike on Unix, an exclusive lock also fails if `file` itself has the lock."""
    _lock(file, _LOCKED_BYTE, 0 if shared else _LOCKFILE_EXCLUSIVE_LOCK)


def lock_at_start(file: IO[bytes] | int) -> None:
    for _ in range(round(LOCK_RELEASE_SECONDS / _LOCK_RETRY_SECONDS)):
        with suppress(BlockingIOError):
            lock(file)
            return
        time.sleep(_LOCK_RETRY_SECONDS)
    lock(file)


def unlock(file: IO[bytes] | int) -> None:
    _unlock(file, _LOCKED_BYTE)


def prepare_to_close(file: IO[bytes] | int) -> None:
    # The file may have no lock, or may already be closed.
    with suppress(OSError, ValueError):
        unlock(file)


def lock_byte(fd: int, offset: int) -> None:
    _lock(fd, offset, _LOCKFILE_EXCLUSIVE_LOCK)


def unlock_byte(fd: int, offset: int) -> None:
    _unlock(fd, offset)


def set_description_lock(file: IO[bytes], span: range, *, is_locked: bool) -> bool:
    return False
