"""Pipes: processes of a group notice when others are killed."""

from __future__ import annotations

import os
from contextlib import asynccontextmanager, contextmanager

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from coterie.node.local_group import exit_watch as module
from coterie.node.local_group.exit_watch import Pipes


@pytest.fixture
def process(tmp_path):
    """Makes the pipes of further processes, which this one holds. `forsake` is what the system does
    when a process is killed.
    """
    folders = [tmp_path / "a", tmp_path / "b"]
    for folder in folders:
        folder.mkdir()

    def process(replica):
        pipes = Pipes(lambda: folders)
        pipes.hold(replica)
        return pipes

    process.files = lambda: sorted(path.name for folder in folders for path in folder.iterdir())
    return process


@asynccontextmanager
async def told(pipes):
    """What a process is told of others, while it runs."""
    ended = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pipes.run, ended.append)
        await wait_all_tasks_blocked()
        yield ended
        nursery.cancel_scope.cancel()
    pipes.close()


@contextmanager
def forked():
    """A forked child, which does nothing until the block ends."""
    (begun, begin), (over, end) = os.pipe(), os.pipe()
    child = os.fork()
    if not child:
        os.close(end)
        os.write(begin, b"!")
        os.read(over, 1)
        os._exit(0)
    try:
        os.read(begun, 1)
        yield
    finally:
        for file in (begun, begin, over, end):
            os.close(file)
        os.waitpid(child, 0)


async def test_a_process_that_was_killed_is_told_once_and_one_that_ended_in_order_never(process):
    before, me = process("before"), process("me")
    async with told(me) as ended:
        after, orderly = process("after"), process("orderly")
        me.look()
        await wait_all_tasks_blocked()
        for pipes in (before, after):
            pipes.forsake()
            await wait_all_tasks_blocked()
        orderly.close()
        await wait_all_tasks_blocked()
        assert ended == ["before", "after"]


async def test_a_forked_child_does_not_keep_its_parent_alive(process):
    parent, me = process("parent"), process("me")
    async with told(me) as ended:
        with forked():
            parent.forsake()
            await wait_all_tasks_blocked()
            assert ended == ["parent"]


async def test_of_many_processes_each_watches_those_that_follow_it(process, monkeypatch):
    monkeypatch.setattr(module, "WATCHED_MAX", 2)
    others = {name: process(name) for name in "acde"}
    me = process("b")
    async with told(me) as ended:
        for name in "aecd":
            others[name].forsake()
            await wait_all_tasks_blocked()
        # "e" was not among the next two, nor was "a" before the others had ended.
        assert ended == ["c", "d"]


async def test_what_killed_processes_left_is_removed_by_the_next_one(process):
    process("killed").forsake()
    assert process.files() == ["runs-killed"] * 2
    process("next").close()
    assert process.files() == []


async def test_pipes_that_were_deleted_are_made_again(process):
    me, other = process("me"), process("other")
    async with told(me) as ended:
        for path in list(other._held.values()):
            path.unlink()
        me.look()
        other.hold("other")
        me.look()
        await wait_all_tasks_blocked()
        assert ended == []
        other.forsake()
        await wait_all_tasks_blocked()
        assert ended == ["other"]


async def test_without_pipes_nothing_is_told(process, monkeypatch):
    def refuse(*_):
        raise PermissionError

    monkeypatch.setattr(os, "mkfifo", refuse)
    me, other = process("me"), process("other")
    async with told(me) as ended:
        other.forsake()
        await wait_all_tasks_blocked()
        assert ended == []
