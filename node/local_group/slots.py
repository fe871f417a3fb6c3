"""The files by which the processes of one application on one machine find each other.

Each process has a *place* in its group: the lowest free number. It keeps the file of that name
locked as long as it runs, and writes its address there. The system releases the lock of a process
that is killed. So a newcomer knows all that run, and none of them has to live on.

    gate       locked for a moment by a process that starts
    secret     the secret of the group, as `coterie keygen` prints it
    1, 2, …    the places
    port-…     locked by the member that listens at the common port: see `common_port.py`
    runs-…     the pipe of each process, by which others notice its end: see `named_pipes.py`

A group has these files in several folders (`group_folders.py`). A process writes to all that it can
use, and reads all. What was deleted is written again by those that run.
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from typing import IO, NamedTuple

import trio

from coterie.gossip import Address
from coterie.gossip.members.membership import MAX_MEMBERS
from coterie.node.errors import StartError
from coterie.node.key_derivation import as_key, new_secret
from coterie.node.local_group.runtime_dirs import group_folders, login_folder, make_private
from coterie.node.node_lock import in_forks, uninterrupted

GATE_PATIENCE = 1.0
"""Seconds that a process waits for the gate. It is locked for about a millisecond, unless the
process that holds it was stopped. Then the others go on without it: the worst is a place that is
passed over, or a second secret, and the older secret wins.
"""

GATE_PAUSE = 0.002
"""Seconds between two tries of the gate."""

PLACES_MAX = MAX_MEMBERS
"""The most processes of a group: a cluster has no more members."""

ADDRESS_BYTES = 96
"""The size of an address in its file. It never changes, so a reader sees all of it or nothing."""


class Secret(NamedTuple):
    """The secret of a group. The least one wins."""

    made: int
    """When it was made, in nanoseconds since 1970: the time of its file."""
    text: bytes


class Folder:
    """One folder of a group, and the files that this process keeps locked there."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._files: dict[str, IO[bytes]] = {}
        _folders.add(self)

    def lock(self, name: str) -> bool:
        """Lock a file until `release`; False when another process has it."""
        if name not in self._files:
            file = _locked(self.path / name)
            if file is None:
                return False
            self._files[name] = file
        return True

    def release(self, *names: str) -> None:
        """Release these files, or all."""
        for name in names or list(self._files):
            if name in self._files:
                _release(self._files.pop(name))

    def forsake(self) -> None:
        """Let go of all files in a forked child; the locks stay with its parent."""
        while self._files:
            self._files.popitem()[1].close()

    def renew(self, number: int) -> None:
        """Lock the files again that were deleted. If a newcomer has our number here, another file
        takes the address.
        """
        for name in self._lost():
            self.release(name)
            if not name.isdigit():
                self.lock(name)
        if not any(map(str.isdigit, self._files)):
            next(n for n in count(number) if self.lock(str(n)))

    def watched(self) -> list[str]:
        """The files that other processes have to find."""
        return [f"{self.path}/{name}" for name in ("secret", *self._files)]

    def _lost(self) -> list[str]:
        files = self._files.items()
        return [
            name for name, file in files if identity(self.path / name) != identity(file.fileno())
        ]

    def write(self, address: str) -> None:
        """Write the address of this process."""
        text = f"{address} {network()}".encode().ljust(ADDRESS_BYTES)
        for name, file in self._files.items():
            if name.isdigit():
                os.pwrite(file.fileno(), text, 0)

    def addresses(self) -> Iterator[Address]:
        """The addresses of the other processes that run, in the same network."""
        for path in sorted(self.path.iterdir()):
            if not path.name.isdigit() or path.name in self._files:
                continue
            file = _locked(path)
            if file is not None:
                _release(file)
                continue
            address, _, where = path.read_bytes().decode(errors="replace").strip().rpartition(" ")
            with suppress(ValueError):
                if where == network():
                    yield Address.parse(address)

    def secret(self) -> Secret | None:
        """The secret in this folder; None where there is none, or only a part of one."""
        try:
            path = self.path / "secret"
            made, text = path.stat().st_mtime_ns, path.read_bytes().strip()
        except OSError:
            return None
        return None if as_key(text) is None else Secret(made, text)

    def share_secret(self, secret: Secret) -> None:
        """Replace another secret at once, so that no process reads a part of it."""
        own = self.secret()
        if own is not None and own.text == secret.text:
            return
        path = self.path / f"secret-{os.getpid()}"
        try:
            with open(path, "wb", opener=_private) as file:
                file.write(secret.text + b"\n")
            os.utime(path, ns=(secret.made, secret.made))
            path.replace(self.path / "secret")
        finally:
            path.unlink(missing_ok=True)


