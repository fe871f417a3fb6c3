"""How long cached values are out of date, in clusters with loss, partitions and restarts."""

from random import Random

import pytest

from coterie.gossip.coordination import invalidations
from coterie.gossip.coordination.invalidations import Invalidations
from coterie.gossip.internal_maps import NONE
from coterie.node.coordination.cache import CachedValues, name_of
from coterie.sim import Faults, Simulation
from tests.marks import few

LIFE = 20.0
"""Seconds that the values live: the bound in a partition."""
CONNECTED = 5.0
"""The bound for members that have been together for a while."""
HEALED = 10.0
"""The same after a partition or a restart: members have to find each other again."""
KEYS = range(12)


class Readers:
    """Programs at all members that cache what they read from one source."""

    def __init__(self, sim, seed):
        self.sim, self.random = sim, Random(seed)
        self.caches = {}
        self.changes = {key: [(-HEALED, None)] for key in KEYS}
        """When each version of a key began, and at which member it was written."""
        self.together = {}
        """Since when two members can reach each other."""
        self.wrote = {}
        self.hits = self.worst = 0

    def cache(self, name):
        """The cache of the present process of a member."""
        peer = self.sim[name]._peer()
        if name not in self.caches or self.caches[name][0] is not peer:
            self.caches[name] = peer, CachedValues("test")
        values = self.caches[name][1]
        return values, values.attach(peer, lambda: self.sim.now)

    def running(self):
        return [node.name for node in self.sim.nodes if node.running]

    def read(self, name, key):
        values, _ = self.cache(name)
        kept = values.find(key)
        if kept is not None:
            self.hits += 1
            self.judge(name, key, kept.value)
            return
        began, version = values.begin(name_of(key)), len(self.changes[key]) - 1

        def keep(_):
            if self.sim[name].running and self.cache(name)[0] is values:
                values.keep(key, name_of(key), version, began, LIFE)

        self.sim.at(self.sim.now + self.random.choice([0.001, 0.05, 1.0]), keep)

    def judge(self, name, key, version):
        """A reader was given this version."""
        now = self.sim.now
        for changed, writer in self.changes[key][version + 1 :]:
            stale = now - changed
            self.worst = max(self.worst, stale)
            assert stale <= LIFE, f"{name} read {key} {stale} s after it was invalidated"
            met = self.together.get(frozenset((name, writer)), 0)
            bound = CONNECTED if changed >= met + HEALED else HEALED
            late = now - max(changed, met)
            assert late <= bound, f"{name} was told by {writer} only after {late} s"

    def write(self, name, key):
        _, told = self.cache(name)
        self.changes[key].append((self.sim.now, name))
        self.wrote[name] = self.sim.now
        if self.random.random() < 0.1:
            for each in KEYS:
                self.changes[each].append((self.sim.now, name))
            told.clear()
        else:
            told.invalidate(name_of(key))

    def parted(self, names, others, until):
        """Members of these two groups do not reach each other until then."""
        for name in names:
            for other in others:
                self.together[frozenset((name, other))] = until

    def live(self, seconds):
        """Let time pass, with reads everywhere and some writes."""
        end = self.sim.now + seconds
        while self.sim.now < end:
            names = self.running()
            for name in names:
                for key in self.random.sample(KEYS, 4):
                    self.read(name, key)
            if self.random.random() < 0.2:
                self.write(self.random.choice(names), self.random.choice(KEYS))
            self.sim.run(0.1)


def play(seed, loss=0.1, **skewed):
    """One life of a cluster; the readers look at what they are given."""
    sim = Simulation(nodes=4, seed=seed, faults=Faults(loss=loss))
    sim.run_until(Simulation.converged, timeout=60)
    for name, hours in skewed.items():
        sim[name].skew(hours * 3600)
    readers = Readers(sim, seed)
    names = set(readers.running())
    readers.live(10)
    for length in (5, 40):
        some = set(readers.random.sample(sorted(names), 2))
        readers.parted(some, names - some, until=float("inf"))
        sim.partition(some, names - some)
        readers.live(length)
        sim.heal()
        readers.parted(some, names - some, until=sim.now)
        readers.live(10)
        sim.run(2)  # what the next one has written has reached another member
        name = readers.random.choice(sorted(names))
        sim[name].crash()
        readers.live(5)
        sim[name].restart()
        readers.parted({name}, names, until=sim.now)
        readers.live(20)
    assert readers.hits > 3000
    return readers


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.long)])
def test_values_are_out_of_date_for_no_longer_than_promised(seed):
    assert play(seed).worst > HEALED  # there were partitions that mattered


def test_clocks_that_differ_by_less_than_an_hour_do_not_matter():
    play(0, n1=-0.45, n2=0.45)


def tells_nobody(patch):
    patch.setattr(Invalidations, "_tell", lambda self, key: None)


def keeps_what_began_before(patch):
    patch.setattr(Invalidations, "seen", lambda self, key: NONE)


def ends_at_once(patch):
    patch.setattr(invalidations, "LIFE_MAX", 0.1)


def lives_from_its_end(patch):
    """The life of a value begins when it is kept, and not when it was begun."""
    keep = CachedValues.keep

    def later(self, key, name, value, began, life):
        return keep(self, key, name, value, began._replace(time=self.now()), life)

    patch.setattr(CachedValues, "keep", later)


def clears_only_here(patch):
    patch.setattr(Invalidations, "clear", lambda self: self._changed(None))


@pytest.mark.parametrize(
    "mutant",
    few(
        [
            tells_nobody,
            keeps_what_began_before,
            ends_at_once,
            lives_from_its_end,
            clears_only_here,
        ]
    ),
)
def test_a_mutant_is_caught(mutant, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises(AssertionError, match=r"after it was invalidated|was told by"):
        play_until_caught()


def play_until_caught(seeds=6):
    for seed in range(seeds):
        play(seed)
