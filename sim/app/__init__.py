"""Runs real nodes and your own trio or asyncio code on a simulated network, in virtual time.

`sim.Simulation` drives bare state machines and is much faster. This package runs complete nodes on
trio, including their tasks, cancellation and cleanup, alongside your code. Only the clock, the
network, the disks and randomness are simulated, and all derive from the seed.

    import trio
    from coterie.sim import Faults
    from coterie.sim.app import SimulatedCluster, run

    async def main() -> None:
        async with SimulatedCluster(nodes=3, faults=Faults(loss=0.05)) as cluster:
            cluster.partition({"n0"}, {"n1", "n2"})
            cluster["n0"].set("cart").add("milk")  # a real node.Node
            await trio.sleep(10)  # virtual seconds: no real waiting
            cluster.heal()
            await cluster.converged(timeout=30)
            assert "milk" in cluster["n2"].set("cart")

    print(run(main, seed=7).trace_hash)

With `backend="asyncio"`, `main` is asyncio code, which runs on the loop in `event_loop.py`. With
`backend="blocking"`, the cluster's `program` is code for a `BlockingNode` (`blocking_node.py`).

Equal hashes mean that two runs were identical, down to each task step. A seed produces the same run
in any process and under any `PYTHONHASHSEED`, provided that the program avoids threads, real I/O
and the other sources of nondeterminism that `docs/reference/simulator.md` lists.
"""

from coterie.sim.app.cluster import SimulatedCluster
from coterie.sim.app.fixture import SimulatedClusters
from coterie.sim.app.runner import Outcome, run
from coterie.sim.app.verdicts import CrashedError

__all__ = ["CrashedError", "Outcome", "SimulatedCluster", "SimulatedClusters", "run"]
