"""The last round of an erasure begins early enough for the members to respond."""

import pytest
import trio

from coterie.node.erasure import coordinator
from coterie.sim.app import SimulatedCluster, run


@pytest.mark.parametrize("timeout", [7, 14])
def test_last_round_has_as_much_time_as_the_delay_before_it(monkeypatch, timeout):
    request_confirmations = coordinator._request_confirmations
    rounds = []

    async def record_round(node, target, deadline):
        began_at = trio.current_time()
        confirmations = await request_confirmations(node, target, deadline)
        rounds.append((began_at, trio.current_time(), deadline))
        return confirmations

    monkeypatch.setattr(coordinator, "_request_confirmations", record_round)
    monkeypatch.setattr(coordinator._Rounds, "_members_blocking_collection", lambda _: {"absent"})

    async def scenario():
        async with SimulatedCluster(nodes=1) as cluster:
            await cluster.converged()
            cluster["n0"].map("users")["alice"] = 1
            erasure = await cluster["n0"].erase("users", "alice", timeout=timeout)
            assert erasure.waiting == ("absent",)

    run(scenario, seed=1)
    (_, previous_end, _), (began_at, _, deadline) = rounds[-2:]
    assert deadline - began_at >= began_at - previous_end - 0.01
