"""A cluster on a virtual network, with blocking access to a sharded map."""

from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.values import unpack
from coterie.gossip import Timing
from coterie.gossip.sharding import shard_numbers
from coterie.gossip.sharding.reads import AUTHORITATIVE
from coterie.gossip.sharding.shard_numbers import shard_of
from tests.gossip.virtual_network import SECOND, VirtualNetwork, address_of


class ShardedCluster:
    """A cluster with blocking helpers for reading and writing a sharded map."""

    def __init__(self, size, *, disks=False, timing=None):
        self.net = VirtualNetwork(timing=timing or Timing.local())
        for n in range(size):
            join = [address_of("n0")] if n else []
            self.net.peer(f"n{n}", join=join, recovered={} if disks else None)
        self.net.until(self.net.has_converged, 30)

    def __getitem__(self, name):
        return self.net.peers[name]

    def put(self, name, key, value, timeout=5.0):
        """Write an entry, and return the error, or None if the write was acknowledged."""
        outcome = []
        full = encode_key(key)
        until = self.net.now + round(timeout * SECOND)
        self[name].components.shard_coordinator.put(
            shard_of(full), full, value, 0, until, self.net.now,
            lambda error, _: outcome.append(error),
        )  # fmt: skip
        self.settle(name)
        self.net.until(lambda: outcome, timeout + 1)
        return outcome[0]

    def get(self, name, *keys, timeout=5.0):
        """Return the values of `keys`. Raise `KeyError` if any key is unreachable."""
        outcome, full = [], [encode_key(key) for key in keys]
        until = self.net.now + round(timeout * SECOND)
        locations = [(shard_of(key), key) for key in full]
        self[name].components.shard_coordinator.get(
            locations, until, self.net.now, lambda found, _: outcome.append(found)
        )
        self.settle(name)
        self.net.until(lambda: outcome, timeout + 1)
        found = [outcome[0].get(each) for each in locations]
        for each in found:
            if each is None or (each.authority < AUTHORITATIVE and each.value is None):
                raise KeyError(keys)
        return [None if each.value is None else unpack(each.value) for each in found]

    def settle(self, name):
        self[name]._finish_step(self.net.now)
        self.net.perform_effects(self[name])

    def is_balanced(self):
        """Return whether every shard has a complete replica on each holder, and none elsewhere."""
        running = [peer for peer in self.net.peers.values() if peer.phase == "running"]
        for number in range(shard_numbers.SHARDS):
            holders = running[0].components.placement.holders(number)
            stored_on = [
                p.name for p in running if number in p.components.rebalancer.replicas.by_shard
            ]
            complete_on = [
                p.name for p in running if p.components.rebalancer.replicas.is_complete(number)
            ]
            if sorted(holders) != sorted(stored_on) or sorted(stored_on) != sorted(complete_on):
                return False
        return True


def populated_cluster(size, entries=60):
    """Create a cluster of `size` members with fully replicated entries."""
    cluster = ShardedCluster(size)
    for n in range(entries):
        assert cluster.put(f"n{n % size}", f"k{n}", n) is None
    cluster.net.until(cluster.is_balanced, 30)
    return cluster
