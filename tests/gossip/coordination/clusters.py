"""Simulated clusters for the tests of rate limits."""

from coterie.sim import Faults, Simulation


def cluster(nodes=5, seed=0, **faults):
    sim = Simulation(nodes=nodes, seed=seed, faults=Faults(**faults))
    sim.run_until(Simulation.converged, timeout=60)
    return sim
