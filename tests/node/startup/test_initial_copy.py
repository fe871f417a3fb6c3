"""A process with a new subdirectory copies the data of a running process."""

import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from uuid import uuid4

import pytest

from coterie import BlockingNode, Config
from coterie.gossip.persistence import IDENTITY_KEY, SAVE_TIME_KEY
from coterie.node.errors import NodeError
from coterie.node.startup import initial_copy, resources
from tests.node.directories import files_with
from tests.waiting import until

SESSIONS = {str(number): "x" * 1000 for number in range(300)}


@pytest.fixture
def config(tmp_path, monkeypatch, request):
    monkeypatch.setattr(initial_copy, "MIN_COPIED_BYTES", 1)
    disk_key = getattr(request, "param", None)
    return Config.local(f"test-{uuid4().hex}", data_dir=tmp_path, disk_key=disk_key)


@pytest.fixture
def first(config):
    with BlockingNode(config) as node:
        node.map("sessions").update(SESSIONS, ttl=3600)
        node.counter("visits").increment()
        node.sync(acks=1, timeout=30)
        yield node


@pytest.mark.parametrize("config", [None, "a passphrase for the test"], indirect=True)
def test_copy_replaces_the_download_and_survives_a_restart(config, first):
    for _ in range(2):
        with BlockingNode(config) as second:
            assert second.map("sessions").value == SESSIONS
            assert second.statistics().bytes_received < 100_000
            for node in (first, second):
                node.counter("visits").increment()
    until(lambda: first.counter("visits").value == 5)


def test_data_is_downloaded_if_the_copy_fails(config, first, monkeypatch):
    def fail(*_):
        raise sqlite3.DatabaseError

    monkeypatch.setattr(initial_copy, "read_snapshot", fail)
    with BlockingNode(config) as second:
        assert second.map("sessions").value == first.map("sessions").value


def test_data_is_downloaded_if_the_copy_could_fill_the_disk(config, first, monkeypatch):
    monkeypatch.setattr(initial_copy, "disk_usage", lambda _: SimpleNamespace(free=1000))
    with BlockingNode(config) as second:
        assert second.map("sessions").value == first.map("sessions").value
        assert second.statistics().bytes_received > 100_000


def test_copy_has_the_save_time_but_not_the_identity(tmp_path, monkeypatch):
    records = {IDENTITY_KEY: bytes(32), SAVE_TIME_KEY: bytes(8)}
    monkeypatch.setattr(initial_copy, "read_snapshot", lambda *_: records)
    assert initial_copy._read_store(tmp_path, []).keys() == {SAVE_TIME_KEY}


def test_start_that_was_interrupted_after_the_copy_can_be_repeated(config, first, monkeypatch):
    async def copy_and_fail(*arguments):
        await initial_copy.copy_initial_data(*arguments)
        raise InterruptedError

    with monkeypatch.context() as patch:
        patch.setattr(resources, "copy_initial_data", copy_and_fail)
        with pytest.raises(NodeError):
            BlockingNode(config).start()
    del first.map("sessions")["0"]
    first.sync(acks=1, timeout=30)
    with BlockingNode(config) as second:
        assert second.map("sessions").keys() == SESSIONS.keys() - {"0"}


def test_erasure_is_incomplete_until_the_copy_has_joined(config, first, tmp_path, monkeypatch):
    read_store, has_read, may_continue = (
        initial_copy._read_store,
        *[threading.Event() for _ in "ab"],
    )

    def read_and_pause(*arguments):
        records = read_store(*arguments)
        has_read.set()
        may_continue.wait(60)
        return records

    monkeypatch.setattr(initial_copy, "_read_store", read_and_pause)
    with ThreadPoolExecutor() as pool:
        starting = pool.submit(BlockingNode(config).start)
        assert has_read.wait(60)
        early = first.erase("sessions", timeout=2)
        may_continue.set()
        second = starting.result()
    try:
        assert not early.complete
        assert first.erase("sessions").complete
        assert not second.map("sessions")
        assert not files_with(tmp_path, "x" * 100)
    finally:
        second.close()
