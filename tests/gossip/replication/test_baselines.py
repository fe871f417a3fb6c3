"""Contexts stay short, however many boots have written."""

import pytest

from coterie.sim import Simulation

SHORT = 300
"""The most bytes of context in each message of five members."""


def stores(sim):
    return [node._peer().store for node in sim.nodes if node.running]


def restart_and_write(sim, name, *, lose_disk=False):
    sim[name].crash()
    sim.run(0.5)
    sim[name].restart(lose_disk=lose_disk)
    sim.run(2.0)
    sim[name].counter("boots").increment()
    sim.run(0.5)


@pytest.mark.parametrize("lose_disk", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_context_is_as_short_after_many_boots_as_before(lose_disk):
    sim = Simulation(nodes=5, seed=3)
    sim.run(10.0)
    for boot in range(50):
        restart_and_write(sim, f"n{boot % 5}", lose_disk=lose_disk)
        assert max(len(store.summary()) for store in stores(sim)) <= SHORT
    sim.run_until(lambda sim: sim.converged(), timeout=30.0)
    assert [sim[f"n{at}"].counter("boots").value for at in range(5)] == [50] * 5
    (baseline,) = {store.context.baseline.id for store in stores(sim)}
    assert len({*stores(sim)[0].context.baseline.vector}) > 40
    sim["n0"].map("m")["after"] = baseline.hex()
    sim.run(5.0)
    sim.check()


def test_both_sides_of_a_partition_make_baselines():
    sim = Simulation(nodes=6, seed=5)
    sim.run(10.0)
    sim.partition({"n0", "n1", "n2"}, {"n3", "n4", "n5"})
    for boot in range(20):
        restart_and_write(sim, f"n{boot % 2}")
        restart_and_write(sim, f"n{3 + boot % 2}")
    here, there = (sim[name]._peer().store.context.baseline for name in ("n0", "n3"))
    assert here.vector
    assert there.vector
    assert here.id != there.id
    sim.heal()
    sim.run_until(lambda sim: sim.converged(), timeout=60.0)
    assert sim["n5"].counter("boots").value == 40
    for boot in range(8):
        restart_and_write(sim, f"n{boot % 6}")
    assert len({store.context.baseline.id for store in stores(sim)}) == 1
    assert max(len(store.summary()) for store in stores(sim)) <= SHORT
    sim.check()


def test_a_newcomer_reads_what_stands_on_a_baseline():
    sim = Simulation(nodes=3, seed=7)
    sim.run(10.0)
    for boot in range(30):
        restart_and_write(sim, f"n{boot % 2}")
    assert sim["n0"]._peer().store.context.baseline.vector
    sim["n2"].crash()
    sim.run(1.0)
    sim["n2"].restart(lose_disk=True)
    sim.run_until(lambda sim: sim["n2"].counter("boots").value == 30, timeout=10.0)
    sim.run_until(lambda sim: sim.converged(), timeout=30.0)
    sim.check()
