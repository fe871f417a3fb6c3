"""An agent that has never had its cluster's data reports nothing as absent."""

import socket
from types import SimpleNamespace

import pytest
import trio

from coterie import Config, Node
from coterie.node.startup import data_wait
from tests.agent.http.calling import http_request
from tests.agent.http.served import served
from tests.ports import reserve_port

HELD = [
    ("GET", "/v1/flags/f"),
    ("GET", "/v1/maps/m/key"),
    ("GET", "/v1/names"),
    ("GET", "/v1/sharded"),
    ("GET", "/v1/watch"),
    ("GET", "/v1/presence/room"),
    ("GET", "/v1/presence/room/ann"),
    ("GET", "/v1/leaders/job"),
    ("GET", "/v1/caches"),
    ("GET", "/v1/dashboard/data"),
    ("PUT", "/v1/flags/f", "false"),
    ("POST", "/v1/counters/c/reset"),
    ("POST", "/v1/ormaps/o", '{"path": ["f"], "flag": false}'),
    ("POST", "/v1/ormaps/o", '{"path": ["s"], "remove": ["x"]}'),
    ("POST", "/v1/names/m/expire", '{"ttl": 5}'),
    ("POST", "/v1/erase", '{"name": "m"}'),
    ("DELETE", "/v1/sets/s/x"),
    ("DELETE", "/v1/names/m"),
    ("POST", "/v1/counters/c", '{"increment": 100}', {"If-None-Match": "*"}),
]

ACCEPTED = [
    ("PUT", "/v1/flags/f", "true"),
    ("PUT", "/v1/maps/m/key", "1"),
    ("PUT", "/v1/sets/s/x"),
    ("POST", "/v1/counters/c", '{"increment": -1}'),
    ("POST", "/v1/ormaps/o", '{"path": ["c"], "increment": 1}'),
]


async def call(agent, *request):
    status, _, content = await trio.to_thread.run_sync(
        http_request, SimpleNamespace(http=agent), *request
    )
    return status, content


@pytest.mark.parametrize("start", ["silent seed", "closed seed", "too few members", "observer"])
async def test_agent_without_data_accepts_only_puts_and_increments(monkeypatch, start):
    monkeypatch.setattr(data_wait, "CLUSTER_DATA_TIMEOUT_SECONDS", 0)
    monkeypatch.setattr(data_wait, "CLUSTER_DATA_POLL_SECONDS", 0)
    # A closed port would otherwise let the agent found a cluster during a slow test.
    monkeypatch.setattr("coterie.gossip.lifecycle.search.JOIN_TIMEOUT_NS", 600 * 10**9)
    monkeypatch.setattr("coterie.gossip.members.reconnect.JOIN_TIMEOUT_NS", 600 * 10**9)
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        settings = {
            "silent seed": {"join": [f"127.0.0.1:{silent.getsockname()[1]}"]},
            "closed seed": {"join": [f"127.0.0.1:{reserve_port()}"]},
            "too few members": {"min_members": 2},
            "observer": {"observer": True},
        }
        async with served(**settings[start]) as agent:
            for request in HELD:
                status, content = await call(agent, *request)
                assert status == 503, request
                assert "still starting" in content["detail"]
            for request in ACCEPTED:
                assert (await call(agent, *request))[0] == 200, request


async def test_held_read_gets_the_value_of_the_cluster(monkeypatch):
    monkeypatch.setattr(data_wait, "CLUSTER_DATA_TIMEOUT_SECONDS", 30)
    async with Node(Config(name="seed", bind="127.0.0.1:0")) as seed:
        seed.map("m").update({str(number): number for number in range(20_000)})
        seed.flag("on").enable()
        async with served(join=[str(seed.address)]) as agent:
            assert await call(agent, "GET", "/v1/flags/on") == (200, {"value": True})


async def test_restarted_agent_serves_its_stored_data_before_it_is_ready(tmp_path):
    async with served(data_dir=tmp_path) as agent:
        await call(agent, "GET", "/v1/flags/on")
        await call(agent, "PUT", "/v1/flags/on", "true")
    async with served(data_dir=tmp_path, min_members=2) as agent:
        assert await call(agent, "GET", "/v1/flags/on") == (200, {"value": True})
        assert (await call(agent, "GET", "/readyz"))[0] == 503
