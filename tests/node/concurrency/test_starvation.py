"""The switch interval is short only while other threads make a node fall behind."""

import asyncio
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
import trio

from coterie import AsyncioNode, BlockingNode
from coterie.node.concurrency import node_lock, starvation
from coterie.node.concurrency.starvation import StarvationGuard, Watchdog
from coterie.node.concurrency.worker_threads import run_in_thread
from tests.node.trio_nodes import config
from tests.waiting import until

SHORT = starvation.SHORT_INTERVAL_MICROSECONDS
USUAL = 7000


def interval():
    return round(sys.getswitchinterval() * 1e6)


@pytest.fixture(autouse=True)
def usual_interval():
    # The interval belongs to the process, in which the adapters' shared node may still be running.
    for lock in [*node_lock._locks]:
        lock.starvation_guard.close()
    before = sys.getswitchinterval()
    sys.setswitchinterval(USUAL / 1e6)
    yield
    sys.setswitchinterval(before)


class Clocks:
    """The elapsed time, and the CPU time of the measured thread and of the other threads."""

    now = own = others = 0.0

    def advance(self, seconds, *, own=0, others=0):
        self.now += seconds
        self.own += own * seconds
        self.others += others * seconds

    def thread_time(self):
        return self.own

    def process_time(self):
        return self.own + self.others


@pytest.fixture
def clocks(monkeypatch):
    clocks = Clocks()
    monkeypatch.setattr(starvation, "time", clocks)
    monkeypatch.setattr(starvation, "monotonic", lambda: clocks.now)
    return clocks


@pytest.fixture
def guard(clocks):
    guard = StarvationGuard()
    guard.open()
    yield guard
    guard.close()


@pytest.mark.parametrize(
    ("sleep", "own", "others", "expected"),
    [
        (0, 0.1, 0.9, SHORT),
        (0.2, 0, 1, SHORT),
        (1, 0, 1, USUAL),
        (0, 1, 1, USUAL),
        (0, 0, 0, USUAL),
    ],
    ids=["slow work", "late wakeup", "no work", "own work", "paused process"],
)
def test_only_waiting_for_other_threads_counts(guard, clocks, sleep, own, others, expected):
    guard.on_sleep(sleep)
    clocks.advance(1, own=own, others=others)
    guard.on_work()
    assert interval() == expected


def test_interval_returns_when_the_load_ends(guard, clocks):
    guard.on_starved()
    for others, expected in [(1, SHORT), (0.2, USUAL)]:
        guard.on_sleep()
        clocks.advance(1, others=others)
        guard.on_work()
        assert interval() == expected


def test_interval_returns_when_the_last_guard_closes(guard):
    other = StarvationGuard()
    other.open()
    other.on_starved()
    guard.on_starved()
    other.close()
    assert interval() == SHORT
    guard.close()
    guard.on_starved()
    assert interval() == USUAL


@pytest.mark.parametrize("is_starved_again", [False, True])
@pytest.mark.parametrize("microseconds", [50, 200, 1001, 20_000])
def test_value_that_the_application_sets_meanwhile_is_kept(guard, microseconds, is_starved_again):
    guard.on_starved()
    sys.setswitchinterval((microseconds + 0.5) / 1e6)
    if is_starved_again:
        guard.on_starved()
        assert interval() == min(SHORT, microseconds)
    guard.close()
    assert interval() == microseconds


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_forked_child_has_the_interval_of_the_application(guard):
    guard.on_starved()
    if not (pid := os.fork()):
        os._exit(interval() != USUAL)
    assert os.waitpid(pid, 0)[1] == 0
    assert interval() == SHORT


@pytest.mark.parametrize(("responds", "expected"), [(True, USUAL), (False, SHORT)])
def test_watchdog_detects_a_thread_that_does_not_wake_up(guard, clocks, responds, expected):
    watchdog = Watchdog(guard, guard.on_sleep if responds else lambda: None)
    guard.on_sleep()
    for _ in range(2):
        clocks.advance(0.2, others=1)
        watchdog.check()
    assert interval() == expected


async def test_polling_trio_loop_lets_its_worker_thread_run():
    done = Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_in_thread, done.wait, 30)
        with trio.fail_after(30):
            while interval() != SHORT:
                await trio.lowlevel.checkpoint()
        done.set()
    assert interval() == USUAL


def test_node_shortens_the_interval_while_threads_compute():
    done = Event()

    def compute():
        while not done.is_set():
            pass

    with BlockingNode(config("a")) as node, ThreadPoolExecutor(8) as pool:
        try:
            for _ in range(8):
                pool.submit(compute)
            until(lambda: node.broadcast("t") or interval() == SHORT)
        finally:
            done.set()
        until(lambda: interval() == USUAL)


def test_asyncio_loop_checks_on_the_node_without_any_call():
    async def main():
        async with AsyncioNode(config("a")) as node:
            deadline = time.monotonic() + 30
            # Holding the mutex stalls the node's thread regardless of the host's scheduler.
            with node._lock.mutex:
                while interval() != SHORT:
                    assert time.monotonic() < deadline
                    await asyncio.sleep(0)

    asyncio.run(main())
    assert interval() == USUAL
