"""Presence: entries that vanish with their member, and come back with it."""

import pytest

from coterie.gossip.coordination.presence import GRACE
from coterie.gossip.timing import SECOND
from coterie.sim import Simulation


def presences(sim, name):
    return sim[name]._peer().presences


def entries(sim, topic="lobby"):
    return [presences(sim, node.name).entries(topic) for node in sim.nodes if node.running]


@pytest.fixture
def sim():
    made = Simulation(nodes=4, seed=5)
    made.run_until(Simulation.converged, timeout=60)
    return made


def test_all_members_see_an_entry_until_it_is_removed_as_often_as_it_was_added(sim):
    for name in ("n1", "n1", "n2"):
        presences(sim, name).add("lobby", "ann", {"from": name})
    presences(sim, "n2").add("lobby", 1)
    sim.run(1)
    assert entries(sim) == [[1, "ann"]] * 4
    assert [held[1:] for held in presences(sim, "n3").held("lobby")].count(
        ("n1", "ann", {"from": "n1"})
    ) == 2
    for at in ("n1", "n3", "n0"):  # an own one, and those of others
        assert entries(sim) == [[1, "ann"]] * 4
        presences(sim, at).remove("lobby", "ann")
        sim.run(1)
    assert entries(sim) == [[1]] * 4
    with pytest.raises(KeyError, match="ann"):
        presences(sim, "n1").remove("lobby", "ann")
    assert not presences(sim, "n0").has("lobby", True)  # which Python holds for equal to 1
    assert not presences(sim, "n0").has("lobby", {"no": "element"})


def test_entries_vanish_with_a_crash_and_a_restarted_process_begins_with_none(sim):
    presences(sim, "n1").add("lobby", "ann")
    sim.run(1)
    sim["n1"].crash()
    took = sim.run_until(lambda s: entries(s) == [[]] * 3, timeout=5)
    assert took < 5
    sim["n1"].restart()
    sim.run_until(Simulation.converged, timeout=60)
    assert entries(sim) == [[]] * 4


def test_entries_vanish_at_once_when_their_member_leaves(sim):
    presences(sim, "n1").add("lobby", "ann")
    sim.run(1)
    sim["n1"].leave()
    sim.run(0.2)
    assert entries(sim) == [[]] * 3


def test_each_side_of_a_partition_has_its_own_entries_until_it_heals(sim):
    for name in ("n1", "n2"):
        presences(sim, name).add("lobby", name)
    sim.partition({"n0", "n1"}, {"n2", "n3"})
    sim.run(20)
    assert entries(sim) == [["n1"], ["n1"], ["n2"], ["n2"]]
    sim.heal()
    sim.run_until(lambda s: entries(s) == [["n1", "n2"]] * 4, timeout=60)


def test_what_is_left_of_ended_boots_is_deleted_everywhere(sim):
    for number in range(300):
        presences(sim, "n1").add("lobby", number)
    sim.run(1)
    sim["n1"].crash()
    sim.run(1)
    sim["n1"].restart()
    held = [presences(sim, node.name)._held for node in sim.nodes]
    assert all(held[at] for at in (0, 2, 3))
    sim.run(GRACE / SECOND + 5)
    assert all(not presences(sim, node.name)._held for node in sim.nodes)
    assert len({node.digest() for node in sim.nodes}) == 1


def test_a_member_that_was_forgotten_writes_its_entries_again(sim):
    presences(sim, "n1").add("lobby", "ann")
    sim.run(1)
    store = sim["n0"]._peer().store
    store.remove([key for key in store.entries if b"present" in key])  # as after a long absence
    sim.run(1)
    assert entries(sim) == [["ann"]] * 4


def test_an_interrupt_in_the_middle_leaves_nothing_wrong(sim, monkeypatch):
    presence = presences(sim, "n0")
    presence.add("lobby", "ann")
    show = presence._show

    def interrupted(*args):
        show(*args)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(presence, "_show", interrupted)
        with pytest.raises(KeyboardInterrupt):
            presence.entries("lobby")
    assert presence.entries("lobby") == ["ann"]
    assert len(list(presence.held("lobby"))) == 1


def test_a_member_that_cannot_delete_stale_entries_does_not_spin():
    sim = Simulation(nodes=3, seed=5)
    sim.run(5.0)
    sim["n1"].arrive("lobby", "ann")
    sim.run(1.0)
    sim["n1"].crash()
    sim["n1"].restart()
    for name in ("n0", "n1", "n2"):
        sim[name]._peer()._maps.leaves = True  # as during a long handover
    sim.run(150.0)
    sim.check()
    assert sim["n0"].present("lobby") == []
