"""Timeouts still expire when a test has frozen the clocks, as freezegun does."""

import asyncio
import sys
import time
from dataclasses import replace
from functools import partial

import pytest

from coterie import AsyncioNode, BlockingNode
from coterie.adapters import shared_node, use
from coterie.adapters.shared_node import _Shared, replicated_writes
from coterie.gossip import Peer
from coterie.node import SyncTimeout
from tests.node.trio_nodes import config

UNFROZEN_MODULES = ("threading", "queue", "asyncio", "selectors", "_pytest", "pytest_timeout")
"""Modules that keep the real clocks under freezegun, by default or by configuration."""


@pytest.fixture
def frozen(monkeypatch):
    """Replace the clock functions of `time` with frozen clocks in every module that has imported
    them.
    """
    clocks = (time.time, time.monotonic, time.perf_counter, time.time_ns, time.monotonic_ns)
    frozen_clocks = {id(clock): partial(lambda now: now, clock()) for clock in clocks}
    for name, module in list(sys.modules.items()):
        if not name.startswith(UNFROZEN_MODULES):
            for attribute, value in list(getattr(module, "__dict__", {}).items()):
                if id(value) in frozen_clocks:
                    monkeypatch.setattr(module, attribute, frozen_clocks[id(value)])
    assert time.monotonic() == time.monotonic()


@pytest.mark.usefixtures("frozen")
def test_blocking_node_times_out_with_frozen_clocks():
    with BlockingNode(config("a", expected=["a", "b", "c"])) as node:
        node.counter("visits").increment()
        with pytest.raises(SyncTimeout):
            node.sync(acks=2, timeout=0.05)
        for wait in (
            lambda: node.events().get(timeout=0.05),
            lambda: next(node.broadcasts(timeout=0.05)),
            # The election cannot be won, because the majority is absent.
            lambda: node.leadership("mail", majority=True, timeout=0.05).__enter__(),
        ):
            with pytest.raises(TimeoutError):
                wait()
        assert list(node.query("nothing", where=["nobody"], timeout=0.05)) == []


@pytest.mark.usefixtures("frozen")
def test_asyncio_node_times_out_with_frozen_clocks():
    async def main():
        async with AsyncioNode(config("a")) as node:
            with pytest.raises(SyncTimeout):
                await node.sync(acks=2, timeout=0.05)

    asyncio.run(main())


@pytest.mark.usefixtures("frozen")
def test_adapters_time_out_with_frozen_clocks(monkeypatch):
    module = sys.modules[replicated_writes.__module__]
    monkeypatch.setattr(module, "REPLICATION_TIMEOUT_SECONDS", 0.05)
    with BlockingNode(config("a")) as node:
        use(node)
        try:
            assert shared_node() is node
            # The copy stands for a member that never acknowledges.
            members = (replace(node.members()[0], name="b"),)
            monkeypatch.setattr(Peer, "members", lambda _: members)
            with replicated_writes():
                node.map("m")["k"] = 1
        finally:
            _Shared.node = _Shared.ready = None
