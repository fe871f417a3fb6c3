"""A node logs each membership event once."""

import logging

import trio

from coterie.sim.app import SimulatedCluster, run


def test_membership_changes_are_logged(caplog):
    async def main():
        async with SimulatedCluster(nodes=2) as cluster:
            await cluster.converged(timeout=30)
            cluster.partition({"n0"}, {"n1"})
            await trio.sleep(30)
            cluster.heal()
            await trio.sleep(30)
            await cluster["n1"].leave()
            await trio.sleep(5)

    caplog.set_level(logging.INFO, "coterie")
    run(main, seed=1)
    lines = [each.getMessage() for each in caplog.records if each.levelname == "INFO"]
    for kind in "Joined", "Failed", "Recovered", "Left":
        assert sum(f"Member{kind}: n1 at " in line for line in lines) == 1, kind
