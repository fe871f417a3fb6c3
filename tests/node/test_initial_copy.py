"""A process with a new subdirectory copies the data of a running process."""

import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest

from coterie import BlockingNode, Config
from coterie.node import initial_copy
from tests.node.test_sharded_erasure import files_with
from tests.node.waiting import until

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
        second.leave()
