"""Tests exact limits in random histories of restarts, crashes, partitions and old directories."""

from random import Random

import pytest

from coterie.gossip.timing import SECOND
from tests.gossip.coordination.quota_cluster import DAY, RATE, QuotaCluster

GRACEFUL_STEPS = (*["restart"] * 3, *["start all"] * 3, "leave", "stop all")
"""The steps of every history. A repeated step is chosen more often."""

FAULTS = ("old copy", "old copy", "crash", "kill while leaving", "partition", "wrong clock", "heal")


class History:
    """Runs random steps, and uses up the limits of all recent keys after each step.

    Within a long window, all members but the last may start from old copies. Among short windows,
    only the first member does, because a majority with old copies and a stopped minority look like
    a cluster that was stopped as a whole.
    """

    def __init__(self, seed, per):
        self.random = random = Random(seed)
        self.cluster = cluster = QuotaCluster(random.choice([2, 3, 3, 4]), per=per, seed=seed)
        self.net = net = cluster.net
        net.loss, net.duplicate, net.jitter = random.choice([0, 0.05]), 0.05, 0.002
        restorable = cluster.names[:-1] if per == DAY else cluster.names[:1]
        self.copies = {name: [{}] for name in restorable}
        self.step_count = 0

    def run(self, steps, count):
        """Take `count` steps, each chosen from `steps`."""
        for _ in range(count):
            self.step_count += 1
            self.step(self.random.choice(steps), self.random.choice(self.cluster.names))
            self.net.run(self.random.choice([0, 0.002, 0.02, 0.3, 1.2, 1.2]))
            for name in self.net.peers:
                if self.random.random() < 0.7:
                    self.hit(name, self.step_count)

    def hit(self, name, step):
        """Use a little of a new key, and as much as possible of the earlier keys."""
        self.cluster.submit(name, 1, b"%012d" % step)
        for earlier in range(max(0, step - 10), step):
            for n in (RATE // 4, 2, 1):
                self.cluster.submit(name, n, b"%012d" % earlier)

    def step(self, step, name):
        cluster, net, random = self.cluster, self.net, self.random
        if step == "old copy":
            name = random.choice([*self.copies])
        is_running = name in net.peers
        match step:
            case "restart" | "leave" if is_running:
                self.stop(name)
                if step == "restart":
                    cluster.start(name, wait=False)
            case "stop all":
                self.stop(*net.peers)
            case "start all":
                cluster.start(*(n for n in cluster.names if n not in net.peers), wait=False)
            case "crash" | "kill while leaving" if is_running:
                if step != "crash":
                    net.leave(net.peers[name])
                    net.run(random.choice([0, 0.001, 0.003]))
                net.kill(name)
                cluster.start(name, wait=False)
            case "old copy":
                if is_running:
                    net.kill(name)
                net.disks[name] = dict(random.choice(self.copies[name][-2:]))
                cluster.start(name, wait=False)
            case "partition":
                net.cut(random.sample(cluster.names, random.randint(1, len(cluster.names) - 1)))
            case "wrong clock":
                net.clock_offsets[cluster.names[-1]] = random.choice([-8, 8]) * SECOND
            case "heal":
                net.heal()
                net.clock_offsets.clear()

    def stop(self, *names):
        self.cluster.stop(*names)
        for name in filter(self.copies.__contains__, names):
            self.copies[name].append(self.cluster.copy(name))


def seeds(count):
    return [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, count))]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(60))
def test_rate_is_never_exceeded_in_a_random_history(seed):
    admitted = run_with_faults(seed)
    assert 0 < max(admitted.values()) <= RATE


def run_with_faults(seed):
    """Run rounds of graceful steps and then faults, and return the admitted hits."""
    history = History(seed, per=(DAY, 12)[seed % 2])
    # Faults destroy quota, so a history with all of them would soon have none left to duplicate.
    faults = ("old copy", *history.random.sample(FAULTS, 2))
    for _ in range(3):
        history.run(GRACEFUL_STEPS, 3)
        history.run((*faults, *faults, "restart", "stop all", "start all"), 5)
        history.run(["heal"], 1)
        history.run(["start all"], 2)
    return history.cluster.admitted


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(40))
def test_graceful_history_keeps_all_quotas(seed):
    history = History(seed, per=DAY)
    history.run(GRACEFUL_STEPS, 20)
    history.run(["start all"], 1)
    history.net.loss = 0
    history.net.run(10)
    assert history.cluster.drain() == RATE
    assert max(history.cluster.admitted.values()) <= RATE
