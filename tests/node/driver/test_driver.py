"""After a pause, the driver processes queued datagrams before it fires timers."""

import os
import signal
import socket
import subprocess
import sys
import time
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from coterie.gossip import Address
from coterie.node import Config, Node
from coterie.node.driver import driver as module
from coterie.node.driver.driver import Driver
from coterie.node.peer_clock import clock

BACKLOG = 250
"""The number of queued datagrams. They fit in the smallest receive buffer that Linux uses."""


class Spy:
    """Records the `receive` and `wake` calls to a node's peer, in order."""

    def __init__(self, node: Node) -> None:
        assert node._runtime.peer is not None
        self.peer = node._runtime.peer
        self.calls: list[str] = []
        self.times: list[int] = []
        self._receive, self._wake = self.peer.receive, self.peer.wake
        self.peer.receive = self.receive  # type: ignore[method-assign]
        self.peer.wake = self.wake  # type: ignore[method-assign]

    def receive(self, datagram: bytes, source: Address, now: int, **options: bool) -> None:
        self.calls.append("receive")
        self.times.append(now)
        self._receive(datagram, source, now, **options)

    def wake(self, now: int) -> None:
        self.calls.append("wake")
        self.times.append(now)
        self._wake(now)

    def received_before_first_wake(self) -> int:
        return self.calls.index("wake")


IDLE_PACER = SimpleNamespace(has_many_writes=False)
RUNNING = SimpleNamespace(phase="running", components=SimpleNamespace(pacer=IDLE_PACER))
"""A stub with the only attribute of a peer that `drain_socket` reads."""


def settings(**more: Any) -> Config:
    return Config(name="late", bind="127.0.0.1:0", secret="s", profile="local", **more)


