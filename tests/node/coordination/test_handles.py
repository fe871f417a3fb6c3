"""Presence, key ownership and leader election on real nodes of all three classes."""

import asyncio
import os
from contextlib import suppress
from functools import partial
from threading import Thread

import pytest
import trio

from coterie import AsyncioNode, BlockingNode, Node
from coterie.crdt import OverLimit
from coterie.node import Arrived, Departed, ForkedError, LeadershipLost, NodeClosed
from tests.node.trio_nodes import config
from tests.waiting import eventually, until


async def until_converged(a, b):
    await eventually(lambda: a.converged() and b.converged())


async def test_presence_removal_in_a_batch_sees_the_earlier_changes_of_the_batch():
    async with Node(config("a")) as node:
        lobby = node.presence("lobby")
        lobby.add("ann")
        lobby.add("ann")
        with node.batch():
            lobby.add("bo", "phone")
            lobby.add("bo", "laptop")
            lobby.add("cy")
            assert "cy" in lobby
            lobby.remove("bo", "phone")
            for name in ("cy", "ann", "ann"):
                lobby.discard(name)
            assert "ann" not in lobby
        assert list(lobby) == ["bo"]
        assert lobby.data("bo") == ["laptop"]


async def test_rolled_back_batch_leaves_a_member_with_its_former_presence_entries():
    async with Node(config("a")) as node:
        lobby = node.presence("lobby")
        lobby.add("ann")
        with suppress(LookupError), node.batch():
            lobby.remove("ann")
            lobby.add("bo")
            raise LookupError
        with node.batch():
            lobby.add("cy")
            lobby.remove("cy")
        assert list(lobby) == ["ann"]
        # A member restores only its own entries after a long partition.
        presences = node._runtime.peer.components.presences
        await eventually(lambda: len(presences._map) == 1)
        assert [*presences._local_entries] == [*presences._map]


async def test_presence_entries_removed_in_a_batch_just_before_a_leave_are_deleted():
    async with Node(config("a")) as a, Node(config("b", join=[str(a.address)])) as b:
        await until_converged(a, b)
        lobby = b.presence("lobby")
        for number in range(250):
            lobby.add(number)
        await eventually(lambda: len(a.presence("lobby")) == 250)
        with b.batch():
            for number in range(250):
                lobby.remove(number)
        await b.leave()
        await eventually(lambda: len(a._runtime.peer.components.presences._map) == 0)


async def test_presence_changes_reach_another_member():
    async with Node(config("a")) as a, Node(config("b", join=[str(a.address)])) as b:
        await until_converged(a, b)
        mine, theirs = a.presence("lobby"), b.presence("lobby")
        mine.add("ann", {"from": "phone"})
        changes = theirs.watch()
        with trio.fail_after(10):
            assert await anext(changes) == Arrived("lobby", "ann")
            assert theirs
            assert "ann" in theirs
            assert list(theirs) == ["ann"]
            assert theirs.data("ann") == [{"from": "phone"}]
            assert theirs.by_member() == {"a": ["ann"]}
            mine.discard("bob")
            mine.add("ann", {"from": "desk"})
            mine.discard("ann", "none has this")
            mine.remove("ann", {"from": "desk"})
            assert mine.data("ann") == [{"from": "phone"}]
            mine.remove("ann")
            assert await anext(changes) == Departed("lobby", "ann")
        assert not theirs
        with pytest.raises(KeyError):
            theirs.remove("ann")
        for invalid in ("\0mine", "x" * 10_000):
            with pytest.raises(ValueError, match=r"topic|larger"):
                a.presence(invalid)
        await b.leave()
        assert [change async for change in changes] == []
        with pytest.raises(NodeClosed):
            theirs.add("ann")


async def test_leadership_block_is_cancelled_when_another_member_leads():
    async with Node(config("a")) as a, Node(config("b", join=[str(a.address)])) as b:
        await until_converged(a, b)
        elected, finished, terms = trio.Event(), trio.Event(), []

        async def work():
            async with a.leadership("job") as term:
                terms.append(term)
                elected.set()
                await trio.sleep_forever()

        async def lead():
            with pytest.raises(LeadershipLost, match="another member leads"):
                await work()
            assert terms[0].lost
            with pytest.raises(LeadershipLost):
                terms[0].check()
            finished.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(lead)
            with trio.fail_after(10):
                await elected.wait()
                await eventually(lambda: b.leader("job") is not None)
                assert b.leader("job").name == "a"
                # Simulate a healed partition, after which a leader with a later term appears.
                later = [2**62, "b", True]
                b._runtime.peer.components.presences.add("\0leader job", "", later)
                await finished.wait()


async def test_majority_leadership_requires_named_members():
    async with Node(config("a", expected=3)) as a:
        with pytest.raises(ValueError, match=r"needs the names of all members"):
            async with a.leadership("job", majority=True):
                pass
    async with Node(config("a", expected=["a"])) as a:
        with trio.fail_after(10):
            async with a.leadership("job", majority=True) as term:
                assert term.member == "a"


