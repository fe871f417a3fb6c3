"""Tells of processes that have ended, as soon as the system knows it.

Each process of a group has a named pipe in the folders of the group, which it holds open for as
long as it runs. Nothing is written to it. The others have it open for reading, and the system wakes
them when no process holds it any more: also that of a process in another container, and not that of
one that only stands still. Nothing wakes them before that.

A process that ends in order removes its pipes first, since it has said itself that it leaves. Those
of one that was killed are removed by the next one that starts.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from selectors import EVENT_READ, DefaultSelector
from weakref import WeakSet

import trio

from coterie.node.node_lock import uninterrupted

PREFIX = "runs-"
"""What begins the name of a pipe, before the replica of its process."""

WATCHED_MAX = 64
"""The most processes that one watches, each with an open file. Of more, it watches those that
follow it in the order of their pipes, so that each is watched by as many."""


@uninterrupted
class Pipes:
    """The pipes of one application, as this process sees and holds them."""

    def __init__(self, folders: Callable[[], Iterable[Path]]) -> None:
        """`folders()` are those that the processes of the application share."""
        self._folders = folders
        self._name = ""
        self._held: dict[int, Path] = {}
        """Our own, by file descriptor. Those that were deleted stay open: others may have them."""
        self._watched: dict[str, int] = {}
        self._selector = DefaultSelector()
        self._changed = trio.Event()
        _pipes.add(self)

    def hold(self, replica: str) -> None:
        """Show that the process with this replica runs, in each folder that does not show it."""
        self._name = PREFIX + replica
        for folder in self._folders():
            with suppress(OSError):  # not every file system has pipes: then members have to probe
                if (folder / self._name).exists():
                    continue
                _clean(folder)
                path = folder / f"new-{replica}"
                os.mkfifo(path, 0o600)
                self._held[os.open(path, os.O_RDWR | os.O_NONBLOCK)] = folder / self._name
                path.rename(folder / self._name)  # so it is never there without its process

    async def run(self, has_ended: Callable[[str], object]) -> None:
        """Call `has_ended` with the replica of each process that ends, for ever."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._look_on)
            while True:
                await trio.lowlevel.wait_readable(self._selector.fileno())
                for replica in self._ended():
                    has_ended(replica)

    def look(self) -> None:
        """A process may have started: look which are there, at the next switch of tasks."""
        self._changed.set()

    async def _look_on(self) -> None:
        while True:
            self._changed = trio.Event()
            self._watch()
            await self._changed.wait()

    def _watch(self) -> None:
        """Watch the processes that follow this one."""
        there: dict[str, Path] = {}
        for folder in self._folders():
            with suppress(OSError):
                there |= {name: folder / name for name in _names(folder)}
        there.pop(self._name, None)
        watched: dict[str, int] = {}
        for name in sorted(there, key=lambda name: (name < self._name, name)):
            with suppress(OSError):  # it has just been removed, or we may open no more files
                file = self._watched.get(name)
                if file is None and (file := _open(there[name])) is not None:
                    self._selector.register(file, EVENT_READ, there[name])
                if file is not None:
                    watched[name] = file
            if len(watched) == WATCHED_MAX:
                break
        for name in self._watched.keys() - watched.keys():
            self._forget(name)
        self._watched = watched

    def _ended(self) -> list[str]:
        """The replicas of the processes that have ended without removing their pipes."""
        paths: list[Path] = [key.data for key, _ in self._selector.select(0)]
        for path in paths:
            self._forget(path.name)
        self.look()  # others follow now
        return [path.name.removeprefix(PREFIX) for path in paths if path.exists()]

    def _forget(self, name: str) -> None:
        file = self._watched.pop(name)
        self._selector.unregister(file)
        os.close(file)

    def close(self) -> None:
        """End in order."""
        for path in self._held.values():
            with suppress(OSError):
                path.unlink()
        self.forsake()

    def forsake(self) -> None:
        """Let go of all files, as a forked child has to: its parent goes on with them."""
        for file in (*self._held, *self._watched.values()):
            os.close(file)
        self._held, self._watched = {}, {}
        self._selector.close()


def _names(folder: Path) -> list[str]:
    return [name for name in os.listdir(folder) if name.startswith(PREFIX)]


def _clean(folder: Path) -> None:
    """Remove the pipes of processes that were killed."""
    for name in _names(folder):
        with suppress(FileNotFoundError):
            file = _open(folder / name)
            if file is None:
                (folder / name).unlink()
            else:
                os.close(file)


def _open(path: Path) -> int | None:
    """A pipe, open for reading; None when no process holds it."""
    file = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
    try:
        os.read(file, 1)
    except BlockingIOError:  # a process could still write
        return file
    os.close(file)
    return None


_pipes: WeakSet[Pipes] = WeakSet()


def _after_fork() -> None:
    for pipes in list(_pipes):
        pipes.forsake()


os.register_at_fork(after_in_child=_after_fork)
