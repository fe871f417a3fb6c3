"""Randomized fault injection for sharded maps, with a workload and consistency checks.

The simulator's random plans also exercise sharded maps. In the runs here, most members have no
disk, the replication factor can exceed two, and entirely new members join.

The adversary has two modes. With an odd seed, it observes only the documented limits: the network
is never partitioned, and fewer than `copies` members fail before full replication is restored. With
an even seed, it also partitions and pauses members and crashes them in quick succession, but never
destroys the last replica of a write. Any lost write is therefore the protocol's fault.

To run a range of seeds:

    python -m tests.gossip.sharding.adversary 0:100 [COPIES]
"""

import sys
from collections import Counter
from dataclasses import dataclass
from heapq import heapreplace
from random import Random

from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.values import DELETED, unpack
from coterie.gossip import Timing
from coterie.gossip.sharding.reads import AUTHORITATIVE, HAS_OWN_WRITES
from coterie.gossip.sharding.shard_numbers import SHARDS, shard_of
from tests.gossip.virtual_network import SECOND, VirtualNetwork, address_of

KEYS = [f"key {n}" for n in range(36)]
MIN_FAILURE_DURATION_S = 2.0
"""A crash counts against the fault budget until replication is restored, and for at least this
long, so that the cluster has time to detect it.
"""
PROPAGATION_DELAY_S = 5.0
"""After this long without a partition, every member must find all acknowledged writes."""


@dataclass(eq=False)
class Operation:
    """A put or a delete."""

    number: int
    key: str
    by: str
    began: float
    deletes: bool
    ended: float | None = None
    dot: tuple | None = None

    def __str__(self):
        what = "delete" if self.deletes else "put"
        return f"{what} {self.number} of {self.key} by {self.by} ({self.began:.2f} to {self.ended})"


class PausableNetwork(VirtualNetwork):
    """A test network whose members can be paused."""

    def __init__(self, **options):
        super().__init__(**options)
        self.resumes = {}

    def step(self):
        entry = self._schedule[0]
        resumes_at = self.resumes.get(entry.destination, 0)
        if entry.at < resumes_at:
            heapreplace(self._schedule, entry._replace(at=resumes_at))
        else:
            super().step()


