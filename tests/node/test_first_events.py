"""The first membership events depend on the program's calls, and not on their timing."""

import pytest
import trio

from coterie.sim.app import SimulatedCluster
from tests.node.simulated import simulated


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
async def test_first_joins_are_kept_until_a_subscription_is_read(pause):
    async with SimulatedCluster(2) as cluster:
        node = await restart_second(cluster)
        await trio.sleep(pause)
        for events in (node.events(), node.events()):
            assert await read(events) == [("MemberJoined", "n0")]
        assert not await read(node.events())


@pytest.mark.parametrize("step", ["members", "sync", "departure"])
@simulated
async def test_known_or_outdated_joins_are_not_reported(step):
    async with SimulatedCluster(2) as cluster:
        node = await restart_second(cluster)
        if step == "members":
            node.members()
        elif step == "sync":
            await node.sync(acks=2, timeout=10)
        else:
            await cluster.leave("n0")
        assert not await read(node.events())