@pytest.fixture(params=[7, 256])
def drain(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Vary the number of datagrams per drain, which must not affect the result."""
    monkeypatch.setattr(module, "MAX_DATAGRAMS_PER_DRAIN", request.param)
    monkeypatch.setattr(module, "MAX_CONSECUTIVE_DRAINS", 100)


@pytest.mark.usefixtures("drain")
async def test_socket_is_drained_before_timers_after_a_blocked_loop() -> None:
    async with Node(settings()) as node:
        spy = Spy(node)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            # Repeat, because either of the driver's tasks may be scheduled first.
            for _ in range(5):
                await trio.sleep(0.02)
                spy.peer.components.timers.set("test", clock() + 10_000_000, lambda _: None)
                node._runtime.driver.perform()
                # Let the timer task go to sleep until the new deadline.
                await trio.sleep(0.001)
                spy.calls.clear()
                spy.times.clear()
                for _ in range(BACKLOG):
                    sock.sendto(b"x", node.address)
                time.sleep(0.05)  # noqa: ASYNC251  # the application blocks the event loop
                with trio.fail_after(5):
                    while "wake" not in spy.calls or len(spy.calls) < BACKLOG:  # noqa: ASYNC110
                        await trio.sleep(0.001)
                assert spy.received_before_first_wake() == BACKLOG
                assert spy.times == sorted(spy.times), "time went backwards"


@pytest.mark.usefixtures("drain")
async def test_sync_drains_the_socket_before_waking_the_peer() -> None:
    async with Node(settings()) as node:
        spy = Spy(node)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            for _ in range(BACKLOG):
                sock.sendto(b"x", node.address)
        await node.sync(acks=1, timeout=1.0)
        assert spy.received_before_first_wake() == BACKLOG


async def test_timer_task_wakes_only_for_due_timers() -> None:
    async with Node(settings()) as node:
        spy = Spy(node)
        timers, fired = spy.peer.components.timers, trio.Event()

        def schedule(after: float) -> None:
            timers.set("test", clock() + round(after * 1e9), lambda _: fired.set())
            node._runtime.driver.perform()

        # Wait out the wakeup that startup causes.
        await trio.testing.wait_all_tasks_blocked()
        timers.clear()
        # The delay is generous, so that the timer is stopped in time even on a busy host.
        schedule(0.3)
        await trio.lowlevel.checkpoint()
        timers.stop("test")
        node._runtime.driver.perform()
        spy.calls.clear()
        await trio.sleep(0.35)
        assert spy.calls == []
        # Move the deadline progressively earlier.
        for after in (60.0, 30.0, 0.01):
            schedule(after)
            await trio.lowlevel.checkpoint()
        with trio.fail_after(5):
            await fired.wait()
        assert spy.calls == ["wake"]


async def test_flood_delays_timers_but_does_not_starve_them() -> None:
    drained: list[int] = []

    class Flooded:
        peer = RUNNING

        def drain(self, **_: bool) -> bool:
            drained.append(clock())
            return False

    now = await Driver.drain_socket(Flooded())  # type: ignore[arg-type]
    assert len(drained) == module.MAX_CONSECUTIVE_DRAINS
    assert now >= drained[-1]


async def test_stalled_drain_is_repeated(monkeypatch) -> None:
    """Simulate a pause in the middle of a drain, during which more datagrams could arrive."""
    pauses, elapsed = [30_000_000, 30_000_000, 0, 30_000_000], []
    monkeypatch.setattr(module, "clock", lambda: sum(elapsed))

    class Interrupted:
        peer = RUNNING

        def drain(self, **_: bool) -> bool:
            elapsed.append(pauses.pop(0))
            return True

    now = await Driver.drain_socket(Interrupted())  # type: ignore[arg-type]
    assert (now, pauses) == (60_000_000, [30_000_000])


CHILD = """
import trio
from coterie.node import Node
from tests.node.driver.test_driver import BACKLOG, Spy, settings

async def main():
    async with Node(settings()) as node:
        await trio.sleep(0.05)
        spy = Spy(node)
        print(node.address.port, flush=True)
        while spy.calls.count("receive") < BACKLOG or spy.calls[-1] != "wake":
            await trio.sleep(0.001)
        first = spy.calls.index("receive")
        print(spy.calls[first:].index("wake"), flush=True)

trio.run(main)
"""


@pytest.mark.skipif(not hasattr(signal, "SIGSTOP"), reason="processes cannot be stopped here")
def test_socket_is_drained_before_timers_after_sigstop() -> None:
    child = subprocess.Popen([sys.executable, "-c", CHILD], stdout=subprocess.PIPE, text=True)
    try:
        assert child.stdout is not None
        port = int(child.stdout.readline())
        os.kill(child.pid, signal.SIGSTOP)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            for _ in range(BACKLOG):
                sock.sendto(b"x", ("127.0.0.1", port))
        # This is longer than any timer of the profile.
        time.sleep(0.5)
        os.kill(child.pid, signal.SIGCONT)
        assert int(child.stdout.readline()) == BACKLOG
        assert child.wait(timeout=20) == 0
    finally:
        child.kill()
        child.communicate()


async def test_isolated_write_is_flushed_without_the_timer_task(autojump_clock) -> None:
    async with Node(settings()) as node:
        await trio.sleep(5.123)
        spy = Spy(node)
        node.map("m")["key"] = 1
        await trio.testing.wait_all_tasks_blocked()
        assert not spy.peer.store.queues.unsent
        assert spy.calls == []


async def test_write_causes_no_wakeup_while_a_push_is_scheduled(autojump_clock) -> None:
    async with Node(settings()) as node:
        await trio.sleep(5.123)
        entries, peer = node.map("m"), node._runtime.peer
        for number in range(2):
            entries["key"] = number
            await trio.testing.wait_all_tasks_blocked()
        entries["key"] = "last"
        assert not node._runtime.lock.has_pending_changes
        await trio.sleep(0.025)
        assert not peer.store.queues.unsent


async def test_error_in_a_flush_stops_the_node_but_not_the_event_loop() -> None:
    async def run() -> None:
        async with Node(settings()) as node:
            node._runtime.peer.flush = lambda _: 1 / 0
            for number in range(1000):
                node.map("m")["key"] = number
                await trio.sleep(0.01)

    with pytest.raises(ZeroDivisionError):
        await run()
