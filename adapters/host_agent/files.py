"""The files through which the workers of an application find, start and retain their agent.

    agent-N.sock         the agent's socket
    agent-N.lock         locked by the agent for as long as it runs
    agent-N.start        locked by the process that is starting an agent
    agent-N.workers-F    has a shared lock from each worker with the fingerprint F

N identifies the network namespace, and F is a hash of a worker's settings and version of coterie.
The files are mirrored in all of the application's runtime directories, because a process may see
only some of them. Only the current user can access those directories.

Counting connections would not tell the agent whether it has workers. After the reload of an idle
site, no worker has connected yet, so the agent would exit and take the sessions with it. A worker
therefore locks its file as soon as it calls `use`, and forked workers inherit the lock.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from coterie.node.errors import StartError
from coterie.node.local_group.runtime_dirs import group_directories, make_private, network_namespace
from coterie.node.unix import fcntl

SOCKET, AGENT_LOCK, START_LOCK, WORKERS = "sock", "lock", "start", "workers-"


def paths_of(application: str, kind: str) -> list[Path]:
    """Return the path of the file `kind` in each usable runtime directory.

    Raises:
        StartError: No directory is usable.
    """
    directories: dict[object, Path] = {}
    problems = []
    for directory in group_directories(application):
        try:
            make_private(directory)
            # A directory may be mounted at two paths.
            directories.setdefault(identity_of(directory), directory)
        except OSError as error:
            problems.append(f"{directory}: {error.strerror or error}")
    if not directories:
        raise StartError(
            f"the host agent of {application!r} has no usable runtime directory",
            why="; ".join(problems),
            remedy="set XDG_RUNTIME_DIR to a directory that only this user can write to",
        )
    name = f"agent-{network_namespace()}.{kind}"
    return [directory / name for directory in directories.values()]


def identity_of(file: Path | int) -> tuple[int, int] | None:
    """Return the device and the inode of `file`, or None if it does not exist."""
    try:
        status = os.stat(file)
    except OSError:
        return None
    return status.st_dev, status.st_ino


class OpenFile:
    """A file descriptor for `flock`. It tolerates a daemon that closes all of its descriptors."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        self._identity = identity_of(self._descriptor)

    @property
    def is_current(self) -> bool:
        """Whether the descriptor is still open, and the path still leads to the same file."""
        return self._identity == identity_of(self._descriptor) == identity_of(self.path)

    def flock(self, operation: int) -> bool:
        """Apply `operation`, and return False if another process has a conflicting lock."""
        try:
            fcntl.flock(self._descriptor, operation | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def close(self) -> None:
        """Close the descriptor. A forked child that has inherited it keeps the lock."""
        if self._identity == identity_of(self._descriptor):
            os.close(self._descriptor)


class MirroredLock:
    """A lock on the file `kind` in all runtime directories."""

    def __init__(self, application: str, kind: str, *, is_shared: bool = False) -> None:
        self._application = application
        self._kind = kind
        self._operation = fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX
        self._files: dict[Path, OpenFile] = {}

    @property
    def is_intact(self) -> bool:
        """Whether none of the locked files has been deleted."""
        return all(file.is_current for file in self._files.values())

    def acquire(self) -> bool:
        """Lock the files, including any that were deleted. Return False if one of them is taken."""
        for path in paths_of(self._application, self._kind):
            if (held := self._files.get(path)) is not None and held.is_current:
                continue
            if (stale := self._files.pop(path, None)) is not None:
                stale.close()
            # A full directory does no harm while another directory works.
            with suppress(OSError):
                file = OpenFile(path)
                if not (file.flock(self._operation) and file.is_current):
                    file.close()
                    return False
                self._files[path] = file
        return True

    def release(self) -> None:
        """Release the lock. Forked children keep only a shared lock."""
        while self._files:
            _, file = self._files.popitem()
            if self._operation == fcntl.LOCK_EX:
                file.flock(fcntl.LOCK_UN)
            file.close()


class WorkerLocks:
    """Lets the agent see which fingerprints the running workers have."""

    def __init__(self, application: str) -> None:
        self._prefixes = paths_of(application, WORKERS)
        self._files: dict[object, OpenFile] = {}
        """The files stay open, so that the agent still sees the locks on a deleted file."""

    def fingerprints(self) -> set[str]:
        """Return the fingerprints of the running workers, and delete the files of other workers."""
        for prefix in self._prefixes:
            with suppress(OSError):
                for name in os.listdir(prefix.parent):
                    if name.startswith(prefix.name):
                        self._open(prefix.with_name(name))
        for identity, file in list(self._files.items()):
            # An exclusive lock is granted only if no worker holds its shared lock.
            if file.flock(fcntl.LOCK_EX):
                if file.is_current:
                    file.path.unlink(missing_ok=True)
                self._files.pop(identity).close()
        return {file.path.name.rpartition(WORKERS)[2] for file in self._files.values()}

    def _open(self, path: Path) -> None:
        if (identity := identity_of(path)) not in self._files:
            self._files[identity] = OpenFile(path)
