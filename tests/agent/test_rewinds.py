"""An agent that has resumed from a snapshot refuses to acknowledge writes, and says why."""

from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from types import SimpleNamespace

import grpc
import msgpack
import pytest
import trio

from coterie.agent.grpc.values import v1
from coterie.gossip.replication import rewinds
from coterie.node import Node
from tests.agent.grpc.calling import SECONDS, Agent, fails
from tests.agent.http.calling import assert_problem, http_request
from tests.agent.http.served import served
from tests.node.rewinds import announce_forgotten_writes

CAUSE = "snapshot of its virtual machine"


@pytest.fixture
async def agent(monkeypatch):
    """Yield an agent whose next write reuses a dot."""
    nodes = []
    start = Node.__aenter__

    async def record_node(node):
        nodes.append(node)
        return await start(node)

    monkeypatch.setattr(Node, "__aenter__", record_node)
    monkeypatch.setattr(rewinds, "QUARANTINE_NS", 0)
    async with served() as address:
        agent = SimpleNamespace(http=address)
        await request(agent, "GET", "/healthz")
        announce_forgotten_writes(nodes[0])
        yield agent


async def request(agent, *arguments, **options):
    return await trio.to_thread.run_sync(partial(http_request, agent, *arguments, **options))


@pytest.mark.parametrize("headers", [{}, {"Prefer": "respond-async"}])
async def test_http_write_with_acks_fails_until_the_agent_has_recovered(agent, headers):
    reply = await request(agent, "PUT", "/v1/maps/m/a?acks=1", '{"value": 1}', headers)
    assert CAUSE in assert_problem(reply, 503)["detail"]
    status, _, _ = await request(agent, "PUT", "/v1/maps/m/b?acks=1", '{"value": 1}', headers)
    assert status == 200


async def test_retry_with_the_same_idempotency_key_confirms_no_lost_write(agent):
    write = partial(request, agent, "PUT", "/v1/maps/m/a?acks=1", '{"value": 1}')
    assert_problem(await write({"Idempotency-Key": "first"}), 503)
    assert "may be lost" in assert_problem(await write({"Idempotency-Key": "first"}), 422)["detail"]
    status, _, _ = await write({"Idempotency-Key": "second"})
    assert status == 200


async def test_retry_confirms_no_lost_write_although_another_client_got_the_failure(agent):
    key = {"Idempotency-Key": "first"}
    await request(agent, "PUT", "/v1/maps/m/a", '{"value": 1}', key)
    assert_problem(await request(agent, "PUT", "/v1/maps/m/b?acks=1", '{"value": 1}'), 503)
    assert_problem(await request(agent, "PUT", "/v1/maps/m/a?acks=1", '{"value": 1}', key), 422)


async def test_dashboard_works_and_leaves_the_failure_to_the_writer(agent):
    await request(agent, "PUT", "/v1/maps/m/a", '{"value": 1}')
    status, _, content = await request(agent, "GET", "/v1/dashboard/agreement")
    assert (status, content) == (200, {"holding": ["agent"], "lacking": []})
    assert_problem(await request(agent, "PUT", "/v1/maps/m/b?acks=1", '{"value": 1}'), 503)


async def test_grpc_write_with_acks_fails(agent):
    def write():
        change = v1.Change(name="a", counter={"increment": 1})
        with (
            grpc.insecure_channel(agent.http) as channel,
            fails(grpc.StatusCode.DEADLINE_EXCEEDED, CAUSE),
        ):
            Agent(channel).data.Write(v1.WriteRequest(changes=[change], acks="1"), timeout=SECONDS)

    await trio.to_thread.run_sync(write)


async def test_cache_fails_only_the_wait_for_its_reused_dots(agent):
    def call(method, *arguments):
        connection = HTTPConnection(agent.http, timeout=SECONDS)
        with closing(connection):
            connection.request("POST", "/v1/caches/c", msgpack.packb([method, 10, 3, *arguments]))
            return connection.getresponse().status

    statuses = []
    for key in ("reused", "new"):
        assert await trio.to_thread.run_sync(call, "put", key, b"value", None) == 200
        statuses.append(await trio.to_thread.run_sync(call, "pass_on"))
    assert statuses == [503, 200]
