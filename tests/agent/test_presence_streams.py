"""A presence stream costs nothing when another entry of its topic changes."""

from contextlib import ExitStack, closing

import grpc
import pytest
import trio

from coterie.agent.client import Client
from coterie.agent.grpc.values import to_message, v1
from coterie.gossip.coordination.presence import Presences
from tests.agent.grpc.calling import SECONDS, Agent
from tests.agent.http.served import served
from tests.urls import urlopen

STREAM_COUNT = 20


def hold_over_http(stack, address):
    client = stack.enter_context(Client(f"http://{address}"))
    next(stack.enter_context(closing(client.hold("v1", "presence", "lobby", "ann"))))


def hold_over_grpc(stack, address):
    agent = Agent(stack.enter_context(grpc.insecure_channel(address)))
    request = v1.EnterRequest(topic="lobby", entry=to_message("ann"))
    call = agent.coordination.Enter(request, timeout=SECONDS)
    stack.callback(call.cancel)
    next(call)


@pytest.mark.parametrize("hold", [hold_over_http, hold_over_grpc])
async def test_new_stream_does_not_check_the_entries_of_other_streams(monkeypatch, hold):
    checked = []
    has_local_entry = Presences.has_local_entry

    def counted(self, key):
        checked.append(key)
        return has_local_entry(self, key)

    def open_streams(address):
        with ExitStack() as stack:
            for _ in range(STREAM_COUNT):
                hold(stack, address)
            # A read applies the changes that are still pending.
            urlopen(f"http://{address}/v1/presence/lobby", timeout=SECONDS).close()
            return len(checked)

    monkeypatch.setattr(Presences, "has_local_entry", counted)
    async with served() as address:
        assert await trio.to_thread.run_sync(open_streams, address) <= STREAM_COUNT
