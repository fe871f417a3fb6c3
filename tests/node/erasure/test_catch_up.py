"""An erasure is complete only if it has removed the writes that its member had missed."""

from unittest.mock import patch

import pytest

from coterie.node.erasure import coordinator
from coterie.sim.app import SimulatedCluster
from tests.node.simulated import simulated


@pytest.mark.parametrize("observers", [[], ["n1"], ["n2"]])
@simulated
async def test_erasure_removes_a_write_that_its_member_has_missed(observers):
    async with SimulatedCluster(3, observers=observers) as cluster:
        await cluster.converged(60)
        cluster.cut([("n1", "n2"), ("n0", "n2")])
        cluster["n1"].set("user/ann").add("private")
        await cluster["n1"].sync(acks=2, timeout=5)
        cluster.heal()
        assert not cluster["n2"].set("user/ann")
        assert (await cluster["n2"].erase("user/ann")).complete
        assert not any(cluster[name].set("user/ann") for name in cluster.names)


@simulated
async def test_erasure_is_incomplete_if_its_member_cannot_catch_up():
    async with SimulatedCluster(2) as cluster:
        await cluster.converged(60)
        cluster.link("n0", "n1", bandwidth=20_000)
        cluster["n0"].map("images")["large"] = bytes(500_000)
        cluster["n0"].set("user/ann").add("private")
        assert not (await cluster["n1"].erase("user/ann", timeout=5)).complete


@simulated
async def test_later_round_does_not_return_the_key_to_a_member_that_has_confirmed():
    request_confirmations = coordinator._request_confirmations
    rounds = []

    async def restart_and_leave(*args):
        if len(rounds) == 1:
            await cluster["n0"].sync(acks="all", timeout=5)
            await cluster.leave("n1")
        rounds.append(await request_confirmations(*args))
        if len(rounds) == 1:
            # The new process causes a second round.
            await cluster.leave("n2")
            await (await cluster.restart("n2")).wait_ready(timeout=10)
        return rounds[-1]

    async with SimulatedCluster(3) as cluster:
        cluster["n0"].map("users")["ann@example.com"] = 1
        await cluster.converged(60)
        with patch.object(coordinator, "_request_confirmations", restart_and_leave):
            assert (await cluster["n0"].erase("users", key="ann@example.com", timeout=60)).complete
        assert len(rounds) > 1
        assert "ann@example.com" not in repr(cluster._hosts["n1"].files)
