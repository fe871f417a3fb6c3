"""Rate limiters on real nodes of all three classes, and their argument validation."""

import asyncio
import time
from math import nan
from threading import Thread

import pytest
import trio

from coterie import AsyncioNode, BlockingNode, Node
from coterie.node import NodeClosed
from tests.node.trio_nodes import config
from tests.waiting import eventually, until

DAY = 24 * 3600


async def test_limiter_counts_the_hits_of_all_members():
    async with Node(config("a")) as a, Node(config("b", join=[str(a.address)])) as b:
        await eventually(lambda: a.converged() and b.converged())
        mine, theirs = (node.limiter("login", rate=3, per=DAY) for node in (a, b))
        assert mine.hit("ann")
        assert mine.hit("ann")
        await eventually(lambda: theirs.remaining("ann") == 1)
        assert not theirs.hit("ann", 2)
        assert theirs.hit("ann")
        await eventually(lambda: mine.remaining("ann") == 0)
        assert not mine.hit("ann")
        assert mine.hit("bob")
        assert mine.hit()
        assert 0 < mine.reset_at("ann") - time.time() <= DAY
        theirs.reset("ann")
        await eventually(lambda: mine.remaining("ann") == 3)
        assert mine.count("ann", 7) == 7
        assert mine.counted("ann") == (7, 0)
        assert mine.remaining("ann") == 0
        # A limiter with a different window length has separate counts.
        assert b.limiter("login", rate=3, per=DAY + 1).remaining("ann") == 3
    with pytest.raises(NodeClosed):
        mine.hit("ann")


def test_limiter_is_exact_across_threads_of_a_node():
    with BlockingNode(config("a")) as a:
        limiter, admitted = a.limiter("calls", rate=500, per=DAY), []

        def call():
            admitted.extend(limiter.hit() for _ in range(200))

        threads = [Thread(target=call) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert admitted.count(True) == 500
        with BlockingNode(config("b", join=[str(a.address)])) as b:
            until(lambda: b.limiter("calls", rate=500, per=DAY).remaining() == 0)


async def test_invalid_limiter_arguments_are_rejected():
    async with Node(config("a")) as a:
        for rate, per, error in (
            ("5", 60, TypeError),
            (5.0, 60, TypeError),
            (True, 60, TypeError),
            (0, 60, ValueError),
            (10**13, 60, ValueError),
            (5, "60", TypeError),
            (5, nan, ValueError),
            (5, 0, ValueError),
            (5, 10**9, ValueError),
        ):
            with pytest.raises(error, match=r"^(rate|per) must be"):
                a.limiter("calls", rate=rate, per=per)
        with pytest.raises(TypeError, match="name of a limiter must be a str"):
            a.limiter(5, rate=5, per=60)
        limiter = a.limiter("calls", rate=5, per=60)
        for n, error in (("1", TypeError), (True, TypeError), (0, ValueError), (-1, ValueError)):
            with pytest.raises(error, match=r"^n must be"):
                limiter.hit("key", n)
            with pytest.raises(error, match=r"^n must be"):
                limiter.count("key", n)
        for key, error in (({"no": "key"}, TypeError), ("x" * 10**5, ValueError)):
            with pytest.raises(error):
                limiter.hit(key)
        for key in ("x" * 5000, ("x" * 5000, 1), "\ud800", ("\ud800", 1)):
            assert [limiter.hit(key, 5), limiter.hit(key)] == [True, False]
        assert limiter.hit(("10.0.0.1", 80))
        assert limiter.remaining(("10.0.0.1", 80)) == 4
        assert repr(limiter) == "<Limiter 'calls': 5 in 60 s>"


@pytest.mark.parametrize("kind", [AsyncioNode, BlockingNode, Node])
def test_limiter_requires_a_running_node(kind):
    limiter = kind(config("a")).limiter("calls", rate=5, per=60)
    with pytest.raises(NodeClosed, match="not started"):
        limiter.hit()


NAMES = ["a", "b"]


@pytest.mark.slow
async def test_exact_limiter_admits_exactly_its_rate():
    async with (
        Node(config("a", expected=NAMES)) as a,
        Node(config("b", expected=NAMES, join=[str(a.address)])) as b,
    ):
        mine, theirs = (node.exact_limiter("calls", rate=10, per=1.0) for node in (a, b))
        with trio.fail_after(30):
            # A process that has just started has no share until a later window.
            while not await mine.hit():
                end = mine.reset_at()
                await eventually(lambda end=end: mine.reset_at() > end)
        admitted, now = {}, time.time()
        while time.time() < now + 2.5:
            for limiter in (mine, theirs, mine):
                if await limiter.hit():
                    window = limiter.reset_at()
                    admitted[window] = admitted.get(window, 0) + 1
        assert max(admitted.values()) == 10
        await b.leave()
        with pytest.raises(NodeClosed):
            await theirs.hit()
        with trio.CancelScope() as scope:
            scope.cancel()
            await mine.hit("unused")
        assert scope.cancelled_caught
        assert mine.remaining("unused") == mine.remaining("also unused")


@pytest.mark.slow
def test_blocking_and_asyncio_nodes_share_an_exact_limiter():
    async def main(a):
        async with AsyncioNode(config("b", expected=NAMES, join=[str(a.address)])) as b:
            mine, theirs = (node.exact_limiter("calls", rate=10, per=1.0) for node in (a, b))
            await asyncio.to_thread(until, mine.hit)
            end = mine.reset_at()
            await asyncio.to_thread(until, lambda: mine.reset_at() > end)
            assert mine.remaining() == 5
            end = mine.reset_at()
            hits = [await theirs.hit(n=2) for _ in range(8)]
            hits += [await asyncio.to_thread(mine.hit) for _ in range(2)]
            assert hits == [True] * 5 + [False] * 5 or mine.reset_at() > end
            assert repr(theirs) == "<AsyncioExactLimiter 'calls': 10 in 1.0 s>"

    limiter = (node := BlockingNode(config("a", expected=NAMES))).exact_limiter(
        "calls", rate=10, per=1.0
    )
    with pytest.raises(NodeClosed, match="not started"):
        limiter.hit()
    with node:
        asyncio.run(main(node))


@pytest.mark.parametrize("expected", [None, 3])
@pytest.mark.parametrize("kind", [AsyncioNode, BlockingNode, Node])
def test_exact_limiter_requires_named_members(kind, expected):
    with pytest.raises(ValueError, match="needs the names of all members"):
        kind(config("a", expected=expected)).exact_limiter("calls", rate=5, per=60)
