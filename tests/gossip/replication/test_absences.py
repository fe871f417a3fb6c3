"""A delete wins over an older put that was still on the disk of an absent member."""

from dataclasses import replace

import pytest

from coterie.gossip.timing import SECOND, Timing
from coterie.sim import Simulation

LARGE = 1000 * "x"


def formed(**timing):
    sim = Simulation(nodes=3, seed=5, timing=replace(Timing.lan(), **timing))
    sim.run(5.0)
    sim["n0"].map("m")["k"] = "first"
    sim.run(2.0)
    return sim


def put_unsent(sim, then):
    """Let n2 stop with a put that no other member has, and let n0 delete the key later."""
    for other in ("n0", "n1"):
        sim.link("n2", other, mtu=576)
    sim["n2"].map("m")["k"] = LARGE
    sim.run(2.0)
    getattr(sim["n2"], then)()
    sim.run(20.0)
    assert sim["n0"].map("m")["k"] == "first"
    del sim["n0"].map("m")["k"]
    for other in ("n0", "n1"):
        sim.link("n2", other)


def after_return(sim):
    sim["n2"].restart()
    sim.run(5.0)
    sim.run_until(lambda sim: sim.converged(), timeout=60.0)
    return [node.map("m").get("k") for node in sim.nodes]


def replace_member(sim, name, **how):
    sim[name].leave()
    sim.run(5.0)
    sim[name].restart(**how)
    sim.run(5.0)


@pytest.mark.parametrize("then", ["crash", "leave"])
def test_a_delete_waits_for_a_member_that_stopped_with_unsent_writes(then):
    sim = formed()
    put_unsent(sim, then)
    sim.run(900.0)
    assert sim["n0"]._peer().awaited() == ["n2"]
    assert after_return(sim) == [None] * 3
    assert sim["n0"]._peer().awaited() == []


def test_force_leave_does_not_end_the_wait():
    sim = formed()
    put_unsent(sim, "crash")
    assert sim["n0"].force_leave("n2")
    sim.run(120.0)
    assert after_return(sim) == [None] * 3


@pytest.mark.parametrize("lose_disk", [False, True])
def test_processes_that_never_met_the_absent_member_wait_too(lose_disk):
    sim = formed(reap_after=30 * SECOND)
    put_unsent(sim, "leave")
    sim.run(60.0)
    for name in ("n0", "n1"):
        replace_member(sim, name, lose_disk=lose_disk)
    sim.run(120.0)
    assert after_return(sim) == [None] * 3


def test_a_member_whose_handoff_was_acknowledged_is_not_awaited():
    sim = formed()
    sim["n2"].map("m")["k"] = "last"
    sim["n2"].leave()
    sim.run(10.0)
    assert sim["n0"].map("m")["k"] == "last"
    del sim["n0"].map("m")["k"]
    sim.run(30.0)
    assert sim["n0"]._peer().awaited() == []
    assert not sim["n0"]._peer().store.entries


def test_beyond_the_horizon_the_older_put_returns():
    sim = formed(horizon=60 * SECOND)
    put_unsent(sim, "crash")
    sim.run(180.0)
    assert sim["n0"]._peer().awaited() == []
    assert after_return(sim) == [LARGE] * 3


def test_a_restarted_member_remembers_the_directories_that_left():
    sim = formed()
    for name in ("n2", "n1"):
        sim[name].leave()
        sim.run(5.0)
    replace_member(sim, "n0")
    assert sorted(sim["n0"]._peer().left_with_data()) == ["n1", "n2"]
