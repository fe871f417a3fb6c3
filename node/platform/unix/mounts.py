"""Describes the file system that holds a path."""

import os
import re
from pathlib import Path
from typing import NamedTuple

_MOUNT_TABLE = Path("/proc/self/mountinfo")

_MOUNT_LINE = re.compile(rb"^(\d+) (\d+) \S+ \S+ ([^ \n]+) .*? - (\S+)", re.MULTILINE)


class _Mount(NamedTuple):
    id: bytes
    parent_id: bytes
    point: str
    type: str


def file_system_type(path: Path) -> str | None:
    """Return the type of the mount of `path`, such as "nfs4", or None if it is unknown.

    `path` need not exist.
    """
    try:
        table = _MOUNT_TABLE.read_bytes()
        real = Path(os.path.realpath(path))
    except OSError:
        return None
    mounts = [
        _Mount(mount_id, parent_id, _unescape(point), _unescape(kind))
        for mount_id, parent_id, point, kind in _MOUNT_LINE.findall(table)
    ]
    enclosing = [mount for mount in mounts if real.is_relative_to(mount.point)]
    # The longest mount point would be wrong, because a later mount hides all mounts below its own
    # mount point. The last line would be wrong too, because a moved mount may follow its children.
    parent_ids = {mount.parent_id for mount in enclosing}
    innermost = [mount for mount in enclosing if mount.id not in parent_ids]
    # A mount on top of the root hides nothing from a running process.
    visible = [mount for mount in innermost if mount.point != "/"] or innermost
    return visible[-1].type if visible else None


def _unescape(field: bytes) -> str:
    """Decode a field of the mount table, which has octal escapes for spaces and backslashes."""
    return os.fsdecode(re.sub(rb"\\([0-3][0-7]{2})", lambda code: bytes([int(code[1], 8)]), field))


def lacks_inodes(path: Path) -> bool:
    """Return whether the file system of `path` has reached its limit on the number of files."""
    try:
        status = os.statvfs(path)
    except OSError:
        return False
    # A file system without such a limit reports 0 for both numbers.
    return status.f_files > 0 and status.f_favail == 0