async def test_leadership_works_at_the_memory_limit_and_rejects_invalid_names():
    async with Node(config("a", memory_limit=20_000, max_key=60)) as a:
        with pytest.raises(OverLimit, match="full"):  # noqa: PT012  # some write hits the limit
            for number in range(1000):
                a.map("m")[f"{number}"] = "x" * 100
        with pytest.raises(OverLimit, match="full"):
            a.presence("lobby").add("ann")
        for invalid in ("x" * 5000, "\ud800"):
            with pytest.raises(ValueError, match=r"longer|surrogates"):
                async with a.leadership(invalid):
                    pass
        with trio.fail_after(10):
            async with a.leadership("job" * 100) as term:
                assert a.leader("job" * 100).name == term.member == "a"
        assert a.phase == "running"


async def test_owner_changes_follow_membership():
    async with Node(config("a")) as a:
        keys = [f"key {number}" for number in range(1200)]
        changes = a.owner_changes(keys)
        with trio.fail_after(20):
            assert {(await anext(changes)).owner.name for _ in keys} == {"a"}
            async with Node(config("b", join=[str(a.address)])) as b:
                await until_converged(a, b)
                theirs = b.mine(keys)
                moved = [(await anext(changes)).key for _ in theirs]
                assert sorted(moved) == sorted(theirs)
                assert sorted(a.mine(keys) + theirs) == sorted(keys)
                assert a.owners("key", 5) == [a.owner("key"), *a.owners("key", 5)[1:]]
                assert a.owner("key", where=["b"]).name == "b"
                assert a.owner("key", where={"role": "none"}) is None
                with pytest.raises(ValueError, match="positive number"):
                    a.owners("key", 0)


def test_blocking_and_asyncio_nodes_take_turns_leading():
    led = []

    async def main(a):
        async with AsyncioNode(config("b", join=[str(a.address)])) as b:
            await asyncio.to_thread(until, lambda: a.converged() and b.converged())

            def lead():
                for _ in range(3):
                    with a.leadership("job", timeout=20) as term:
                        assert not led or led[-1].lost or led[-1] < term
                        led.append(term)

            thread = Thread(target=lead)
            thread.start()
            for _ in range(3):
                async with asyncio.timeout(20), b.leadership("job") as term:
                    led.append(term)
                    await asyncio.sleep(0)
            await asyncio.to_thread(thread.join)
            a.presence("lobby").add("ann")
            async for change in b.presence("lobby").watch():
                assert change == Arrived("lobby", "ann")
                break
            assert a.presence("lobby").watch(timeout=10).get() == Arrived("lobby", "ann")

            async def leave():
                async with b.leadership("late"):
                    await b.leave()

            with pytest.raises(LeadershipLost, match="this member leaves"):
                await leave()

    with BlockingNode(config("a")) as a:
        asyncio.run(main(a))
    assert led == sorted(led)
    assert len(set(led)) == 6


def test_candidacy_can_time_out():
    with BlockingNode(config("a")) as a:
        with a.leadership("job"), pytest.raises(TimeoutError), a.leadership("job", timeout=0.1):
            pass
        with a.leadership("job", timeout=10) as term:
            assert a.leader("job").name == "a"
            assert not term.lost
        # The term ends with the block.
        assert term.lost
        assert a.leader("job") is None


def test_lost_leadership_restores_the_asyncio_cancellation_count():
    """`asyncio.timeout` relies on the task's cancellation count, and misbehaves if it is too
    high.
    """

    async def lose(node, ending):
        async with node.leadership("job"):
            node._require_thread().call(node._runtime.peer.components.elections.leave)
            await ending()

    async def swallows():
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(60)

    async def fails():
        try:
            await asyncio.sleep(60)
        finally:
            raise ValueError("in the end")

    async def main():
        async with AsyncioNode(config("a")) as node:
            with pytest.raises(LeadershipLost):
                await lose(node, swallows)
            assert asyncio.current_task().cancelling() == 0
            with pytest.raises(ValueError, match="in the end"):
                await lose(node, fails)
            assert asyncio.current_task().cancelling() == 0
            with pytest.raises(LeadershipLost):
                await lose(node, partial(asyncio.sleep, 60))
            assert asyncio.current_task().cancelling() == 0

    asyncio.run(main())


def test_term_lost_raises_in_a_forked_child():
    with BlockingNode(config("a")) as a, a.leadership("job") as term:
        assert not term.lost
        child = os.fork()
        if not child:
            try:
                os._exit(bool(term.lost))
            except ForkedError:
                os._exit(17)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 17


async def test_unread_presence_watch_keeps_only_the_net_changes():
    async with Node(config("a")) as node:
        lobby = node.presence("lobby")
        changes = lobby.watch()
        for name in ("stays", "leaves", "returns", 1):
            lobby.add(name)
            assert await changes.get(timeout=10) == Arrived("lobby", name)
        lobby.remove("returns")
        for number in range(100):
            lobby.add(f"guest {number}")
            assert len(lobby) == 4
            lobby.remove(f"guest {number}")
        lobby.add("returns")
        lobby.remove("leaves")
        lobby.add(True)
        assert len(lobby) == 4
        assert len(changes._pending) == 2
        assert changes.poll() == Departed("lobby", "leaves")
        assert changes.poll().entry is True
        with pytest.raises(TimeoutError):
            await changes.get(timeout=0)
