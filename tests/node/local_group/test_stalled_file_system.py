"""Periodic file access stays off the event loop, which a stalled file system would block."""

import os
import threading

import pytest
import trio

from coterie import Config, Node
from coterie.node.local_group import group, orphan_scan
from coterie.node.local_group.shared_data_dir import SharedDataDir
from coterie.sim.app import SimulatedCluster, run
from tests.node.trio_nodes import config
from tests.waiting import eventually


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr(orphan_scan, "FIRST_SCAN_DELAY_SECONDS", 0.01)
    monkeypatch.setattr(orphan_scan, "SCAN_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(group, "CHECK_INTERVAL_SECONDS", 0.01)


async def find_calls_on_loop(monkeypatch, directory, awaited):
    """Return the loop's file calls in `directory`, until the path `awaited` has had several."""
    loop_thread = threading.current_thread()
    paths = []
    on_loop = set()

    def spy(function):
        def call(path, *args, **options):
            if str(path).startswith(str(directory)):
                paths.append(str(path))
                if threading.current_thread() is loop_thread:
                    on_loop.add((function.__name__, str(path)))
            return function(path, *args, **options)

        return call

    with monkeypatch.context() as patch:
        for name in ("listdir", "stat", "lstat", "open"):
            patch.setattr(os, name, spy(getattr(os, name)))
        await eventually(lambda: paths.count(str(awaited)) > 5)
    return on_loop


async def test_scan_lists_the_data_directory_in_a_thread(tmp_path, monkeypatch):
    async with Node(config("n", data_dir=tmp_path)):
        assert not await find_calls_on_loop(monkeypatch, tmp_path, tmp_path)


async def test_local_group_checks_its_data_directory_in_a_thread(
    application, tmp_path, monkeypatch
):
    settings = Config.local(application, data_dir=tmp_path)
    async with Node(settings) as first, Node(settings):
        await eventually(lambda: len(first.members()) == 2)
        # Wait until no process renews its files, which it does while it is joining.
        with trio.fail_after(10):
            while await find_calls_on_loop(monkeypatch, tmp_path, tmp_path):
                pass


async def test_node_stops_during_a_stalled_scan(tmp_path, monkeypatch):
    has_stalled = threading.Event()
    may_resume = threading.Event()
    has_resumed = threading.Event()

    def stall(_):
        has_stalled.set()
        may_resume.wait(30)
        has_resumed.set()
        return []

    async with Node(config("n", data_dir=tmp_path)):
        monkeypatch.setattr(SharedDataDir, "numbers", stall)
        await eventually(has_stalled.is_set)
    assert not has_resumed.is_set()
    may_resume.set()


def test_simulated_scan_uses_no_thread(monkeypatch):
    threads = set()

    def list_nothing(_):
        threads.add(threading.current_thread())
        return []

    async def scan():
        async with SimulatedCluster(1):
            await trio.sleep(1)
        assert threads == {threading.current_thread()}

    monkeypatch.setattr(SharedDataDir, "numbers", list_nothing)
    run(scan)
