"""Describes the file system that holds a path."""

import os
from pathlib import Path

from coterie.node.platform.windows.api import kernel32 as _kernel32

_DRIVE_REMOTE = 4


def file_system_type(path: Path) -> str | None:
    """Return "smb" for a share or a mapped drive, because SMB is the protocol of nearly all."""
    try:
        root = Path(os.path.realpath(path)).anchor
    except OSError:
        return None
    return "smb" if _kernel32.GetDriveTypeW(root) == _DRIVE_REMOTE else None


def lacks_inodes(path: Path) -> bool:
    return False
