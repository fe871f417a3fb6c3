"""An exact limiter works only on the members that `expected` lists."""

import pytest

from coterie.node import NodeError
from coterie.sim.app import SimulatedCluster
from tests.node.simulated import simulated


@simulated
async def test_exact_limiter_raises_only_outside_of_expected():
    async with SimulatedCluster(2, expected=["n0", "old-1", "old-2"]) as cluster:
        await cluster.converged()
        assert not await cluster["n0"].exact_limiter("mail", rate=9, per=60).hit()
        with pytest.raises(NodeError, match="HostAgent"):
            await cluster["n1"].exact_limiter("mail", rate=9, per=60).hit()
