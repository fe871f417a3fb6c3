"""An agent confirms a write only once a kill cannot lose it."""

import json
import threading
from contextlib import contextmanager
from http.client import HTTPConnection

import pytest
import trio

from coterie import Config, Node
from coterie.node.operations import write_acks
from coterie.node.storage.disk import Disk
from tests.agent.http.served import served
from tests.ports import reserve_port

SERVICE = {"port": 80, "check": {"ttl": "1h"}}


async def call(address, method, target, body=None):
    """Return the status of a request, which runs in a thread beside the agent."""

    def send():
        connection = HTTPConnection(address, timeout=30)
        try:
            connection.request(method, target, None if body is None else json.dumps(body))
            return connection.getresponse().status
        finally:
            connection.close()

    return await trio.to_thread.run_sync(send)


@pytest.fixture
def stalled_disk(monkeypatch):
    """Return a context manager in which no commit ends, and shorten the waits for a commit."""
    is_open = threading.Event()
    is_open.set()
    commit = Disk._commit
    monkeypatch.setattr(Disk, "_commit", lambda *args: is_open.wait() and commit(*args))

    @contextmanager
    def stall():
        with monkeypatch.context() as patch:
            patch.setattr(write_acks, "STALL_SECONDS", 0.05)
            patch.setattr(write_acks, "DISK_TIMEOUT_SECONDS", 0.1)
            is_open.clear()
            try:
                yield
            finally:
                is_open.set()

    return stall


async def wait_until_ready(agent):
    with trio.fail_after(30):
        while await call(agent, "GET", "/readyz") != 200:
            await trio.lowlevel.checkpoint()


async def test_lone_agent_confirms_nothing_that_its_disk_lacks(tmp_path, stalled_disk):
    consul = f"127.0.0.1:{reserve_port()}"
    async with served(data_dir=tmp_path, consul=consul) as agent:
        await wait_until_ready(agent)
        writes = [
            (agent, "POST", "/v1/counters/sold", {"increment": 1}),
            (agent, "PUT", "/v1/maps/m/key", 1),
            (agent, "PUT", "/v1/services/web/1", SERVICE),
            (consul, "PUT", "/v1/kv/key", 1),
            (consul, "DELETE", "/v1/kv/key"),
        ]
        for write in writes:
            failure = 500 if write[0] == consul else 503
            with stalled_disk():
                assert await call(*write) == failure, write
                # The retry of a registration or a delete changes nothing.
                assert await call(*write) == failure, write
            assert await call(*write) == 200, write


async def test_heartbeats_and_acks_0_do_not_wait_for_the_disk(tmp_path, stalled_disk):
    consul = f"127.0.0.1:{reserve_port()}"
    async with served(data_dir=tmp_path, consul=consul) as agent:
        await wait_until_ready(agent)
        assert await call(agent, "PUT", "/v1/checks/beat", {"ttl": "1h"}) == 200
        heartbeats = [
            (agent, "PUT", "/v1/checks/beat/report", {"status": "passing"}),
            (consul, "PUT", "/v1/agent/check/pass/beat"),
        ]
        assert await call(*heartbeats[0]) == 200
        with stalled_disk():
            assert await call(agent, "PUT", "/v1/maps/m/key?acks=0", 1) == 200
            for heartbeat in heartbeats:
                assert await call(*heartbeat) == 200


@pytest.mark.parametrize("has_disk", [True, False])
async def test_copy_on_another_member_stands_in_for_the_disk(
    tmp_path, stalled_disk, monkeypatch, has_disk
):
    monkeypatch.setattr(write_acks, "COPY_TIMEOUT_SECONDS", 30)
    async with Node(Config(name="other", bind="127.0.0.1:0")) as other:
        settings = {"join": [str(other.address)], "data_dir": tmp_path if has_disk else None}
        async with served(**settings) as agent:
            await wait_until_ready(agent)
            with stalled_disk():
                # A value of this size takes many datagrams, and so would trail the response.
                assert await call(agent, "PUT", "/v1/maps/m/key", "x" * 900_000) == 200
                assert "key" in other.map("m")
