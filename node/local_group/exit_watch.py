"""Detects that a process of the group has exited, as soon as the OS knows.

Each process creates an exit marker in the group's runtime directories, and keeps it open for as
long as it runs. The other processes open the marker, and the OS tells them when its process is
gone; see `exit_markers.py` in `node/platform`. This works across containers, and never mistakes a
paused process for a dead one. On Linux, the selector reports the exit. On macOS and Windows, the
markers are polled.

On a graceful shutdown, a process retires its markers, because it has already announced that it is
leaving. The markers of a killed process are removed by the next process to start.
"""

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from selectors import EVENT_READ, DefaultSelector

import trio

from coterie.node import platform
from coterie.node.concurrency.node_lock import reset_in_forked_child, uninterrupted

MARKER_PREFIX = "runs-"
"""A marker's name is this prefix followed by the replica ID of its process."""

MAX_WATCHED_PROCESSES = 64
"""Each watched process costs a file descriptor. In a larger group, a process watches only its
successors in the circular order of marker names, so every process has the same number of watchers.
"""

POLL_INTERVAL_SECONDS = 0.1
"""How often to check the markers if the selector does not report exits."""


@uninterrupted
class ExitWatcher:
    """Owns this process's markers, and watches the markers of the rest of its group."""

    def __init__(self, get_directories: Callable[[], Iterable[Path]]) -> None:
        """Watch the runtime directories that `get_directories` returns."""
        self._get_directories = get_directories
        self._name = ""
        self._held: dict[int, Path] = {}
        """This process's markers, by file descriptor. Deleted markers stay open, because other
        processes may still be watching them.
        """
        self._watched: dict[str, int] = {}
        self._selector = DefaultSelector()
        self._selector_fd = platform.selector_descriptor(self._selector)
        self._must_poll = self._selector_fd is None
        self._changed = trio.Event()
        _watchers.add(self)

    def create_markers(self, replica: str) -> None:
        """Create the marker for `replica` in every directory that does not have it."""
        self._name = MARKER_PREFIX + replica
        for directory in self._get_directories():
            # Some file systems do not support markers. Members then rely on probes to detect
            # the exit.
            with suppress(OSError):
                if (directory / self._name).exists():
                    continue
                _remove_stale_markers(directory)
                temporary = directory / f"new-{replica}"
                with DefaultSelector() as selector:
                    self._must_poll = not platform.can_select_markers(selector, temporary)
                path = directory / self._name
                self._held[platform.create_marker(path, temporary)] = path

    async def run(self, on_exit: Callable[[str], object]) -> None:
        """Call `on_exit` with the replica ID of each killed process, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._rescan_loop)
            while True:
                if self._must_poll:
                    await trio.sleep(POLL_INTERVAL_SECONDS)
                else:
                    assert self._selector_fd is not None
                    await trio.lowlevel.wait_readable(self._selector_fd)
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
        """Update the set of watched markers to this process's successors."""
        paths: dict[str, Path] = {}
        for directory in self._get_directories():
            with suppress(OSError):
                paths |= {name: directory / name for name in _marker_names(directory)}
        paths.pop(self._name, None)
        watched: dict[str, int] = {}
        for name in sorted(paths, key=lambda name: (name < self._name, name)):
            # The marker may have just been removed, or this process may be out of file descriptors.
            with suppress(OSError):
                fd = self._watched.get(name)
                if fd is None and (fd := platform.open_live_marker(paths[name])) is not None:
                    self._selector.register(fd, EVENT_READ, paths[name])
                if fd is not None:
                    watched[name] = fd
            if len(watched) == MAX_WATCHED_PROCESSES:
                break
        for name in self._watched.keys() - watched.keys():
            self._unwatch(name)
        self._watched = watched

    def _collect_killed(self) -> list[str]:
        """Return the replica IDs of the processes that exited without retiring their markers."""
        if self._must_poll:
            watched = self._selector.get_map().values()
            keys = [key for key in watched if not platform.is_marker_alive(key.fd)]
        else:
            keys = [key for key, _ in self._selector.select(0)]
        killed = []
        for key in keys:
            path: Path = key.data
            if not platform.is_marker_retired(key.fd, path):
                killed.append(path.name.removeprefix(MARKER_PREFIX))
            self._unwatch(path.name)
        # The set of successors has changed.
        if keys:
            self.rescan()
        return killed

    def _unwatch(self, name: str) -> None:
        fd = self._watched.pop(name)
        self._selector.unregister(fd)
        os.close(fd)

    def close(self) -> None:
        """Retire this process's markers, which signals a graceful exit."""
        while self._held:
            fd, path = self._held.popitem()
            with suppress(OSError):
                platform.retire_marker(fd, path)
        self.close_descriptors()

    def close_descriptors(self) -> None:
        """Close all descriptors but leave the markers in place, as a forked child must."""
        for fd in (*self._held, *self._watched.values()):
            os.close(fd)
        self._held = {}
        self._watched = {}
        self._selector.close()


def _marker_names(directory: Path) -> list[str]:
    return [name for name in os.listdir(directory) if name.startswith(MARKER_PREFIX)]


def _remove_stale_markers(directory: Path) -> None:
    """Remove the markers left behind by killed processes."""
    for name in _marker_names(directory):
        # On Windows, a marker cannot be deleted until its watchers have closed it.
        with suppress(FileNotFoundError, PermissionError):
            if not platform.is_marker(directory / name):
                continue
            fd = platform.open_live_marker(directory / name)
            if fd is None:
                (directory / name).unlink()
            else:
                os.close(fd)


_watchers = reset_in_forked_child(ExitWatcher.close_descriptors)
