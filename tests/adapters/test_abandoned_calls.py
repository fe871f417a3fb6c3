"""A cancelled write of a session never replaces the caller's next write."""

import asyncio
import threading
from types import SimpleNamespace

import pytest

from coterie.adapters.dispatch import run, run_async
from coterie.adapters.host_agent.server import Server, WarningQueue
from coterie.adapters.operations import sessions
from tests.waiting import until

WRITES = {"sessions.save": (b"old", 60, None), "sessions.delete": (60,)}


@pytest.mark.parametrize("operation", WRITES)
def test_cancelled_write_in_a_thread_does_not_replace_the_next_save(node, monkeypatch, operation):
    stalled, resumed = threading.Event(), threading.Event()

    def stall_once():
        if not stalled.is_set():
            stalled.set()
            resumed.wait(30)
        return node

    async def main():
        task = asyncio.create_task(run_async(operation, "local", operation, *WRITES[operation]))
        await asyncio.to_thread(until, stalled.is_set)
        task.cancel()
        await run_async("sessions.save", "local", operation, b"new", 60, None)
        resumed.set()

    monkeypatch.setattr(sessions, "started_node", stall_once)
    # `asyncio.run` also waits for the abandoned thread.
    asyncio.run(main())
    assert run("sessions.find", "local", operation) == b"new"


@pytest.mark.usefixtures("node")
@pytest.mark.parametrize("operation", WRITES)
def test_agent_drops_a_write_that_is_abandoned_during_its_execution(operation):
    class Connection:
        def is_abandoned(self):
            return True

        def respond(self, _response):
            pass

    run("sessions.save", "agent", operation, b"new", 60, None)
    server = SimpleNamespace(
        _long_calls=set(), _warnings=WarningQueue(), _apply=lambda call: run(call[0], *call[1])
    )
    Server._execute(server, Connection(), [operation, ["agent", operation, *WRITES[operation]]])
    assert run("sessions.find", "agent", operation) == b"new"
