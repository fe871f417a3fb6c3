"""Counts of all members: what a limit lets through, at most, when all hammer on it."""

from random import Random

import pytest

from coterie.gossip.coordination import rate_counters as counts
from coterie.gossip.coordination.rate_counters import EVERY
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.messages import KEY_BYTES
from coterie.sim import Faults, Simulation

PER = 10 * SECOND
RATE = 20
KEY = b"k" * KEY_BYTES

ARRIVES = EVERY / SECOND + 0.06
"""Seconds after which all have the count of another member: the pause, and the way."""


class Hammer:
    """Hits at all members, at random, and what was let through."""

    def __init__(self, sim, seed=0, pause=0.004):
        self.sim, self.random, self.pause = sim, Random(seed), pause
        self.admitted = []
        """The window, the time and the member of each."""
        sim.at(sim.now, self.hit)

    def hit(self, sim):
        node = self.random.choice(sim.nodes)
        if node.running and not node._host.paused:
            counted = node._peer().counts
            window = counted._wall() // PER
            if counted.add(KEY, PER, 1, RATE) is not None:
                self.admitted.append((window, sim.now, node.name))
        sim.at(sim.now + self.pause * self.random.uniform(0.1, 2), self.hit)

    def by_window(self, members=None):
        found = {}
        for window, at, name in self.admitted:
            if members is None or name in members:
                found.setdefault(window, []).append((at, name))
        return found

    def check_bound(self):
        """Whoever lets something through knows of all that others did a moment ago."""
        for hits in self.by_window().values():
            for at, name in hits:
                known = [t for t, other in hits if t < at and (other == name or t < at - ARRIVES)]
                assert len(known) < RATE


def cluster(nodes=5, seed=0, **faults):
    sim = Simulation(nodes=nodes, seed=seed, faults=Faults(**faults))
    sim.run_until(Simulation.converged, timeout=60)
    return sim


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))]
)
def test_members_let_through_at_most_what_was_under_way_beside_the_rate(seed):
    sim = cluster(seed=seed)
    hammer = Hammer(sim, seed)
    sim.run(45)
    hammer.check_bound()
    whole = list(hammer.by_window().values())[1:-1]
    assert len(whole) >= 3
    for hits in whole:
        assert RATE <= len(hits) <= 2 * RATE
        assert len({name for _, name in hits}) > 1
    sim.check()


def test_each_side_of_a_partition_lets_the_rate_through_and_no_more_once_it_is_healed():
    sim = cluster(nodes=4, seed=3)
    sim.partition({"n0", "n1"}, {"n2", "n3"})
    hammer = Hammer(sim)
    sim.run(30)
    for side in ({"n0", "n1"}, {"n2", "n3"}):
        for hits in list(hammer.by_window(side).values())[1:-1]:
            assert RATE <= len(hits) <= RATE * 1.5
    sim.heal()
    sim.run_until(Simulation.converged, timeout=60)
    sim.run(10)
    before = len(hammer.by_window())
    sim.run(30)
    for hits in list(hammer.by_window().values())[before:-1]:
        assert len(hits) <= RATE * 1.5


def test_what_a_killed_member_let_through_still_counts():
    sim = cluster(nodes=3)
    sim.run(10 - sim.now % 10 + 0.1)
    first = sim["n1"]._peer().counts
    assert [first.add(KEY, PER, 1, RATE) for _ in range(RATE + 1)] == [*range(1, RATE + 1), None]
    sim.run(0.2)
    sim["n1"].crash()
    sim.run(2)
    sim["n1"].restart()
    sim.run(2)
    for node in sim.nodes:
        assert node._peer().counts.counted(KEY, PER) == (RATE, 0)
        assert node._peer().counts.add(KEY, PER, 1, RATE) is None
    sim.run(10)
    for node in sim.nodes:
        assert node._peer().counts.counted(KEY, PER) == (0, RATE)


def test_a_flood_of_keys_leaves_membership_alone_and_bounds_what_is_kept(monkeypatch):
    monkeypatch.setattr(counts, "KEYS_MAX", 3000)
    monkeypatch.setattr(counts, "SHARED_MAX", 500)
    sim = cluster(nodes=4)
    flooded = sim["n0"]._peer().counts
    for step in range(40):
        for number in range(500):
            flooded.add(b"%012d" % (500 * step + number), PER, 1, RATE)
        flooded.add(KEY, PER, 1, RATE)
        flooded.add(KEY, PER, 1, RATE)
        sim.run(0.05)
    assert len(flooded._tallies) <= 3000
    assert len(flooded._shared) <= 500
    others = sim["n1"]._peer().counts
    assert 100 < len(others._others) <= 500
    assert others.counted(KEY, PER)[0] >= 2  # it was used again: it comes first
    assert sim["n2"].members() == dict.fromkeys(["n0", "n1", "n2", "n3"], "alive")
    sim.run(40)
    assert not others._others


def test_a_clock_that_goes_back_a_little_begins_no_window_anew():
    sim = cluster(nodes=2)
    node = sim["n0"]
    counted = node._peer().counts
    sim.run(10 - sim.now % 10 + 0.1)
    assert counted.add(KEY, PER, RATE, RATE) == RATE
    node.jump(-2)
    assert counted.add(KEY, PER, 1, RATE) is None
    node.jump(3600)
    assert counted.add(KEY, PER, 1, RATE) == 1


def test_a_member_whose_clock_is_ahead_still_counts_in_the_window_of_the_others():
    sim = cluster(nodes=2)
    sim["n1"].skew(1)
    sim.run(10 - sim.now % 10 - 1.5)
    counted = [node._peer().counts for node in sim.nodes]
    counted[1].add(KEY, PER, 5)
    sim.run(1)  # the next window has begun at n1 alone
    counted[1].add(KEY, PER, 7)
    sim.run(0.2)
    assert counted[0].counted(KEY, PER) == (5, 0)
    sim.run(1)
    assert counted[0].counted(KEY, PER) == (7, 5)


def test_a_count_that_was_reset_begins_anew_at_all_members():
    sim = cluster(nodes=3)
    sim.run(10 - sim.now % 10 + 0.1)
    for node in sim.nodes:
        node._peer().counts.add(KEY, PER, 4)
    sim.run(0.2)
    sim["n2"]._peer().counts.reset(KEY, PER)
    sim.run(0.2)
    assert [node._peer().counts.counted(KEY, PER)[0] for node in sim.nodes] == [0, 0, 0]


def test_entries_that_no_member_writes_are_passed_over():
    sim = cluster(nodes=2)
    foreign = sim["n1"]._peer().counts._map
    for key, value in ((KEY + b"x", "text"), (KEY + b"y", [1, 2]), ("text", [1, 2, 3])):
        foreign.put(key, value)
    sim.run(0.5)
    assert sim["n0"]._peer().counts.counted(KEY, PER) == (0, 0)


def test_a_count_in_a_batch_is_published_after_it():
    sim = cluster(nodes=2)

    def count_and_fail():
        sim["n0"]._peer().counts.add(KEY, PER, 3)
        raise RuntimeError

    with pytest.raises(RuntimeError), sim["n0"].batch():
        count_and_fail()
    sim.run(2)
    assert sum(sim["n1"]._peer().counts.counted(KEY, PER)) == 3
