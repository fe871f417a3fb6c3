"""Tests that the reset parts of killed processes are freed, and that counters stay exact."""

import pytest

from coterie.gossip import Timing
from coterie.gossip.counters import archived_parts
from coterie.gossip.counters.lane_ownership import LaneOwnership
from coterie.sim import Simulation
from tests.gossip.counters.readings import parts, values

HORIZON = 8


def form_cluster():
    sim = Simulation(nodes=3, seed=5, timing=Timing(horizon=HORIZON * 10**9))
    sim.run(3.0)
    sim["n2"].counter("visits").increment(100)
    sim["n2"].counter("visits").decrement(30)
    sim.run(1.0)
    return sim


def reset_and_wait(sim, name="visits", remaining=0):
    sim["n0"].counter(name).reset()
    sim.run_until(lambda _: parts(sim["n0"]) == parts(sim["n1"]) == remaining, timeout=40.0)
    sim.run(3.0)


def test_tombstones_of_a_killed_process_shrink_to_a_few_bits(monkeypatch):
    monkeypatch.setattr(archived_parts, "MAX_TOMBSTONES_PER_SLICE", 20)
    sim = form_cluster()
    for user in range(50):
        sim["n2"].counter(f"user/{user}").increment(1 + user % 5)
    sim.run(1.0)
    sim["n2"].crash()
    sim["n2"].restart()
    for user in range(50):
        sim["n0"].counter(f"user/{user}").reset()
    reset_and_wait(sim)
    assert values(sim) == {0}
    for node in sim.nodes:
        lanes = node._peer().store.lanes
        assert not lanes.tombstones
        assert 0 < sum(lanes.archive_sizes.values()) < 80


@pytest.mark.parametrize(("up", "down"), [(5, 0), (0, 7), (0, 0)])
def test_copy_of_a_directory_returns_with_only_its_unsent_changes(up, down):
    sim = form_cluster()
    older = sim["n2"].snapshot()
    sim.partition({"n2"})
    sim["n2"].counter("visits").increment(up)
    sim["n2"].counter("visits").decrement(down)
    sim.run(1.0)
    sim["n2"].crash()
    newer = sim["n2"].snapshot()
    sim.heal()
    sim["n2"].restart(disk=older)
    reset_and_wait(sim)
    for node in sim.nodes:
        node.crash()
    sim["n0"].restart()
    sim["n1"].restart()
    sim["n2"].restart(disk=newer)
    assert values(sim) == {up - down}
    reset_and_wait(sim)
    assert values(sim) == {0}


def test_owner_continues_a_part_that_was_archived_during_a_partition():
    sim = form_cluster()
    sim.partition({"n2"})
    reset_and_wait(sim)
    sim["n2"].counter("visits").increment(5)
    sim.heal()
    assert values(sim) == {5}
    sim["n2"].counter("visits").increment(1000)
    assert values(sim) == {1005}


def test_tombstones_are_freed_if_the_recipient_of_their_lane_never_catches_up(monkeypatch):
    # This happens if some updates of the leaver reach only a member that is then killed.
    monkeypatch.setattr(LaneOwnership, "_has_seen_increments", lambda *_: False)
    sim = form_cluster()
    sim["n2"].leave()
    sim.run(1.0)
    reset_and_wait(sim)
    assert not sim["n0"]._peer().store.lanes.tombstones


def test_part_that_its_owner_removes_leaves_nothing_on_any_member():
    sim = form_cluster()
    reset_and_wait(sim)
    sim.run(HORIZON)
    for node in sim.nodes:
        lanes = node._peer().store.lanes
        assert (lanes.tombstones, lanes.archive_sizes) == ({}, {})
