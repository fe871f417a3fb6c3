"""Tests for the locks of Windows, which are mandatory and may outlive their process."""

import ctypes
import os
import socket
import sys
import uuid
from contextlib import closing

import pytest
import trio

from coterie import BlockingNode, Config
from coterie.agent.auditing.hash_chain import ChainFile
from coterie.gossip import Address
from coterie.node import StartError, platform
from coterie.node.local_group.exit_watch import ExitWatcher
from coterie.node.local_group.group import LocalGroup
from coterie.node.local_group.runtime_dirs import group_directories
from coterie.node.storage.disk import Disk
from coterie.node.storage.files import lock_file
from tests.windows.other_programs import on_retry

pytestmark = pytest.mark.skipif(sys.platform != "win32", reason="tests the locks of Windows")


def has_locked_content(path):
    import msvcrt

    with path.open("rb") as file:
        handle = ctypes.c_void_p(msvcrt.get_osfhandle(file.fileno()))
        at_start = (ctypes.c_uint64 * 4)()
        return not ctypes.WinDLL("kernel32").LockFileEx(handle, 1, 0, 2**20, 0, at_start)


def test_no_lock_covers_the_content_of_a_file(tmp_path):
    """Windows would fail a read of the locked bytes, although Wine allows it."""
    application = uuid.uuid4().hex
    config = Config.local(application, data_dir=tmp_path / "data")
    with BlockingNode(config), closing(ChainFile(tmp_path / "audit")):
        files = [
            path for at in (tmp_path, *group_directories(application)) for path in at.rglob("*")
        ]
        # SQLite locks bytes of its WAL index, which no other program reads.
        files = [path for path in files if path.is_file() and not path.name.endswith("-shm")]
        assert {"1", "1.lock", "state.lock", "audit"} <= {path.name for path in files}
        assert list(filter(has_locked_content, files)) == []


@pytest.mark.parametrize("name", ["state.lock", "audit"])
def test_start_waits_for_a_lock_that_is_released_late(tmp_path, monkeypatch, name):
    with lock_file(tmp_path / name) as stale:
        on_retry(monkeypatch, "locks", stale.close)
        Disk(tmp_path).close()
        ChainFile(tmp_path / "audit").close()
        assert stale.closed


def test_directory_of_a_running_node_is_refused(tmp_path):
    with closing(Disk(tmp_path)), pytest.raises(StartError, match="another process is using it"):
        Disk(tmp_path)


def test_closing_a_disk_unlocks_it_explicitly(tmp_path):
    """The system may be late in releasing a lock whose file was merely closed."""
    disk = Disk(tmp_path)
    lingering = os.dup(disk._locks._lock_file.fileno())
    try:
        disk.close()
        lock_file(tmp_path / "state.lock").close()
    finally:
        os.close(lingering)


class Process:
    """The socket and the group of a process, without a node."""

    def __init__(self, config):
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind(("127.0.0.1", 0))
        self.group = LocalGroup(config)

    async def enter(self):
        config = await self.group.enter(Address(*self.socket.getsockname()))
        if config.data_dir is not None:
            Disk(config.data_dir).close()
        return config

    def close(self):
        self.socket.close()
        self.group.close()


@pytest.mark.parametrize("stale", ["slot", "1.lock", "1/state.lock"])
async def test_successor_waits_for_the_slot_of_a_dead_process(tmp_path, autojump_clock, stale):
    config = Config.local(uuid.uuid4().hex, data_dir=None if stale == "slot" else tmp_path)
    with closing(Process(config)) as dead, closing(Process(config)) as successor:
        before = await dead.enter()
        dead.socket.close()
        holder = dead.group
        if stale != "slot":
            dead.group.close()
            holder = lock_file(tmp_path / stale)

        async def release_late():
            await trio.sleep(0.3)
            holder.close()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(release_late)
            after = await successor.enter()
        assert (after.name, after.data_dir) == (before.name, before.data_dir)


async def test_start_does_not_wait_for_the_slot_of_a_running_process(tmp_path, autojump_clock):
    config = Config.local(uuid.uuid4().hex, data_dir=tmp_path)
    with closing(Process(config)) as first, closing(Process(config)) as second:
        await first.enter()
        assert (await second.enter()).data_dir == tmp_path / "2"
        assert trio.current_time() == 0


async def test_start_skips_a_slot_that_is_never_released(autojump_clock):
    config = Config.local(uuid.uuid4().hex)
    with closing(Process(config)) as stuck, closing(Process(config)) as second:
        before = await stuck.enter()
        stuck.socket.close()
        assert (await second.enter()).name != before.name
        assert trio.current_time() < 2 * platform.LOCK_RELEASE_SECONDS


async def test_killed_process_is_reported_and_graceful_exit_is_not(tmp_path, autojump_clock):
    watchers = {name: ExitWatcher(lambda: [tmp_path]) for name in ("me", "killed", "graceful")}
    for name, watcher in watchers.items():
        watcher.create_markers(name)
    exits = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watchers["me"].run, exits.append)
        await trio.sleep(1)
        watchers["graceful"].close()
        watchers["killed"].close_descriptors()
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    watchers["me"].close()
    assert exits == ["killed"]
    with closing(ExitWatcher(lambda: [tmp_path])) as successor:
        successor.create_markers("next")
        assert [path.name for path in tmp_path.iterdir()] == ["runs-next"]
