"""Users, owners and permissions on Linux and macOS."""

import os
import pwd
import shlex
import stat
import sys
from contextlib import suppress
from pathlib import Path

PUBLIC_FILE_MODE = 0o600
"""The mode with which to create a file that `copy_permissions` will open to other users."""

_ROOT = 0
_ACL_ATTRIBUTE = "system.posix_acl_access"


def user_id() -> int:
    """Return the `st_uid` of this process's own files."""
    return os.geteuid()


def is_root() -> bool:
    """Return whether this process can give files to other users."""
    return os.geteuid() == _ROOT


def user_name(user: int) -> str:
    """Return the name of `user`, or raise `KeyError`."""
    return pwd.getpwuid(user).pw_name


def is_accessible(path: Path) -> bool:
    """Return whether this process may read and write `path`."""
    return os.access(path, os.R_OK | os.W_OK, effective_ids=True)


def is_world_readable(path: str | Path) -> bool:
    """Return whether every user may read the file `path`."""
    return bool(os.stat(path).st_mode & stat.S_IROTH)


def is_open_to_others(path: Path, status: os.stat_result) -> bool:
    """Return whether other users have access to `path`, whose status is `status`."""
    return bool(status.st_mode & 0o077)


def restrict_to_user(path: Path, mode: int) -> None:
    """Deny all other users access to `path`. The owner keeps its rights from `mode`."""
    path.chmod(mode & 0o700)


def restrict_wal(database: Path) -> None:
    """Make the WAL and the WAL index of the open, private SQLite `database` private too.

    SQLite already gives both files the mode of the database.
    """


def copy_permissions(
    fd: int, path: str, original: str, previous: os.stat_result | None, mode: int
) -> None:
    """Give the file `path`, which is open as `fd`, `mode` and the owner and ACL of `original`.

    `previous` is the status of `original`, or None to leave the owner as it is.
    """
    current = os.fstat(fd)
    if previous and (current.st_uid, current.st_gid) != (previous.st_uid, previous.st_gid):
        os.fchown(fd, previous.st_uid, previous.st_gid)
    os.fchmod(fd, stat.S_IMODE(mode))
    # The old file may have no ACL, and only Linux has these functions.
    if sys.platform == "linux":
        with suppress(OSError, AttributeError):
            os.setxattr(fd, _ACL_ATTRIBUTE, os.getxattr(original, _ACL_ATTRIBUTE))


def inherit_owner(fd: int, path: Path) -> None:
    """Give `path`, which root has created and opened as `fd`, to the owner of its directory."""
    # Some file systems and containers do not allow a change of owner.
    with suppress(OSError):
        parent = path.parent.stat()
        if parent.st_uid != _ROOT:
            os.fchown(fd, parent.st_uid, parent.st_gid)
            # In a container, root may lack the capability to use the files of other users.
            if not is_accessible(path):
                os.fchown(fd, _ROOT, -1)


def inherit_directory_owner(path: Path) -> None:
    """Give the directory `path`, which root has created, to the owner of its parent."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    inherit_owner(fd, path)
    os.close(fd)


def restrict_command(path: str | Path) -> str:
    """Return the command with which an operator makes the file `path` private, for a hint."""
    return "chmod 600"


def change_owner_command(directory: Path) -> str:
    """Return the command with which an operator gives `directory` to this user, for a hint."""
    return f"chown -R {user_id()} {shlex.quote(str(directory))}"


def switch_user_command(user: int) -> str:
    """Return the command with which an operator runs a program as `user`, for a hint."""
    return f"sudo -u '#{user}'"
