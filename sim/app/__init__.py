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

With `backend="asyncio"`, `main` is asyncio code, which runs on the loop in `event_loop.py`.

Equal hashes mean that two runs were identical, down to each task step. A seed produces the same run
in any process and under any `PYTHONHASHSEED`, provided that the program avoids these sources of
nondeterminism:

* Threads (`trio.to_thread`, `trio.from_thread`), which race the virtual clock. This includes
  files, databases and resolvers accessed from a thread.
* Real sockets, processes and signals. `trio.socket` is blocked; the rest are not detected.
* Real time and randomness: `time.time()`, `uuid4`, `os.urandom`, `secrets`. Use
  `trio.current_time()` and the `random` module, which is seeded for the run.
* The order of sets of strings or bytes, `sorted(key=id)` and `hash(text)`. Sort before iterating.
* `__del__`, `weakref` callbacks and unfinished generators in reference cycles, which run during
  garbage collection. The collector is disabled during a run for this reason.
* State left behind by an earlier run in the same process, such as caches and class attributes.

A run temporarily overrides two trio internals: `_ALLOW_DETERMINISTIC_SCHEDULING` and the seed of
the scheduler's random generator. Both are required, although a test may appear to work without them
because `import hypothesis` and pytest-trio enable the first for the whole process. Virtual time is
trio's floating-point seconds, so after about twenty virtual days it loses nanosecond resolution and
two events may swap order.
"""

from coterie.sim.app.cluster import SimulatedCluster
from coterie.sim.app.runner import Outcome, run
from coterie.sim.app.system import CrashedError

__all__ = ["CrashedError", "Outcome", "SimulatedCluster", "run"]
