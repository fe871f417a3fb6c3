"""Tests for detecting killed processes of a local group through named pipes."""

import os
from contextlib import asynccontextmanager, contextmanager

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from coterie.node.local_group import exit_watch
from coterie.node.local_group.exit_watch import ExitWatcher


@pytest.fixture
def process(tmp_path):
    """Return a factory for the exit watchers of simulated processes.

    Calling `close_descriptors` on a watcher has the same effect as killing its process.
    """
    directories = [tmp_path / "a", tmp_path / "b"]
    for directory in directories:
        directory.mkdir()

    def process(replica):
        watcher = ExitWatcher(lambda: directories)
        watcher.create_markers(replica)
        return watcher

    process.files = lambda: sorted(
        path.name for directory in directories for path in directory.iterdir()
    )
    return process


@asynccontextmanager
async def watching(watcher):
    """Run `watcher`, and yield the list of exits that it reports."""
    exits = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watcher.run, exits.append)
        await wait_all_tasks_blocked()
        yield exits
        nursery.cancel_scope.cancel()
    watcher.close()


@contextmanager
def forked():
    """Fork a child that stays idle until the block exits."""
    (started_r, started_w), (stop_r, stop_w) = os.pipe(), os.pipe()
    child = os.fork()
    if not child:
        os.close(stop_w)
        os.write(started_w, b"!")
        os.read(stop_r, 1)
        os._exit(0)
    try:
        os.read(started_r, 1)
        yield
    finally:
        for fd in (started_r, started_w, stop_r, stop_w):
            os.close(fd)
        os.waitpid(child, 0)


async def test_killed_process_is_reported_once_and_graceful_exit_is_not(process):
    before, me = process("before"), process("me")
    async with watching(me) as exits:
        after, graceful = process("after"), process("orderly")
        me.rescan()
        await wait_all_tasks_blocked()
        for watcher in (before, after):
            watcher.close_descriptors()
            await wait_all_tasks_blocked()
        graceful.close()
        await wait_all_tasks_blocked()
        assert exits == ["before", "after"]


async def test_forked_child_does_not_mask_the_exit_of_its_parent(process):
    parent, me = process("parent"), process("me")
    async with watching(me) as exits:
        with forked():
            parent.close_descriptors()
            await wait_all_tasks_blocked()
            assert exits == ["parent"]


async def test_process_in_a_large_group_watches_only_its_successors(process, monkeypatch):
    monkeypatch.setattr(exit_watch, "MAX_WATCHED_PROCESSES", 2)
    others = {name: process(name) for name in "acde"}
    me = process("b")
    async with watching(me) as exits:
        for name in "aecd":
            others[name].close_descriptors()
            await wait_all_tasks_blocked()
        # "e" and "a" were not among the two watched successors when they were killed.
        assert exits == ["c", "d"]


async def test_stale_pipes_are_removed_by_the_next_process(process):
    process("killed").close_descriptors()
    assert process.files() == ["runs-killed"] * 2
    process("next").close()
    assert process.files() == []


async def test_deleted_pipes_are_recreated(process):
    me, other = process("me"), process("other")
    async with watching(me) as exits:
        for path in list(other._held.values()):
            path.unlink()
        me.rescan()
        other.create_markers("other")
        me.rescan()
        await wait_all_tasks_blocked()
        assert exits == []
        other.close_descriptors()
        await wait_all_tasks_blocked()
        assert exits == ["other"]


async def test_no_exit_is_reported_without_named_pipe_support(process, monkeypatch):
    def fail(*_):
        raise PermissionError

    monkeypatch.setattr(os, "mkfifo", fail)
    me, other = process("me"), process("other")
    async with watching(me) as exits:
        other.close_descriptors()
        await wait_all_tasks_blocked()
        assert exits == []
