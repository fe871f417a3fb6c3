"""The services checker reports each mutant, and passes the same scenario without it."""

import pytest

from coterie.sim import InvariantViolation, Simulation
from tests.sim import broken_services as broken


def run_scenario(sim):
    """Register and deregister services, restart a member, and return the final providers."""
    sim.run(5)
    assert sim["n1"].offer("oven")
    assert sim["n2"].offer("oven")
    assert not sim["n0"].withdraw("oven")
    sim.run(1)
    assert sim["n0"].offering("oven") == ["n1", "n2"]
    sim["n2"].withdraw("oven")
    sim["n1"].leave()
    sim.run(40)
    sim["n1"].restart()
    sim.run(5)
    sim.check()
    return sim["n0"].offering("oven")


def test_restarted_member_restores_its_services():
    assert run_scenario(Simulation(nodes=3, seed=1)) == ["n1"]


@pytest.mark.source_dependent
@pytest.mark.parametrize(
    "inject", [broken.keeps_services_of_departed_members, broken.restores_deregistered_services]
)
def test_checker_reports_service_mutant(monkeypatch, inject):
    inject(monkeypatch)
    with pytest.raises(InvariantViolation, match="offered"):
        run_scenario(Simulation(nodes=3, seed=1))
