"""Exact limits: never more than the rate in a window, whatever fails, and all of it when nothing
does.
"""

from random import Random

import pytest

from coterie.gossip.coordination import quota_borrowing as shares
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.messages import KEY_BYTES, QuotasOf
from coterie.sim import Faults, Simulation

LENGTH = 2 * SECOND
RATE = 23
KEY = b"k" * KEY_BYTES


def hit(node, n=1, key=KEY, length=LENGTH):
    """Hit the limit at a node, and carry out what follows."""
    peer, now = node._peer(), node._host.clocks.monotonic()
    made = peer.shares.hit(key, length, RATE, n, now, lambda: None)
    node._world.perform(node._host, peer, now)
    return made


class Hammer:
    """Hits at random members, and how many were admitted in each window."""

    def __init__(self, sim, seed=0, pause=0.02):
        self.sim, self.random, self.pause = sim, Random(seed), pause
        self.names = [node.name for node in sim.nodes]
        self.admitted = {}
        self._waiting = {}
        sim.at(sim.now, self.hit)

    def hit(self, sim):
        for waiting in list(self._waiting):
            if waiting.admitted is not None:
                del self._waiting[waiting]
        node = sim[self.random.choice(self.names)]
        if node.running and not node._host.paused:
            n, counted, made = self.random.choice([1, 1, 1, 2]), node._peer().shares, []

            def decided():
                if made and made[0].admitted:
                    window = counted._wall() // LENGTH
                    self.admitted[window] = self.admitted.get(window, 0) + n

            now = node._host.clocks.monotonic()
            made.append(counted.hit(KEY, LENGTH, RATE, n, now, decided))
            decided()
            sim._world.perform(node._host, node._peer(), now)
        sim.at(sim.now + self.pause * self.random.uniform(0.1, 2), self.hit)

    def run(self, windows):
        """What is admitted in each of the next windows."""
        first = self.sim._world.hosts[0].clocks.wall() // LENGTH + 1
        self.sim.run(2 * (windows + 1))
        return [self.admitted.get(window, 0) for window in range(first, first + windows)]


def cluster(nodes=5, seed=0, **faults):
    sim = Simulation(nodes=nodes, seed=seed, faults=Faults(**faults))
    sim.run_until(Simulation.converged, timeout=60)
    return sim


class Chaos:
    """Partitions, crashes, pauses and wrong clocks, at random."""

    def __init__(self, sim, seed):
        self.sim, self.random = sim, Random(seed)
        sim.at(sim.now, self.strike)

    def strike(self, sim):
        random, names = self.random, [node.name for node in sim.nodes]
        node = sim[random.choice(names)]
        running = node.running and not node._host.paused
        match random.randrange(9):
            case 0 | 1:
                sim.partition(set(random.sample(names, random.randint(1, len(names) - 1))))
            case 2 | 3:
                sim.heal()
            case 4 if running:
                node.crash()
            case 5 | 6:
                for each in sim.nodes:
                    if not each.running:
                        each.restart(lose_disk=random.random() < 0.5)
                    elif each._host.paused:
                        each.resume()
            case 7 if running:
                node.pause()
            case 8 if running:
                node.jump(random.choice([-3, -1, -0.3, 0.3, 1, 3, 600]))
        sim.at(sim.now + random.uniform(0.05, 3), self.strike)


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 6))]
)
def test_no_window_ever_has_more_than_the_rate(seed):
    sim = cluster(nodes=3 + seed % 4, seed=seed, loss=0.05, duplicate=0.1)
    hammer = Hammer(sim, seed)
    Chaos(sim, seed)
    sim.run(60)
    assert RATE // 2 < max(hammer.admitted.values()) <= RATE
    assert len(hammer.admitted) > 5


def test_all_of_the_rate_is_admitted_wherever_it_is_wanted():
    sim = cluster()
    sim.run(8)
    hammer = Hammer(sim)
    assert hammer.run(4) == [RATE] * 4
    hammer.names = ["n2"]
    assert hammer.run(4) == [RATE] * 4


def test_the_share_of_a_killed_member_is_used_from_one_of_the_next_windows_on():
    sim = cluster()
    hammer = Hammer(sim)
    sim.run(10)
    sim["n1"].crash()
    sim["n3"].crash()
    sim.run(6)
    assert hammer.run(4) == [RATE] * 4
    sim["n1"].restart(lose_disk=True)
    sim.run(10)
    assert hammer.run(4) == [RATE] * 4


def test_only_the_side_with_a_majority_goes_on():
    sim = cluster()
    sim.run(8)
    hammer = Hammer(sim)
    sim.partition({"n0", "n1"}, {"n2", "n3", "n4"})
    sim.run(8)
    hammer.names = ["n2", "n3", "n4"]
    assert hammer.run(4) == [RATE] * 4
    assert [hit(sim[name]).admitted for name in ("n0", "n1")] == [None, None]  # they ask each other
    hammer.names = ["n0", "n1"]
    assert hammer.run(3) == [0] * 3
    sim.heal()
    sim.run(10)
    assert hammer.run(4) == [RATE] * 4


