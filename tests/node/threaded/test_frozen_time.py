"""Calls that wait end in time where a test has frozen the clocks, as freezegun does."""

import asyncio
import sys
import time
from functools import partial

import pytest

from coterie import AsyncioNode, BlockingNode
from coterie.adapters import shared_node, use
from coterie.adapters.shared_node import _Shared, pass_on
from coterie.node import SyncTimeout
from tests.node.test_node import config

LEFT_ALONE = ("threading", "queue", "asyncio", "selectors", "_pytest", "pytest_timeout")
"""Modules that keep the real clocks under freezegun, or can be told to."""


@pytest.fixture
def frozen(monkeypatch):
    """Puts clocks that stand still into all modules that have a function of `time`."""
    clocks = (time.time, time.monotonic, time.perf_counter, time.time_ns, time.monotonic_ns)
    still = {id(clock): partial(lambda now: now, clock()) for clock in clocks}
    for name, module in list(sys.modules.items()):
        if not name.startswith(LEFT_ALONE):
            for attribute, value in list(getattr(module, "__dict__", {}).items()):
                if id(value) in still:
                    monkeypatch.setattr(module, attribute, still[id(value)])
    assert time.monotonic() == time.monotonic()


@pytest.mark.usefixtures("frozen")
def test_a_blocking_node_gives_up_in_time():
    with BlockingNode(config("a")) as node:
        node.counter("visits").increment()
        with pytest.raises(SyncTimeout):
            node.sync(acks=2, timeout=0.05)
        for wait in (
            lambda: node.events().get(timeout=0.05),
            lambda: next(node.broadcasts(timeout=0.05)),
            lambda: node.leadership("mail", majority=False, timeout=0).__enter__(),
        ):
            with pytest.raises(TimeoutError):
                wait()
        assert list(node.query("nothing", where=["nobody"], timeout=0.05)) == []


@pytest.mark.usefixtures("frozen")
def test_an_asyncio_node_gives_up_in_time():
    async def main():
        async with AsyncioNode(config("a")) as node:
            with pytest.raises(SyncTimeout):
                await node.sync(acks=2, timeout=0.05)

    asyncio.run(main())


@pytest.mark.usefixtures("frozen")
def test_the_adapters_give_up_in_time(monkeypatch):
    module = sys.modules[pass_on.__module__]
    monkeypatch.setattr(module, "ACKNOWLEDGED_SECONDS_MAX", 0.05)
    monkeypatch.setattr(module, "MEMBERS_POLL_SECONDS", 0.01)
    with BlockingNode(config("a")) as node:
        use(node)
        try:
            assert shared_node() is node
            members = node.members() * 2  # one that never answers
            monkeypatch.setattr(node, "members", lambda: members)
            pass_on()
        finally:
            _Shared.node = _Shared.ready = None
