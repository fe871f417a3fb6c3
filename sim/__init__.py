"""Many members on no machine: a whole cluster in one process, in virtual time, from one integer.

The simulator drives the same `gossip.Peer` as production, with another clock, another network and
other disks. All of them depend on the seed alone, so every run can be repeated exactly, on any
machine. Virtual time jumps from one event to the next, so an idle hour costs only its few
datagrams.

A cluster survives a partition:

    from coterie.sim import Faults, Simulation

    # Five members, and one datagram in twenty is lost.
    sim = Simulation(nodes=5, seed=7, faults=Faults(loss=0.05))
    sim.run(10.0)  # ten virtual seconds: all have met
    sim.partition({"n0", "n1"}, {"n2", "n3", "n4"})
    sim["n0"].set("cart").add("milk")  # both sides go on writing
    sim["n4"].set("cart").add("eggs")
    sim.run(20.0)  # each side holds the other for failed
    sim.heal()
    took = sim.run_until(lambda s: s.converged(), timeout=60.0)  # SimTimeout: they never agree
    sim.check()  # InvariantViolation: a promise of the protocols broke
    assert sim["n2"].set("cart").value == {"milk", "eggs"}

`sim.trace_hash` is a hash over all events. The same seed, scenario and version give the same hash;
a different one means that real time, real chance or memory addresses have reached the protocols,
and is a bug. Reading (`members`, `digest`, `converged`, `check`) leaves no trace, nor does
splitting one `run` into two.

How it is built, from the bottom:

* `machine/`: virtual time, random streams, clocks, disks, hosts, links and the trace;
* `invariants/`: the checkers of every promise;
* `driver`, the event loop; on top of it `handle`, `partitions` and `simulation`, which a scenario
  uses;
* `plans/`: a run as data, with its actions, and the runner that plays it;
* `search/`: random plans, sweeps over many seeds, and shrinking;
* `analysis/`: the timeline of a failure, the difference of two runs, the report page;
* `canaries/`: planted defects that a run has to find;
* `cli/`: `coterie sim`, one module for each verb;
* `app/`: whole nodes and your own code under trio, over the same network.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from coterie.sim.environment.network import Faults
    from coterie.sim.errors import InvariantViolation, SimError, SimTimeout
    from coterie.sim.node_handle import Handle
    from coterie.sim.simulation import Simulation

__all__ = ["Faults", "Handle", "InvariantViolation", "SimError", "SimTimeout", "Simulation"]

HOMES = {"Faults": "environment.network", "Handle": "node_handle", "Simulation": "simulation"}


def __getattr__(name: str) -> Any:
    """Import each name when it is first used: `coterie --help` and the pytest plugin import this
    package too, and need none of them.
    """
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"coterie.sim.{HOMES.get(name, 'errors')}"), name)
