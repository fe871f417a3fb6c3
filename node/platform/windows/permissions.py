"""Users and access control lists (ACLs) on Windows.

`os.stat` reports neither owners nor permissions: every file has the `st_uid` 0, and looks
world-readable. This module reads an ACL as text, in the format of "ACE Strings" in Microsoft's
documentation.
"""

import os
import re
import sys
from contextlib import suppress
from pathlib import Path

from coterie.node.platform.windows.api import private_acl, read_acl, user_sid, write_acl

assert sys.platform == "win32"

PUBLIC_FILE_MODE = 0o666
"""A new file inherits the ACL of its directory."""

_WORLD_SIDS = {
    "WD": "S-1-1-0",
    "IU": "S-1-5-4",
    "AU": "S-1-5-11",
    "BU": "S-1-5-32-545",
}
"""The groups of all users by their abbreviations: Everyone, Interactive, Authenticated Users and
Users. See "Well-known SIDs" in Microsoft's documentation.
"""

_ALLOW_ENTRY_PATTERN = re.compile(r"\(A;(?P<flags>\w*);(?P<rights>\w*);;;(?P<trustee>[\w-]+)\)")

_READ_MASK = 0x9000_0001
"""GENERIC_READ, GENERIC_ALL and FILE_READ_DATA."""

_READ_RIGHTS = frozenset({"GR", "GA", "FR", "FA", "CC"})
"""The abbreviations that include a bit of `_READ_MASK`."""

_NO_ACL = "NO_ACCESS_CONTROL"
"""Marks a file without an ACL, to which everyone has full access."""

_PROTECTED_PREFIX = "D:P"
"""Starts an ACL that inherits no entries from the directory."""


def user_id() -> int:
    return 0


def is_root() -> bool:
    return False


def user_name(user: int) -> str:
    return os.environ["USERNAME"]


def is_accessible(path: Path) -> bool:
    return os.access(path, os.R_OK | os.W_OK)


def _allows_reading(rights: str) -> bool:
    if rights.startswith("0x"):
        return bool(int(rights, 16) & _READ_MASK)
    return not _READ_RIGHTS.isdisjoint(re.findall("..", rights))


def _world_readers(path: str | Path) -> list[str]:
    """Return the SIDs of the groups of all users that may read `path`."""
    try:
        acl = read_acl(path)
    except OSError:
        # Pipes, devices and some file systems have no permissions.
        return []
    if _NO_ACL in acl:
        return [_WORLD_SIDS["WD"]]
    readers = []
    for entry in _ALLOW_ENTRY_PATTERN.finditer(acl):
        is_inherit_only = "IO" in re.findall("..", entry["flags"])
        sid = _WORLD_SIDS.get(entry["trustee"])
        if sid is not None and not is_inherit_only and _allows_reading(entry["rights"]):
            readers.append(sid)
    return list(dict.fromkeys(readers))


def is_world_readable(path: str | Path) -> bool:
    return bool(_world_readers(path))


def is_open_to_others(path: Path, status: os.stat_result) -> bool:
    return is_world_readable(path)


def restrict_to_user(path: Path, mode: int) -> None:
    # Some file systems have no permissions, and the files of other users cannot be changed.
    with suppress(OSError):
        # Keep an ACL that is already private. Otherwise, an administrator who opens the directory
        # of a service would lock the service out.
        if not read_acl(path).startswith(_PROTECTED_PREFIX) or is_world_readable(path):
            write_acl(path, private_acl())


def restrict_wal(database: Path) -> None:
    """Restrict both files, which have inherited the ACL of the directory."""
    for suffix in ("-wal", "-shm"):
        restrict_to_user(Path(f"{database}{suffix}"), 0o600)


def copy_permissions(
    fd: int, path: str, original: str, previous: os.stat_result | None, mode: int
) -> None:
    """Copy only the ACL."""
    # There may be no old file, and some file systems have no permissions.
    with suppress(OSError):
        write_acl(path, read_acl(original))


def inherit_owner(fd: int, path: Path) -> None:
    pass


def inherit_directory_owner(path: Path) -> None:
    pass


def restrict_command(path: str | Path) -> str:
    # "/inheritance:r" removes only inherited entries. See "icacls" in Microsoft's documentation.
    removals = "".join(f" /remove:g *{sid}" for sid in _world_readers(path))
    return f'icacls "{path}" /inheritance:r /grant:r *{user_sid()}:F{removals}'


def change_owner_command(directory: Path) -> str:
    return f'icacls "{directory}" /setowner *{user_sid()} /t'


def switch_user_command(user: int) -> str:
    return "runas"
