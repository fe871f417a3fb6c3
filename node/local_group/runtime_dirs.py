"""The folders in which the processes of one application of one user find each other.

No one folder is there for all processes of a user at all times. Only a login sets XDG_RUNTIME_DIR;
/run/user/UID exists from the first login to the last logout; /tmp is cleaned, and many services
have one of their own; /dev/shm is emptied with the last logout. So a group has a folder in each of
these places, with the same files.
"""

from __future__ import annotations

import os
import re
import stat
import tempfile
from contextlib import suppress
from functools import lru_cache
from hashlib import blake2b
from pathlib import Path

SHARED = ("/tmp", "/dev/shm")  # noqa: S108
"""Folders of all users; `make_private` checks what is in them."""

SHORT = re.compile(r"[a-z0-9_-]{1,40}")
"""Names of applications that serve as names of folders, also where `A` and `a` are one file."""


@lru_cache(64)
def folder_name(application: str) -> str:
    """The name of an application's folder: no two applications have the same."""
    if SHORT.fullmatch(application):
        return application
    readable = re.sub(r"[^A-Za-z0-9_-]+", "-", application)[:32].strip("-")
    digest = blake2b(application.encode(errors="surrogatepass"), digest_size=12).hexdigest()
    return f"{readable or 'application'}.{digest}"


def group_folders(application: str) -> list[Path]:
    """The folders of an application, whether they exist or not, each once and always in this order.
    A process may be unable to use some of them.
    """
    user = os.geteuid()
    runtime = [os.environ.get("XDG_RUNTIME_DIR", ""), login_folder()]
    found = [os.path.join(os.path.realpath(at), "coterie") for at in runtime if _is_own(at, user)]
    found += [f"{at}/coterie-{user}" for at in SHARED if os.access(at, os.W_OK | os.X_OK)]
    if not found:
        with suppress(FileNotFoundError):  # a container that can write almost nowhere
            found.append(f"{tempfile.gettempdir()}/coterie-{user}")
    name = folder_name(application)
    return [Path(folder, name) for folder in dict.fromkeys(found)]


def login_folder() -> str:
    """The folder that this user has while logged in, under systemd."""
    return f"/run/user/{os.geteuid()}"


def _is_own(folder: str, user: int) -> bool:
    """Whether a folder is this user's. After `su`, XDG_RUNTIME_DIR may be that of another one."""
    if not os.path.isabs(folder):
        return False
    with suppress(OSError):
        return os.stat(folder).st_uid == user
    return False


def make_private(folder: Path) -> None:
    """Create a folder and the one above it for this user alone. `PermissionError` when another user
    has made it first, or when it is a link: both could show the secret to others.
    """
    for path in (folder.parent, folder):
        with suppress(FileExistsError):
            path.mkdir(mode=0o700)
        found = path.lstat()
        if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid():
            raise PermissionError(f"{path} is not a folder of this user")
        if found.st_mode & 0o077:
            path.chmod(0o700)
