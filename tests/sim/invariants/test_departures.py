"""The deadlines of a leave and of crash detection excuse only the documented waits."""

from dataclasses import replace

import pytest

from coterie.gossip.lifecycle.leave import Leave
from coterie.gossip.members.suspicion import Suspicions
from coterie.gossip.timing import SECOND, Timing
from coterie.sim import Faults, Simulation


def violated_invariants(sim):
    return {violation.invariant for violation in sim.violations()}


def diskless_cluster(nodes):
    """Return a cluster that has data, and whose hosts send no ICMP errors."""
    sim = Simulation(nodes, faults=Faults(silent=1.0), boot=False)
    for host in sim._driver.hosts:
        host.diskless = True
    sim.boot()
    sim.run(3.0)
    sim["n0"].counter("visits").increment()
    sim.run(1.0)
    return sim


def test_members_that_leave_together_may_wait_for_a_silent_seed():
    sim = diskless_cluster(3)
    sim["n0"].leave()
    sim.run(0.3)
    sim["n1"].leave()
    sim["n2"].leave()
    sim.run(40.0)
    assert violated_invariants(sim) == set()


@pytest.mark.source_dependent
def test_slow_leave_of_a_member_without_a_seed_is_reported(monkeypatch):
    begin_shards = Leave._begin_shards

    def begin_late(self, now):
        self._timers.set("step", now + 20 * SECOND, lambda later: begin_shards(self, later))

    monkeypatch.setattr(Leave, "_begin_shards", begin_late)
    sim = diskless_cluster(1)
    sim["n0"].leave()
    sim.run(25.0)
    assert violated_invariants(sim) == {"departs"}


@pytest.mark.source_dependent
def test_crash_that_no_member_detects_is_reported_with_few_retransmissions(monkeypatch):
    def due_late(self, name, now):
        return max(now, self._open[name].opened_at + 20 * SECOND)

    monkeypatch.setattr(Suspicions, "_due", due_late)
    sim = Simulation(4, timing=replace(Timing.lan(), retransmit_mult=2))
    sim.run(40.0)
    sim["n0"].crash()
    sim.run(10.0)
    assert violated_invariants(sim) == {"soon"}
