"""Detects that a process of the group has exited, as soon as the OS knows.

Each process creates a named pipe in the group's runtime directories and keeps it open for as long
as it runs, without ever writing to it. The other processes open the pipe for reading, and the OS
wakes them with EOF when its last writer is gone. This works across containers, needs no polling,
and never mistakes a paused process for a dead one. Only where the selector does not report EOF on a
named pipe, as with kqueue on macOS, are the pipes polled.

On a graceful shutdown, a process removes its pipes before closing them, because it has already
announced that it is leaving. The pipes of a killed process are removed by the next process to
start.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from selectors import EVENT_READ, DefaultSelector

import trio

from coterie.node.concurrency.node_lock import reset_in_forked_child, uninterrupted

PIPE_PREFIX = "runs-"
"""A pipe's name is this prefix followed by the replica ID of its process."""

MAX_WATCHED_PROCESSES = 64
"""Each watched process costs a file descriptor. In a larger group, a process watches only its
successors in the circular order of pipe names, so every process has the same number of watchers.
"""

POLL_INTERVAL_SECONDS = 0.1
"""How often to read the pipes if the selector does not report EOF."""


@uninterrupted
class ExitWatcher:
    """Owns this process's pipes, and watches the pipes of the rest of its group."""

    def __init__(self, get_directories: Callable[[], Iterable[Path]]) -> None:
        """Watch the runtime directories that `get_directories` returns."""
        self._get_directories = get_directories
        self._name = ""
        self._held: dict[int, Path] = {}
        """This process's pipes, by file descriptor. Deleted pipes stay open, because other
        processes may still be watching them.
        """
        self._watched: dict[str, int] = {}
        self._selector = DefaultSelector()
        self._must_poll = False
        self._changed = trio.Event()
        _watchers.add(self)

    def create_pipes(self, replica: str) -> None:
        """Create the pipe for `replica` in every directory that does not have it."""
        self._name = PIPE_PREFIX + replica
        for directory in self._get_directories():
            # Some file systems do not support named pipes. Members then rely on probes to detect
            # the exit.
            with suppress(OSError):
                if (directory / self._name).exists():
                    continue
                _remove_stale_pipes(directory)
                path = directory / f"new-{replica}"
                self._must_poll = not _selector_reports_eof(path)
                os.mkfifo(path, 0o600)
                self._held[os.open(path, os.O_RDWR | os.O_NONBLOCK)] = directory / self._name
                # Rename the pipe only once it is open, so that it never appears without a writer.
                path.rename(directory / self._name)

    async def run(self, on_exit: Callable[[str], object]) -> None:
        """Call `on_exit` with the replica ID of each killed process, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._rescan_loop)
            while True:
                if self._must_poll:
                    await trio.sleep(POLL_INTERVAL_SECONDS)
                else:
                    await trio.lowlevel.wait_readable(self._selector.fileno())
                for replica in self._collect_killed():
                    on_exit(replica)

    def rescan(self) -> None:
        """Schedule a rescan of the directories, because a process may have started."""
        self._changed.set()

    async def _rescan_loop(self) -> None:
        while True:
            self._changed = trio.Event()
            self._watch()
            await self._changed.wait()

    def _watch(self) -> None:
        """Update the set of watched pipes to this process's successors."""
        paths: dict[str, Path] = {}
        for directory in self._get_directories():
            with suppress(OSError):
                paths |= {name: directory / name for name in _pipe_names(directory)}
        paths.pop(self._name, None)
        watched: dict[str, int] = {}
        for name in sorted(paths, key=lambda name: (name < self._name, name)):
            # The pipe may have just been removed, or this process may be out of file descriptors.
            with suppress(OSError):
                fd = self._watched.get(name)
                if fd is None and (fd := _open_if_alive(paths[name])) is not None:
                    self._selector.register(fd, EVENT_READ, paths[name])
                if fd is not None:
                    watched[name] = fd
            if len(watched) == MAX_WATCHED_PROCESSES:
                break
        for name in self._watched.keys() - watched.keys():
            self._unwatch(name)
        self._watched = watched

    def _collect_killed(self) -> list[str]:
        """Return the replica IDs of the processes that exited without removing their pipes."""
        if self._must_poll:
            keys = [key for key in self._selector.get_map().values() if not _has_writer(key.fd)]
        else:
            keys = [key for key, _ in self._selector.select(0)]
        paths: list[Path] = [key.data for key in keys]
        for path in paths:
            self._unwatch(path.name)
        # The set of successors has changed.
        if paths:
            self.rescan()
        return [path.name.removeprefix(PIPE_PREFIX) for path in paths if path.exists()]

    def _unwatch(self, name: str) -> None:
        fd = self._watched.pop(name)
        self._selector.unregister(fd)
        os.close(fd)

    def close(self) -> None:
        """Remove and close this process's pipes, which signals a graceful exit."""
        for path in self._held.values():
            with suppress(OSError):
                path.unlink()
        self.close_descriptors()

    def close_descriptors(self) -> None:
        """Close all descriptors but leave the pipes in place, as a forked child must."""
        for fd in (*self._held, *self._watched.values()):
            os.close(fd)
        self._held = {}
        self._watched = {}
        self._selector.close()


def _pipe_names(directory: Path) -> list[str]:
    return [name for name in os.listdir(directory) if name.startswith(PIPE_PREFIX)]


def _remove_stale_pipes(directory: Path) -> None:
    """Remove the pipes left behind by killed processes."""
    for name in _pipe_names(directory):
        with suppress(FileNotFoundError):
            if not stat.S_ISFIFO((directory / name).lstat().st_mode):
                continue
            fd = _open_if_alive(directory / name)
            if fd is None:
                (directory / name).unlink()
            else:
                os.close(fd)


def _open_if_alive(path: Path) -> int | None:
    """Open a pipe for reading. Returns None if the pipe has no writer."""
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
    if stat.S_ISFIFO(os.fstat(fd).st_mode) and _has_writer(fd):
        return fd
    os.close(fd)
    return None


def _has_writer(fd: int) -> bool:
    try:
        os.read(fd, 1)
    except BlockingIOError:
        # The read would have returned EOF if there were no writer.
        return True
    return False


def _selector_reports_eof(path: Path) -> bool:
    """Test with a temporary pipe at `path` whether the selector reports the loss of its writer."""
    with ExitStack() as stack:
        os.mkfifo(path, 0o600)
        stack.callback(path.unlink)
        selector = stack.enter_context(DefaultSelector())
        reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        stack.callback(os.close, reader)
        selector.register(reader, EVENT_READ)
        os.close(os.open(path, os.O_WRONLY | os.O_NONBLOCK))
        return bool(selector.select(0))


_watchers = reset_in_forked_child(ExitWatcher.close_descriptors)
