"""Helpers for calling an agent with grpcio, as an application would."""

from contextlib import contextmanager

import grpc
import pytest
import trio

from coterie.agent.grpc.stubs import Stub
from coterie.agent.grpc.values import v1
from tests.agent.http.served import served

SECONDS = 20
"""The deadline for calls that are expected to complete."""


class Agent:
    """Client stubs for an agent's services."""

    def __init__(self, channel):
        self.channel = channel
        self.data = Stub(channel, "coterie.v1.Data")
        self.members = Stub(channel, "coterie.v1.Members")
        self.messages = Stub(channel, "coterie.v1.Messages")
        self.coordination = Stub(channel, "coterie.v1.Coordination")
        self.health = Stub(channel, "grpc.health.v1.Health")

    def write(self, **change):
        """Apply one change and return its result."""
        request = v1.WriteRequest(changes=[v1.Change(**change)])
        return self.data.Write(request, timeout=SECONDS).results[0]

    def get(self, name):
        """Return the value called `name`."""
        return self.data.Get(v1.GetRequest(names=[name]), timeout=SECONDS).values[0]


async def with_agent(check, **settings):
    """Start an agent with `settings` and run `check(Agent)` in a thread."""

    def run(address):
        with grpc.insecure_channel(address) as channel:
            check(Agent(channel))

    async with served(**settings) as address:
        await trio.to_thread.run_sync(run, address)


@contextmanager
def fails(status, message=""):
    """Assert that the block raises an RPC error with `status` whose details contain `message`."""
    with pytest.raises(grpc.RpcError) as raised:
        yield
    assert raised.value.code() == status, raised.value.details()
    assert message in raised.value.details(), raised.value.details()
