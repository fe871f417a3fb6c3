"""A settled leader must have the greatest term that ever led."""

from coterie.sim import Simulation
from tests.sim import broken_coordination as broken


def divergence_after_replacement(*, is_successor_lost=False):
    """Replace a leader during a partition, end the successor, and return the checker's findings."""
    sim = Simulation(nodes=2, seed=1)
    sim.run_until(Simulation.converged, timeout=60)
    sim["n0"].stand("job")
    sim.run(1)
    sim["n1"].stand("job")
    sim.partition({"n0"})
    sim.run_until(lambda _: sim["n1"]._candidacies()["job"].is_leader, timeout=60)
    if is_successor_lost:
        sim["n1"].crash()
        sim["n1"].restart(lose_disk=True)
    else:
        sim["n1"].resign("job")
    sim.heal()
    sim.run(30)
    return list(sim._driver.checkers.coordination.describe_divergence({"n0", "n1"}))


def test_checker_accepts_leader_that_resigns():
    assert divergence_after_replacement() == []


def test_checker_reports_leader_that_ignores_finished_successor(monkeypatch):
    broken.leader_ignores_finished_successors(monkeypatch)
    (finding,) = divergence_after_replacement()
    assert finding.startswith("n0 still leads job")


def test_checker_excuses_election_that_no_member_remembers():
    assert divergence_after_replacement(is_successor_lost=True) == []
