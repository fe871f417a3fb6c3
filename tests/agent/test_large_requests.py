"""Tests that large reads leave the agent's event loop, and that large batches are refused early."""

import json
import threading
from contextlib import closing
from http.client import HTTPConnection

import grpc
import pytest
import trio

from coterie.agent.consul.blocking_queries import ChangeTracker, encode_body
from coterie.agent.consul.endpoints import ConsulRequest
from coterie.agent.consul.kv import Keys
from coterie.agent.grpc.values import from_message, to_message, v1
from coterie.agent.http.requests import batch_size
from coterie.crdt import ORMap
from coterie.crdt.store import read_copy
from coterie.node import Config, Node
from tests.agent.grpc.calling import SECONDS, Agent, fails
from tests.agent.http.served import served

KEYS = [f"k{number}" for number in range(30)]


async def run(check):
    """Call `check` with a function that sends HTTP requests, and with a gRPC client."""

    def connect(address):
        with closing(HTTPConnection(address)) as http, grpc.insecure_channel(address) as channel:

            def send(path, body=None):
                http.close()
                http.request("POST" if body else "GET", f"/v1/{path}", body and json.dumps(body))
                return http.getresponse()

            check(send, Agent(channel))

    async with served() as address:
        await trio.to_thread.run_sync(connect, address)


def for_each_key(**operation):
    return [{"path": ["inner", key], **operation} for key in KEYS]


async def test_batch_is_refused_early_only_if_its_net_effect_is_too_large(monkeypatch):
    """Only the early check has the lower limit, so the store would accept every batch."""
    monkeypatch.setattr(batch_size, "MAX_BATCH_KEYS", 20)
    add = {"path": ["set"], "add": KEYS}
    delete = {"path": ["inner"], "delete": True}
    increments = for_each_key(increment=1)

    def check(send, agent):
        for changes, status in [
            (increments, 400),
            (add, 400),
            ([add, {"path": ["set"], "remove": KEYS}], 200),
            (for_each_key(flag=True) + for_each_key(flag=False), 200),
            ([*for_each_key(register=1), delete], 200),
            (for_each_key(increment=0), 200),
            (increments[:20] * 3, 200),
            ([delete, *increments[:20]], 200),
            (increments[20:], 200),
            (delete, 400),
        ]:
            assert send("ormaps/o", changes).status == status, changes
        agent.write(name="m", map={"delete": KEYS})
        with fails(grpc.StatusCode.INVALID_ARGUMENT, "at most 20"):
            agent.write(name="m", map={"put": dict.fromkeys(KEYS, to_message(1))})

    await run(check)


async def test_large_ormap_is_decoded_outside_the_event_loop(monkeypatch):
    threads = []
    expected = {"inner": dict.fromkeys(KEYS, 1)}

    def recorded(function):
        def call(*args):
            threads.append(threading.current_thread())
            return function(*args)

        return call

    monkeypatch.setattr(read_copy, "MAX_DIRECT_READ_LEAVES", 20)
    monkeypatch.setattr(ORMap, "value", property(recorded(ORMap.value.fget)))

    def check(send, agent):
        send("ormaps/o", for_each_key(increment=1))
        assert json.load(send("ormaps/o"))["value"] == expected
        assert json.load(send("ormaps/o/inner"))["value"] == expected["inner"]
        assert from_message(agent.get("o").value) == expected
        events = (json.loads(line[5:]) for line in send("watch") if line.startswith(b"data:"))
        call = agent.data.Watch(v1.WatchRequest(), timeout=SECONDS)
        puts = (event.put for each in call for event in each.events if event.put.name)
        assert next(events)["values"] == {"o": expected}
        assert from_message(next(puts).value) == expected["inner"]
        agent.write(name="o", path=["inner", "on"], flag=True)
        inner = expected["inner"] | {"on": True}
        assert next(events) == {"kind": "put", "name": "o", "key": "inner", "value": inner}
        assert from_message(next(puts).value) == inner

    await run(check)
    assert threads
    assert threading.current_thread() not in threads


@pytest.mark.parametrize("parameter", ["keys", "recurse"])
async def test_large_consul_listing_yields_and_has_the_same_body(monkeypatch, parameter):
    async with Node(Config(bind="127.0.0.1:0")) as node:
        node.map("consul.kv").update(dict.fromkeys([*KEYS, b"bytes"], "value"))
        keys = Keys(node, ChangeTracker())
        request = ConsulRequest("", {parameter: [""]})
        small = await keys.get(request)
        monkeypatch.setattr(read_copy, "MAX_DIRECT_READ_LEAVES", 20)
        with trio.testing.assert_checkpoints():
            large = await keys.get(request)
        assert (encode_body(large), large.index) == (encode_body(small), small.index)
