"""Counters stay small, however many boots have changed them."""

import pytest

from coterie.crdt import counter
from coterie.sim import Simulation
from tests.gossip.data.test_baselines import restart_and_write, stores

PARTS = 32
"""More parts than a counter ever has in these tests: `ENDED_PARTS_MAX`, those of members that run,
and those of boots that ended since the last look."""


@pytest.mark.parametrize("lose_disk", [pytest.param(False, marks=pytest.mark.long), True])
def test_a_counter_has_few_parts_after_many_boots(lose_disk):
    sim = Simulation(nodes=4, seed=11)
    sim.run(10.0)
    for boot in range(1, 51):
        restart_and_write(sim, f"n{boot % 4}", lose_disk=lose_disk)
        sim["n0"].ormap("by").counter("page").increment(2)
        sim.run(1.0)
        assert sim["n0"].counter("boots").value == boot
    sim.run_until(lambda sim: sim.converged(), timeout=30.0)
    for store in stores(sim):
        assert store.order.count() < 2 * PARTS
    sim["n3"].counter("boots").reset()
    sim["n2"].counter("boots").increment(5)
    sim.run(5.0)
    assert {node.counter("boots").value for node in sim.nodes} == {5}
    assert {node.ormap("by").counter("page").value for node in sim.nodes} == {100}
    sim.check()


def test_a_member_that_was_taken_for_ended_goes_on_counting(monkeypatch):
    monkeypatch.setattr(counter, "ENDED_PARTS_MAX", 0)
    sim = Simulation(nodes=3, seed=13)
    sim.run(10.0)
    sim["n2"].counter("c").increment(3)
    sim.run(2.0)
    running = sim["n2"]._peer().store.replica
    assert sim["n0"].counter("c").take_over(lambda replica: replica == running)
    sim["n2"].counter("c").increment(4)  # it has not heard of that
    sim.run(2.0)
    sim["n2"].counter("c").increment(5)
    sim.run(5.0)
    assert {node.counter("c").value for node in sim.nodes} == {12}
    sim.check()
