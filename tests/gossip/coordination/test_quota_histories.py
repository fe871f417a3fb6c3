"""Tests exact limits in random histories of restarts, crashes, partitions and old directories."""

from random import Random

import pytest

from coterie.gossip.timing import SECOND
from tests.gossip.coordination.quota_cluster import DAY, RATE, QuotaCluster

GRACEFUL_STEPS = (*["restart"] * 4, *["start all"] * 2, "leave", "stop all")
"""The steps of every history. A repeated step is chosen more often."""

FAULTS = (*["old copies"] * 3, "crash", "crash", "kill while leaving", "partition", "wrong clock")

KEYS_IN_USE = 12


class History:
    """Takes random steps, each of which begins the use of a new key.

    Within a long window, all members but the last may start from old copies. Among short windows,
    only the first member does, because of the exception for members that are stopped (COORD-27).
    """

    def __init__(self, seed, per):
        self.random = random = Random(seed)
        self.cluster = cluster = QuotaCluster(random.choice([2, 3, 3, 4]), per=per, seed=seed)
        self.net = net = cluster.net
        net.loss, net.duplicate, net.jitter = random.choice([0, 0.05]), 0.05, 0.002
        restorable = cluster.names[:-1] if per == DAY else cluster.names[:1]
        self.copies = {name: [] for name in restorable}
        self.keys = []

    def run(self, steps, count):
        """Take `count` steps, each chosen from `steps`, with hits in between."""
        for _ in range(count):
            self.keys.append(b"%012d" % len(self.keys))
            self.step(self.random.choice(steps), self.random.choice(self.cluster.names))
            self.net.run(self.random.choice([0, 0.002, 0.02, 0.3, 1.2]))
            for name in self.net.peers:
                if self.random.random() < 0.5:
                    for key in self.keys[-3:]:
                        self.cluster.submit(name, self.random.randint(1, RATE // 2), key)

    def recover(self):
        """End all faults, and use up the limits of the recent keys."""
        self.net.heal()
        self.net.clock_offsets.clear()
        self.step("start all", "")
        self.net.run(3)
        for n in (RATE // 2, RATE // 4, 4, 2, 1, 1):
            for name in self.cluster.names:
                for key in self.keys[-KEYS_IN_USE:]:
                    self.cluster.submit(name, n, key)
            self.net.run(0.1)

    def step(self, step, name):
        cluster, net, random = self.cluster, self.net, self.random
        match step:
            case "restart" | "leave" if name in net.peers:
                self.stop(name)
                if step == "restart":
                    cluster.start(name, wait=False)
            case "stop all":
                self.stop(*net.peers)
            case "start all":
                cluster.start(*(n for n in cluster.names if n not in net.peers), wait=False)
            case "crash" | "kill while leaving" if name in net.peers:
                if step != "crash":
                    net.leave(net.peers[name])
                    net.run(random.choice([0, 0.001, 0.003]))
                net.kill(name)
                cluster.start(name, wait=False)
            case "old copies":
                for each, copies in self.copies.items():
                    if copies and random.random() < 0.8:
                        if each in net.peers:
                            net.kill(each)
                        net.disks[each] = dict(random.choice(copies[-2:]))
                        cluster.start(each, wait=False)
            case "partition":
                net.cut(random.sample(cluster.names, random.randint(1, len(cluster.names) - 1)))
            case "wrong clock":
                net.clock_offsets[cluster.names[-1]] = random.choice([-8, 8]) * SECOND

    def stop(self, *names):
        self.cluster.stop(*names)
        for name in names:
            if name in self.copies:
                self.copies[name].append(self.cluster.copy(name))


def seeds(count):
    return [0, 1, *(pytest.param(seed, marks=pytest.mark.sweep) for seed in range(2, count))]


def run_with_faults(seed):
    """Return the hits that were admitted during rounds of graceful steps and of faults."""
    history = History(seed, per=12 if seed % 3 == 1 else DAY)
    # Faults destroy quota, so a long series of them would leave none to be used twice.
    for _ in range(2):
        history.run(GRACEFUL_STEPS, 6)
        history.recover()
        history.run((*FAULTS, "restart", "stop all"), 3)
        history.recover()
    return history.cluster.admitted


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(60))
def test_rate_is_never_exceeded_in_a_random_history(seed):
    assert 0 < max(run_with_faults(seed).values()) <= RATE


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(40))
def test_graceful_history_keeps_all_quotas(seed):
    history = History(seed, per=DAY)
    history.run(GRACEFUL_STEPS, 20)
    history.net.loss = 0
    history.recover()
    history.net.run(10)
    assert history.cluster.drain() == RATE
    assert max(history.cluster.admitted.values()) <= RATE
