"""Updates a file that another program reads, atomically where the file system allows it."""

from __future__ import annotations

import errno
import os
from pathlib import Path

from coterie.cli import signals
from coterie.node.configuration.user_files import MAX_FILE_BYTES, read_bytes
from coterie.node.errors import NodeError
from coterie.node.storage.atomic_file import AtomicFile, sync_file

NEW_FILE_MODE = 0o644

CANNOT_REPLACE_ERRNOS = errno.EBUSY, errno.EXDEV, errno.EROFS, errno.EACCES, errno.EPERM
"""Errors which mean that a file cannot be replaced, although it may still be writable: the file is
a mount point (common in containers), its directory is read-only or belongs to another user, or its
owner cannot be preserved.
"""

TERMINATION_SIGNALS = signals.available("SIGTERM", "SIGINT", "SIGHUP")


def check_destination(path: Path) -> None:
    """Raise `NodeError` if `path` has no parent directory or is not a regular file."""
    directory = os.path.dirname(os.path.realpath(path))
    if not os.path.isdir(directory):
        raise NodeError(f"cannot write {str(path)!r}", why=f"no such directory: {directory!r}")
    if path.exists() and not path.is_file():
        raise NodeError(f"cannot replace {str(path)!r}: it is not a regular file")


def has_content(path: Path, content: bytes) -> bool:
    return path.is_file() and path.stat().st_size == len(content) and path.read_bytes() == content


def write(path: Path, content: bytes) -> None:
    """Write `content` to `path`, preserving the owner and mode of an existing file."""
    if not path.is_file():
        _replace_atomically(path, content, None, NEW_FILE_MODE)
        return
    previous = path.stat()
    try:
        _replace_atomically(path, content, previous, previous.st_mode)
    except OSError as error:
        if error.errno not in CANNOT_REPLACE_ERRNOS:
            raise
        if os.access(path, os.W_OK):
            _write_in_place(path, content)
        else:
            # The file belongs to another user but the directory is ours, so replace the file
            # without preserving its owner.
            _replace_atomically(path, content, None, previous.st_mode)


def _replace_atomically(
    path: Path, content: bytes, previous: os.stat_result | None, mode: int
) -> None:
    file = AtomicFile(path)
    try:
        file.write(content)
        file.copy_permissions(previous, mode)
        file.finish()
    finally:
        file.discard()


def _write_in_place(path: Path, content: bytes) -> None:
    """Overwrite a file that cannot be replaced. If writing fails, restore the old content."""
    previous = read_bytes(path, len(content) + MAX_FILE_BYTES)
    # Block termination signals, so that they cannot leave the file half written.
    with signals.blocked(TERMINATION_SIGNALS), path.open("r+b", buffering=0) as file:
        try:
            _overwrite(file.fileno(), content)
        except OSError:
            _overwrite(file.fileno(), previous)
            raise


def _overwrite(file: int, content: bytes) -> None:
    os.lseek(file, 0, os.SEEK_SET)
    length, remaining = len(content), content
    while remaining:
        remaining = remaining[os.write(file, remaining) :]
    os.ftruncate(file, length)
    sync_file(file)
