"""Exit markers on Linux and macOS: files that show whether their process is still running.

A marker is a named pipe that its process keeps open without ever writing to it. The other processes
open the pipe for reading, and get EOF when its last writer is gone. A process that exits gracefully
removes its pipe before closing it.
"""

import os
import stat
from contextlib import ExitStack
from pathlib import Path
from selectors import EVENT_READ, BaseSelector, DefaultSelector


def create_marker(path: Path, temporary: Path) -> int:
    """Create the marker `path`, and return the descriptor that keeps the marker alive.

    `temporary` is an unused path in the same directory.
    """
    os.mkfifo(temporary, 0o600)
    fd = os.open(temporary, os.O_RDWR | os.O_NONBLOCK)
    try:
        # Rename the pipe only once it is open, so that it never appears without a writer.
        temporary.rename(path)
    except OSError:
        os.close(fd)
        raise
    return fd


def retire_marker(fd: int, path: Path) -> None:
    """Close this process's marker in the way that signals a graceful exit."""
    try:
        path.unlink()
    finally:
        os.close(fd)


def is_marker(path: Path) -> bool:
    """Return whether `path` is a marker, and not a file of the user with a similar name."""
    return stat.S_ISFIFO(path.lstat().st_mode)


def open_live_marker(path: Path) -> int | None:
    """Open another process's marker. Return None if that process has exited."""
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
    if stat.S_ISFIFO(os.fstat(fd).st_mode) and is_marker_alive(fd):
        return fd
    os.close(fd)
    return None


def is_marker_alive(fd: int) -> bool:
    """Return whether the process of the marker from `open_live_marker` is still running."""
    try:
        os.read(fd, 1)
    except BlockingIOError:
        # The read would have returned EOF if there were no writer.
        return True
    return False


def is_marker_retired(fd: int, path: Path) -> bool:
    """Return whether the process of a marker has exited gracefully, given that it has exited."""
    return not path.exists()


def selector_descriptor(selector: DefaultSelector) -> int | None:
    """Return the descriptor that is readable when `selector` has events, if there is one."""
    return selector.fileno()


def can_select_markers(selector: BaseSelector, temporary: Path) -> bool:
    """Return whether the empty `selector` would report an exit, using the unused path `temporary`.

    With kqueue on macOS, the selector does not report EOF on a named pipe.
    """
    with ExitStack() as stack:
        os.mkfifo(temporary, 0o600)
        stack.callback(temporary.unlink)
        reader = os.open(temporary, os.O_RDONLY | os.O_NONBLOCK)
        stack.callback(os.close, reader)
        selector.register(reader, EVENT_READ)
        os.close(os.open(temporary, os.O_WRONLY | os.O_NONBLOCK))
        return bool(selector.select(0))
