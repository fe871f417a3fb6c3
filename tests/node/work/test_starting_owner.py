"""A starting member owns no keys until it has its cluster's data, unless nobody else fits."""

import random

from coterie.sim.app import SimulatedCluster
from tests.node.simulated import simulated

KEYS = [f"host-{number}" for number in range(40)]


@simulated
async def test_keys_move_to_a_new_member_only_after_its_download():
    async with SimulatedCluster(2, per_node={"n1": {"tags": {"gpu": "yes"}}}) as cluster:
        old = cluster["n0"]
        old.map("pages").update({str(number): random.randbytes(500) for number in range(800)})
        await cluster.converged()
        cluster.crash("n1")
        cluster.link("n0", "n1", bandwidth=20_000)
        new = await cluster.restart("n1", lose_disk=True)
        assert not new.readiness.ready
        assert (old.mine(KEYS), new.mine(KEYS)) == (KEYS, [])
        assert new.mine(KEYS, where={"gpu": "yes"}) == KEYS

        changes = old.owner_changes(KEYS)
        for _ in KEYS:
            await changes.get(1)
        await changes.get(120)
        assert len(new.map("pages")) == 800
        assert new.mine(KEYS)
        assert sorted(old.mine(KEYS) + new.mine(KEYS)) == sorted(KEYS)
