"""Files of other programs, which are replaced as a whole where that is possible."""

from __future__ import annotations

import errno
import os
import signal
from pathlib import Path

from coterie.node.errors import NodeError
from coterie.node.storage.atomic_file import WholeFile

MODE = 0o644
"""The mode of a new file."""

FIXED = errno.EBUSY, errno.EXDEV, errno.EROFS, errno.EACCES, errno.EPERM
"""Why a file can be written, and not be replaced: it is mounted, as in a container; its folder is
read-only, or another user's; or its owner would change."""

ENDING = signal.SIGTERM, signal.SIGINT, signal.SIGHUP


def check_place(path: Path) -> None:
    """`NodeError` when there can be no such file."""
    folder = os.path.dirname(os.path.realpath(path))
    if not os.path.isdir(folder):
        raise NodeError(f"{str(path)!r} cannot be written", why=f"there is no folder {folder!r}")
    if path.exists() and not path.is_file():
        raise NodeError(f"{str(path)!r} is no file that could be replaced")


def holds(path: Path, content: bytes) -> bool:
    """Whether there is a file with this content."""
    return path.is_file() and path.read_bytes() == content


def write(path: Path, content: bytes) -> None:
    """Give a file this content. Its owner and its mode stay."""
    if not path.is_file():
        _substitute(path, content, None, MODE)
        return
    former = path.stat()
    try:
        _substitute(path, content, former, former.st_mode)
    except OSError as error:
        if error.errno not in FIXED:
            raise
        if os.access(path, os.W_OK):
            _write_in_place(path, content)
        else:  # another user made it, in a folder of this one
            _substitute(path, content, None, former.st_mode)


def _substitute(path: Path, content: bytes, former: os.stat_result | None, mode: int) -> None:
    file = WholeFile(path)
    try:
        file.write(content)
        file.resemble(former, mode)
        file.finish()
    finally:
        file.discard()


def _write_in_place(path: Path, content: bytes) -> None:
    """Write a file that cannot be replaced; it is as before when the disk has no room."""
    former = path.read_bytes()
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ENDING)  # not between two parts of it
    file = os.open(path, os.O_RDWR)
    try:
        _fill(file, content)
    except OSError:
        _fill(file, former)
        raise
    finally:
        os.close(file)
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _fill(file: int, content: bytes) -> None:
    os.lseek(file, 0, os.SEEK_SET)
    length, left = len(content), content
    while left:
        left = left[os.write(file, left) :]
    os.ftruncate(file, length)
    os.fsync(file)