class World:
    def __init__(self, seed, copies=2, size=None):
        self.random, self.copies = Random(seed), copies
        self.net = PausableNetwork(seed=seed, timing=Timing.local())
        self.zones = self.random.choice([1, 1, 2, 3])
        self.disk, self.gone, self.groups = {}, set(), {}
        self.operations, self.acked, self.problems, self.counters = [], {}, [], Counter()
        self.crashes = []
        self.uses_documented_limits = bool(seed % 2)
        self.fault_weights = {"join": 2, "leave": 2}
        if self.random.random() < 0.7:
            self.fault_weights |= {"crash": 6, "restart": 6}
        if not self.uses_documented_limits:
            self.fault_weights |= {"cut": 2, "isolate": 2, "heal": 4, "pause": 2}
        self.quiet_since = 0.0
        for _ in range(size or copies + 4):
            self.join()
        self.net.until(self.net.has_converged, 60)
        for peer in self.running():
            peer.components.rebalancer.participate(self.net.now)
            peer._finish_step(self.net.now)
            self.net.perform_effects(peer)
        self.net.until(lambda: self.under_replicated_count() == 0, 60)
        self.net.loss = self.random.choice([0, 0.02, 0.1])

    @property
    def now(self):
        return self.net.now / SECOND

    def running(self):
        return [peer for peer in self.net.peers.values() if peer.phase == "running"]

    def join(self):
        name = f"m{len(self.disk)}"
        self.disk[name] = self.random.random() < 0.4
        self.boot(name)

    def boot(self, name):
        others = [p.address for p in self.running()]
        self.net.disks.setdefault(name, {})
        recovered = dict(self.net.disks[name]) if self.disk[name] else None
        number = int(name[1:])
        peer = self.net.peer(
            name, join=others[:3], recovered=recovered, tags={"zone": str(number % self.zones)}
        )
        peer.components.rebalancer.settings = self.copies, 1.0

    def crash(self, name):
        self.crashes.append(self.now)
        self.net.kill(name)

    def under_replicated_count(self):
        """Return the highest number of under-replicated shards that any running member reports."""
        return max(
            (peer.components.placement.under_replicated().bit_count() for peer in self.running()),
            default=0,
        )

    # The adversary.

    def holds(self, peer, operation):
        copy = peer.components.rebalancer.replicas.by_shard.get(shard_of(encode_key(operation.key)))
        return copy is not None and operation.dot in copy.shard.seen

    def may_crash(self, peer):
        if len(self.running()) <= self.copies:
            return False
        if self.uses_documented_limits:
            if (
                self.crashes
                and self.now - self.crashes[-1] > MIN_FAILURE_DURATION_S
                and self.under_replicated_count() == 0
            ):
                self.crashes = []
            return len(self.crashes) < self.copies - 1
        recent = sum(self.now - at < 1.0 for at in self.crashes)
        others = [other for other in self.net.peers.values() if other is not peer]
        return recent < self.copies - 1 and all(
            any(self.holds(other, operation) for other in others)
            for operation in self.acked.values()
        )

    def inject_fault(self):
        self.force_out_departed()
        random, running = self.random, self.running()
        (fault,) = random.choices([*self.fault_weights], [*self.fault_weights.values()])
        down = [name for name in self.disk if name not in self.net.peers and name not in self.gone]
        if fault == "crash" and self.may_crash(peer := random.choice(running)):
            self.crash(peer.name)
        elif fault == "restart" and down:
            self.boot(random.choice(down))
        elif fault == "join" and len(running) < 10:
            self.join()
        elif fault == "leave" and (max_leavers := len(running) - self.copies - 1) > 0:
            for peer in random.sample(running, min(len(running), random.randint(1, max_leavers))):
                peer.leave(self.net.now, handover=600 * SECOND)
                self.net.perform_effects(peer)
                self.gone.add(peer.name)
        elif fault == "cut":
            self.groups = {name: random.randint(0, 1) for name in self.disk}
            self.apply_partition()
        elif fault == "isolate":
            self.groups[random.choice(running).name] = 2
            self.apply_partition()
        elif fault == "heal":
            self.groups = {}
            self.apply_partition()
        elif fault == "pause":
            peer = random.choice(running)
            seconds = random.uniform(0.5, 12)
            self.net.resumes[peer.address] = self.net.now + round(seconds * SECOND)
            self.quiet_since = max(self.quiet_since, self.now + seconds)
        else:
            return
        self.counters[fault] += 1

    def force_out_departed(self):
        """Act as the operator, and force out departed members whose leave announcement was lost."""
        departed = [name for name in self.gone if self.net.peers[name].phase == "left"]
        for peer in self.running():
            for name in departed:
                known = next((m for m in peer.members() if m.name == name), None)
                if known is not None and known.state == "failed":
                    peer.force_leave(name, self.net.now)
                    self.net.perform_effects(peer)

    def apply_partition(self):
        at = {address_of(name): group for name, group in self.groups.items()}
        self.net.blocked = lambda a, b: at.get(a, 0) != at.get(b, 0)
        self.quiet_since = max(self.quiet_since, self.now)

    # The workload.

    def run_operation(self):
        peer, key = self.random.choice(self.running()), self.random.choice(KEYS)
        if self.random.random() < 0.5:
            deletes = self.random.random() < 0.3
            operation = Operation(len(self.operations), key, peer.name, self.now, deletes)
            self.operations.append(operation)
            self.put(peer, operation)
        else:
            self.get(peer, key)

    def put(self, peer, operation):
        key = encode_key(operation.key)
        shard = shard_of(key)

        def done(error, now):
            self.counters["unconfirmed" if error else "writes"] += 1
            if error is None:
                operation.ended = now / SECOND
                operation.dot = peer.components.shard_coordinator.reader.own_writes[shard][key]
                last = self.acked.get(operation.key)
                if last is None or operation.began > last.began:
                    self.acked[operation.key] = operation

        value = DELETED if operation.deletes else operation.number
        until = self.net.now + 10 * SECOND
        peer.components.shard_coordinator.put(shard, key, value, 0, until, self.net.now, done)
        peer._finish_step(self.net.now)
        self.net.perform_effects(peer)

    def get(self, peer, key, check=None):
        encoded_key = encode_key(key)
        location = shard_of(encoded_key), encoded_key
        own_writes = [o for o in self.operations if (o.key, o.by) == (key, peer.name) and o.ended]
        own_writes = [
            o
            for o in own_writes
            if o.dot
            in peer.components.shard_coordinator.reader.own_writes.get(location[0], {}).values()
        ][-1:]
        known, began = self.required_put(key), self.now

        def done(found, now):
            self.counters["reads"] += 1
            result = found.get(location)
            if result is None or (result.authority < AUTHORITATIVE and result.value is None):
                self.counters["unreachable"] += 1
                if check is not None:
                    self.problems.append(
                        f"{now / SECOND:.2f}: {key} is unreachable from {peer.name}"
                    )
                return
            number = None if result.value is None else unpack(result.value)
            if check is not None and self.is_older(key, number, check):
                self.problems.append(f"{peer.name} reads {number} after {check}")
            if (
                result.authority == HAS_OWN_WRITES
                and own_writes
                and self.is_older(key, number, own_writes[0])
            ):
                self.problems.append(
                    f"{now / SECOND:.2f}: own {own_writes[0]} was followed by {number}"
                )
            deleted = any(o.key == key and o.deletes for o in self.operations)
            if known is not None and number is None and not deleted and self.quiet_since <= began:
                self.problems.append(f"{now / SECOND:.2f}: {peer.name} does not find {known}")

        peer.components.shard_coordinator.get(
            [location], self.net.now + 5 * SECOND, self.net.now, done
        )
        peer._finish_step(self.net.now)
        self.net.perform_effects(peer)

    def required_put(self, key):
        """Return an acknowledged, undeleted put of `key` that every member must find, or None."""
        if any(self.groups.values()) or self.now - self.quiet_since < PROPAGATION_DELAY_S:
            return None
        old = [o for o in self.operations if o.key == key and o.ended is not None]
        old = [o for o in old if o.ended < self.now - PROPAGATION_DELAY_S]
        return old[0] if old and not any(o.deletes for o in old) else None

    def is_older(self, key, number, last):
        """Return whether the value read predates operation `last`.

        Concurrent operations may win.
        """
        found = (
            [o for o in self.operations if o.key == key and o.deletes]
            if number is None
            else [self.operations[number]]
        )
        return all(o is not last and o.ended is not None and o.ended < last.began for o in found)

    # Final checks.

    def finish(self):
        """Heal all faults, then check that exactly the holders have complete, identical
        replicas.
        """
        self.groups, self.net.loss, self.net.resumes = {}, 0, {}
        self.apply_partition()
        for name in self.disk:
            if name not in self.net.peers and name not in self.gone:
                self.boot(name)
        for _ in range(4):
            self.net.run(10)
            self.force_out_departed()
        running = self.running()
        for number in range(SHARDS):
            holders = sorted(running[0].components.placement.holders(number))
            copies = {
                p.name: p.components.rebalancer.replicas.by_shard[number]
                for p in running
                if number in p.components.rebalancer.replicas.by_shard
            }
            there = {
                name: self.net.peers[name].components.rebalancer.replicas.is_complete(number)
                for name in copies
            }
            if sorted(copies) != holders or not all(there.values()):
                self.problems.append(f"shard {number} is at {there}, and should be at {holders}")
                break
            if len({copy.shard.summary() for copy in copies.values()}) > 1:
                self.problems.append(f"the replicas of shard {number} differ")
                break
        for peer in running:
            for key, last in self.acked.items():
                self.get(peer, key, last)
        self.net.run(6)


def run_seed(seed, copies=2, seconds=60):
    world = World(seed, copies)
    end = world.now + seconds
    while world.now < end and not world.problems:
        for _ in range(world.random.randint(1, 4)):
            world.run_operation()
        world.net.run(world.random.uniform(0.02, 0.4))
        if world.random.random() < 0.15:
            world.inject_fault()
    if not world.problems:
        world.finish()
    return world


if __name__ == "__main__":
    first, last = map(int, sys.argv[1].split(":"))
    copies, counters, failed = int(sys.argv[2]) if len(sys.argv) > 2 else 2, Counter(), 0
    for seed in range(first, last):
        world = run_seed(seed, copies)
        counters += world.counters
        failed += bool(world.problems)
        for problem in world.problems[:2]:
            print(f"seed {seed}: {problem}", flush=True)
    print(f"{last - first} runs with {copies} copies, {failed} failed: {dict(counters)}")