def test_a_restarted_member_does_not_promise_again_what_it_may_have_promised():
    sim = cluster(nodes=3)
    sim.run(8)
    sim.partition({"n0", "n1"}, {"n2"})
    sim.run(4)
    hammer = Hammer(sim, pause=0.002)
    sim.run(2 - sim.now % 2 + 0.1)  # n0 and n1 have used up their shares of a window
    sim["n0"].crash()
    sim.partition({"n0", "n2"}, {"n1"})
    sim["n0"].restart()
    sim.run(0.2)
    sim.run(8)
    assert max(hammer.admitted.values()) == RATE


def test_a_promise_to_the_process_before_is_not_ours():
    sim = cluster(nodes=3)
    sim.run(4)
    quotas, made = sim["n0"]._peer().quotas, hit(sim["n0"])
    ((length, number), ballot), *_ = quotas._ballots.items()
    sender = sim["n0"]._peer()._membership.get("n1")
    for replica in (b"x" * 9, quotas.replica):
        assert ballot.won == []
        answer = QuotasOf(quotas._group, length, number, replica, (0,))
        quotas.on_quotas(answer, sender, sim["n0"]._host.clocks.monotonic())
    assert ballot.won == [0]
    assert made.admitted


def test_clocks_that_differ_a_little_cost_nothing_and_a_wrong_one_only_its_share():
    sim = cluster()
    sim["n1"].skew(0.6)
    sim["n2"].skew(-0.6)
    hammer = Hammer(sim)
    sim.run(10)
    assert hammer.run(4) == [RATE] * 4
    sim["n4"].skew(600)
    hammer.names = ["n0", "n1", "n2", "n3"]
    sim.run(4)
    assert all(RATE * 3 / 5 < admitted < RATE for admitted in hammer.run(4))


def test_a_member_that_is_not_expected_gets_all_from_others():
    sim = cluster()
    hit(sim["n4"])  # which was expected before, under this name
    for node in sim.nodes:
        node._peer().quotas.expect(["n0", "n1", "n2"])
    hit(sim["n4"])
    sim.run(8)
    hammer = Hammer(sim)
    hammer.names = ["n4"]
    assert hammer.run(4) == [RATE] * 4


def test_members_that_expect_others_promise_nothing_to_each_other():
    sim = cluster(nodes=3)
    sim.run(8)
    sim["n2"].crash()
    sim["n2"].restart()
    sim["n2"]._peer().quotas.expect(["n0", "n2", "n3"])
    sim.run(10)
    assert hit(sim["n2"]).admitted is None
    assert {*Hammer(sim).run(4)} == {RATE * 2 // 3, RATE * 2 // 3 + 1}  # n2 runs and has nothing


def test_when_nothing_is_left_others_are_seldom_asked():
    sim = cluster()
    sim.run(8)
    long = 60 * SECOND
    sim.run(60 - sim._world.hosts[0].clocks.wall() / SECOND % 60 + 1)
    assert hit(sim["n0"], RATE, length=long).admitted is None
    sim.run(0.1)
    before = sim["n0"]._peer().shares._number
    for _ in range(500):
        hit(sim["n0"], length=long)
        sim.run(0.01)
    assert sim["n0"]._peer().shares._number - before < 12
    assert hit(sim["n0"], length=long).admitted is False
    assert hit(sim["n0"], RATE + 1, key=b"z" * KEY_BYTES).admitted is False


def test_a_window_is_never_used_again():
    sim = cluster(nodes=1)
    sim.run(8)
    node = sim["n0"]
    sim.run(2 - sim.now % 2 + 0.1)
    assert hit(node, RATE).admitted
    sim.run(20)
    assert hit(node, key=b"a" * KEY_BYTES).admitted  # drops what is over
    assert hit(node, key=b"b" * KEY_BYTES).admitted
    node.jump(-20)
    assert not hit(node).admitted


def test_without_room_nothing_is_admitted_for_further_keys(monkeypatch):
    monkeypatch.setattr(shares, "KEYS_MAX", 100)
    sim = cluster(nodes=1)
    sim.run(8)
    keys = [b"%012d" % number for number in range(150)]
    assert [hit(sim["n0"], key=key).admitted for key in keys] == [True] * 100 + [False] * 50


def test_a_hit_that_nobody_waits_for_any_more_is_not_admitted():
    sim = cluster()
    sim.run(8)
    made = hit(sim["n0"], RATE)
    sim["n0"]._peer().shares.give_up(made)
    sim.run(0.1)
    assert made.admitted is False
    assert hit(sim["n0"], 1).admitted is not False


@pytest.mark.parametrize("was_used", [False, True])
def test_a_clock_that_goes_back_does_not_reopen_the_previous_window(was_used):
    sim = Simulation(nodes=3, seed=1)
    sim.run(70.0)
    if was_used:
        hit(sim["n2"], length=60 * SECOND)
    sim.run(52.0)  # two seconds into the next minute
    sim["n2"].jump(-10)
    hits = [hit(sim["n2"], length=60 * SECOND) for _ in range(RATE)]
    sim.run(3.0)
    assert [each.admitted for each in hits] == [False] * RATE
