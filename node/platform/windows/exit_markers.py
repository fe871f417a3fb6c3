"""Exit markers on Windows, whose named pipes cannot be in a directory.

A marker is an empty file that its process keeps locked, and the other processes poll the lock.
Unlike a process ID, a lock cannot pass to another program. The file cannot be deleted while a
watcher has it open, so a process that exits gracefully first writes a byte to the file.
"""

import os
import sys
from pathlib import Path
from selectors import BaseSelector, DefaultSelector

from coterie.node.platform.windows.files import open_file, write_at
from coterie.node.platform.windows.locks import lock, lock_at_start, prepare_to_close, unlock

assert sys.platform == "win32"

_RETIRED = b"\n"


def create_marker(path: Path, temporary: Path) -> int:
    fd = open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
    try:
        # Another process may be probing the new file.
        lock_at_start(fd)
    except OSError:
        os.close(fd)
        raise
    return fd


def retire_marker(fd: int, path: Path) -> None:
    try:
        write_at(fd, _RETIRED, 0)
    finally:
        prepare_to_close(fd)
        os.close(fd)
    # If a watcher has the file open, the next process to start deletes the file.
    path.unlink()


def is_marker(path: Path) -> bool:
    return path.is_file() and path.stat().st_size <= len(_RETIRED)


def open_live_marker(path: Path) -> int | None:
    fd = open_file(path, os.O_RDONLY)
    is_alive = False
    try:
        is_alive = is_marker_alive(fd)
    finally:
        if not is_alive:
            os.close(fd)
    return fd if is_alive else None


def is_marker_alive(fd: int) -> bool:
    try:
        # With a shared lock, the watchers do not mistake each other for the marker's process.
        lock(fd, shared=True)
    except BlockingIOError:
        return True
    unlock(fd)
    return False


def is_marker_retired(fd: int, path: Path) -> bool:
    return os.fstat(fd).st_size > 0


def selector_descriptor(selector: DefaultSelector) -> int | None:
    return None


def can_select_markers(selector: BaseSelector, temporary: Path) -> bool:
    return False