@uninterrupted
class Places:
    """The places of one application, as this process sees and takes them."""

    def __init__(self, application: str) -> None:
        self.number = 0
        """The place of this process; 0 before it has one."""
        self._application = application
        self._folders: dict[Path, Folder] = {}
        self._seen: dict[str, object] = {}

    def folders(self) -> list[Path]:
        """The folders that this process can use."""
        return list(self._folders)

    @asynccontextmanager
    async def gate(self) -> AsyncIterator[None]:
        """Find the folders, and keep other processes from taking places until the end of the block.
        `StartError` when no folder can be used.
        """
        deadline = trio.current_time() + GATE_PATIENCE
        troubles: dict[Path, OSError] = {}
        paths = group_folders(self._application)
        for path in self._folders.keys() - paths:
            self._drop(path)
        known: list[Path] = []
        try:
            for path in paths:
                try:
                    make_private(path)
                    if any(map(path.samefile, known)):  # one that is mounted twice
                        continue
                    known.append(path)
                    folder = self._folders.setdefault(path, Folder(path))
                    with trio.move_on_at(deadline):
                        while not folder.lock("gate"):  # noqa: ASYNC110  # there is no event for it
                            await trio.sleep(GATE_PAUSE)
                except OSError as error:
                    troubles[path] = error
                    self._drop(path)
            self._check(troubles)
            yield
            self._seen = self._look()
        finally:
            self._release("gate")

    def secret(self, known: Secret | None) -> Secret:
        """The secret of the group: the oldest in any folder, or the one `known` here if that is
        older. It is made where there is none, and all folders have it afterwards.
        """
        found = [folder.secret() for folder in self._folders.values()]
        there = [secret for secret in (known, *found) if secret is not None]
        oldest = min(there) if there else Secret(time.time_ns(), new_secret().encode())
        self._in_each(lambda folder: folder.share_secret(oldest))
        return oldest

    def take(
        self, address: Address, also: Callable[[int], bool], former: Sequence[int] = ()
    ) -> None:
        """Take the lowest place that is free in all folders, and for which `also` returns True: a
        `former` one, if there are such.
        """

        def is_taken(number: int) -> bool:
            if self.lock(str(number)):
                if also(number):
                    return True
                self._release(str(number))
            return False

        self.number = next(filter(is_taken, (*former, *range(1, PLACES_MAX + 1))), 0)
        if not self.number:
            raise StartError(f"{self._application!r} has {PLACES_MAX:,} processes, and no place")
        self._in_each(lambda folder: folder.write(str(address)))

    def renew(self, address: Address) -> None:
        """Take the same place again in folders that are new or were deleted."""
        self._in_each(lambda folder: folder.renew(self.number))
        self._in_each(lambda folder: folder.write(str(address)))

    def others(self) -> list[Address]:
        """The addresses of the other processes that run."""
        found: dict[Address, None] = {}
        self._in_each(lambda folder: found.update(dict.fromkeys(folder.addresses())))
        return list(found)

    def lock(self, name: str) -> bool:
        """Lock a file in all folders; False, and none is locked, when another process has one."""
        locked: list[bool] = []
        self._in_each(lambda folder: locked.append(all(locked) and folder.lock(name)))
        if not all(locked):
            self._release(name)
        return all(locked)

    def _release(self, name: str) -> None:
        for folder in self._folders.values():
            folder.release(name)

    @property
    def changed(self) -> bool:
        """Whether a file was deleted or replaced since the last `gate`, or the user has logged in.
        This is asked all the time, so it looks at these files only.
        """
        return any(identity(path) != seen for path, seen in self._seen.items())

    def _look(self) -> dict[str, object]:
        paths = [path for folder in self._folders.values() for path in folder.watched()]
        login = login_folder()
        if identity(login) is None:
            paths.append(login)
        return {path: identity(path) for path in paths}

    def _in_each(self, act: Callable[[Folder], None]) -> None:
        """Do this in each folder, and give up those where it fails, as on a full disk."""
        troubles = {}
        for path, folder in list(self._folders.items()):
            try:
                act(folder)
            except OSError as error:
                troubles[path] = error
                self._drop(path)
        self._check(troubles)

    def _drop(self, path: Path) -> None:
        if path in self._folders:
            self._folders.pop(path).release()

    def _check(self, troubles: Mapping[Path, OSError]) -> None:
        if not self._folders:
            reasons = [f"{path}: {error.strerror or error}" for path, error in troubles.items()]
            raise StartError(
                f"the processes of {self._application!r} have no folder to find each other",
                why="; ".join(reasons),
                remedy="XDG_RUNTIME_DIR=DIR, with a directory that this user alone may write",
            )

    def close(self) -> None:
        """Release the place."""
        for path in list(self._folders):
            self._drop(path)
        self.number = 0


_folders = in_forks(Folder.forsake)


def _private(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NOFOLLOW, 0o600)


def _locked(path: Path) -> IO[bytes] | None:
    """The file, created if need be and locked until it is closed; None when it is locked."""
    file = os.fdopen(_private(str(path), os.O_RDWR | os.O_CREAT), "r+b", buffering=0)
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        return None
    except BaseException:
        file.close()
        raise
    return file


def _release(file: IO[bytes]) -> None:
    with file:
        fcntl.flock(file, fcntl.LOCK_UN)  # a forked process may still have the file open


def identity(file: Path | str | int) -> tuple[int, int, int] | None:
    """What tells a file from the one that replaces it; None when there is none."""
    try:
        found = os.stat(file)
    except OSError:
        return None
    return found.st_dev, found.st_ino, found.st_mtime_ns


def network() -> str:
    """The network of this process: an address means nothing in that of another container."""
    found = identity(Path("/proc/self/ns/net"))
    return str(found[1] if found else 0)
