"""The first membership events depend on the program's calls, and not on their timing."""

import asyncio

import pytest
import trio

from coterie import AsyncioNode, BlockingNode
from coterie.node import MemberFailed, MemberJoined, MemberLeft
from coterie.sim.app import SimulatedCluster
from tests.node.simulated import simulated
from tests.node.threaded_nodes import config


async def restart_second(cluster):
    cluster["n0"].map("settings")["theme"] = "dark"
    await cluster.converged(timeout=60)
    await cluster.leave("n1")
    return await cluster.restart("n1", lose_disk=True)


async def read(events):
    found = []
    with trio.move_on_after(1):
        async for event in events:
            found += [(type(event).__name__, event.member.name)]
    return found


@pytest.mark.parametrize("pause", [0, 0.02, 5])
@simulated
async def test_subscription_begins_with_the_next_change(pause):
    async with SimulatedCluster(2) as cluster:
        node = await restart_second(cluster)
        await trio.sleep(pause)
        assert not await read(node.events())


@pytest.mark.parametrize("step", ["nothing", "members", "readiness", "sync", "event"])
@pytest.mark.parametrize("initial", [True, False])
@simulated
async def test_initial_does_not_depend_on_earlier_reads(initial, step):
    async with SimulatedCluster(2) as cluster:
        node = await restart_second(cluster)
        if step == "members":
            node.members()
        elif step == "readiness":
            _ = node.readiness
        elif step == "sync":
            await node.sync(acks=2, timeout=10)
        elif step == "event":
            await anext(node.events(initial=True))
        for _ in range(2):
            found = await read(node.events(initial=initial))
            assert found == ([("MemberJoined", "n0")] if initial else [])


@simulated
async def test_initial_members_and_later_events_have_no_gap_or_overlap():
    """Subscribe at many moments of a crash, a leave and two restarts."""

    async def churn():
        cluster.crash("n1")
        await trio.sleep(20)
        await cluster.leave("n2")
        await cluster.restart("n1")
        await cluster.restart("n2")
        await trio.sleep(1)
        nursery.cancel_scope.cancel()

    async with SimulatedCluster(3) as cluster:
        await cluster.converged(timeout=60)
        node, subscriptions = cluster["n0"], []
        everything = node.events(initial=False)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(churn)
            while True:
                subscriptions.append((node.events(initial=True), node.events(initial=False)))
                await trio.sleep(0.05)
        history = await read(everything)
        assert {("MemberFailed", "n1"), ("MemberLeft", "n2")} < {*history}
        for with_members, without_members in subscriptions:
            with_members.close()
            without_members.close()
            later = await read(without_members)
            boundary = len(history) - len(later)
            assert later == history[boundary:]
            last = {"n1": "", "n2": ""} | {name: kind for kind, name in history[:boundary]}
            gone = (MemberFailed.__name__, MemberLeft.__name__)
            current = [("MemberJoined", name) for name, kind in last.items() if kind not in gone]
            assert await read(with_members) == current + later


def test_threaded_nodes_accept_initial():
    async def main(a):
        async with AsyncioNode(config("b", a)) as b:
            with pytest.raises(TimeoutError):
                await b.events(initial=False).get(timeout=0)
            await b.sync(acks=2, timeout=20)
            event = await b.events(initial=True).get(timeout=0)
            assert (type(event), event.member.name) == (MemberJoined, "a")
            assert a.events(initial=True).get(timeout=0).member.name == "b"

    a = BlockingNode(config("a"))
    before_start = [a.events(initial=True), a.events(initial=False)]
    with a:
        asyncio.run(main(a))
        with BlockingNode(config("c", a)) as c, pytest.raises(TimeoutError):
            c.events(initial=False).get(timeout=0)
    for events in before_start:
        assert [each.member.name for each in events if type(each) is MemberJoined] == ["b", "c"]
