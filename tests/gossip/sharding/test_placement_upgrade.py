"""The switch of the placement in clusters that also run the real code of release 0.6.0."""

import sys
from importlib import import_module
from random import Random
from unittest.mock import patch

import pytest

from coterie import gossip
from coterie.agent.diagnosis.shard_checks import check_hosts
from coterie.crdt.core.keys import encode_key
from coterie.gossip.sharding.shard_numbers import SHARDS, shard_of
from tests.gossip import virtual_network
from tests.gossip.sharding.cluster import ShardedCluster
from tests.gossip.virtual_network import VirtualNetwork
from tests.releases import extract_release

pytestmark = pytest.mark.slow

RELEASE_0_6_0 = "b27881d"
HOSTS = {"n0": "web", "n1": "web", "n2": "web", "n3": "web", "n4": "web", "n5": "jobs"}
KEYS = [f"k{number}" for number in range(40)]


@pytest.fixture(scope="module")
def old_peer(tmp_path_factory):
    """Return the `Peer` class of release 0.6.0, adapted to this release's virtual network."""
    directory = tmp_path_factory.mktemp("release")
    extract_release(RELEASE_0_6_0, ["coterie", "crdt", "gossip"], directory, None)
    with patch.dict(sys.modules), patch.object(sys, "path", [str(directory), *sys.path]):
        for name in [name for name in sys.modules if name.split(".")[0] == "coterie"]:
            del sys.modules[name]
        old = import_module("coterie.gossip")
        released_peer = old.Peer

    class OldPeer(released_peer):
        # The network recognizes peers with `isinstance`.
        __class__ = gossip.Peer

        def __init__(self, *, timing, address_from, suspended_for, **options):
            released_peer.__init__(self, timing=old.Timing.local(), **options)

        def effects(self):
            for effect in released_peer.effects(self):
                if isinstance(effect, old.Transmit):
                    yield gossip.Transmit(effect.datagram, effect.destination)
                elif isinstance(effect, old.Persist):
                    yield gossip.Persist(*[getattr(effect, name) for name in effect.__match_args__])

    return OldPeer


class MixedCluster(ShardedCluster):
    """Five members on one host and one on another, whose reads are checked after every write."""

    def __init__(self, old_peer, *, is_old, disks, seed=1):
        self.net = VirtualNetwork(seed=seed, timing=gossip.Timing.local())
        self.old_peer, self.disks, self.random = old_peer, disks, Random(seed)
        for name in HOSTS:
            self.start(name, is_old=is_old)
        self.net.until(self.net.has_converged, 30)
        self.written = dict.fromkeys(KEYS, 0)
        for key in KEYS:
            assert self.put("n0", key, 0) is None
        self.net.until(self.is_balanced, 30)

    def start(self, name, *, is_old, **options):
        peer_class = self.old_peer if is_old else gossip.Peer
        join = [peer.address for peer in self.net.peers.values()]
        recovered = dict(self.net.disks.get(name, {})) if self.disks else None
        with patch.object(virtual_network, "Peer", lambda **kw: peer_class(**kw | options)):
            self.net.peer(name, join=join, recovered=recovered, tags={"host": HOSTS.get(name, "")})

    def stop(self, name):
        self.net.leave(self[name])
        self.work_until(lambda: self[name].phase == "left")
        self.net.kill(name)

    def restart(self, name, *, is_old):
        self.stop(name)
        self.start(name, is_old=is_old)
        self.work_until(lambda: self.is_serving(name) and self[name].rebalancer.readiness.is_ready)

    def is_serving(self, name):
        return self[name].phase == "running" and self[name].rebalancer.is_used

    def work_until(self, condition):
        """Overwrite entries until `condition` holds. Every member must read the latest values."""
        for _ in range(200):
            if condition():
                return
            serving, key = [*filter(self.is_serving, self.net.peers)], self.random.choice(KEYS)
            self.written[key] += 1
            assert self.put(self.random.choice(serving), key, self.written[key]) is None
            for name in filter(self.is_serving, serving):
                assert self.get(name, *KEYS) == [*self.written.values()]
        raise AssertionError(f"the condition was not met: {self.net.views()}")

    def shards_on_one_host(self):
        """Check that all members agree on the placement, and count the shards on a single host."""
        self.net.until(self.net.has_converged, 30)
        self.net.run(1)
        placements = [peer.rebalancer.placement for peer in self.net.peers.values()]
        for each in placements:
            each.refresh()
        first, *others = [[*map(each.preference_list, range(SHARDS))] for each in placements]
        assert all(lists == first for lists in others)
        return sum(HOSTS[names[0]] == HOSTS[names[1]] for names in first)


@pytest.mark.parametrize("disks", [True, pytest.param(False, marks=pytest.mark.long)])
def test_upgrade_and_rollback_switch_the_placement_without_a_stale_read(old_peer, disks):
    cluster = MixedCluster(old_peer, is_old=True, disks=disks)
    confined = cluster.shards_on_one_host()
    assert confined > SHARDS // 4
    *names, last = cluster.random.sample([*HOSTS], len(HOSTS))
    for name in names:
        cluster.restart(name, is_old=False)
    assert cluster.shards_on_one_host() == confined
    (problem,), _ = check_hosts(cluster[names[0]].rebalancer.placement)
    assert "finish the upgrade" in problem.remedy

    for is_old in False, True, False:
        cluster.restart(last, is_old=is_old)
        cluster.work_until(cluster.is_balanced)
        assert cluster.shards_on_one_host() == (confined if is_old else 0)

    small_host = cluster["n5"].shard_coordinator.reader
    stored = {key: small_host.get_local(shard_of(encode_key(key)), encode_key(key)) for key in KEYS}
    assert stored == cluster.written


def test_old_placement_applies_only_while_an_old_observer_runs(old_peer):
    cluster = MixedCluster(old_peer, is_old=False, disks=False)
    assert cluster.shards_on_one_host() == 0
    cluster.start("script", is_old=True, observer=True)
    assert cluster.shards_on_one_host() > SHARDS // 4
    cluster.net.kill("script")
    views = cluster.net.views
    cluster.net.until(lambda: all(view["script"] == "failed" for view in views().values()), 30)
    assert cluster.shards_on_one_host() == 0


def test_all_members_ignore_hosts_while_an_old_member_expects_release_0_3_0(old_peer):
    cluster = MixedCluster(old_peer, is_old=False, disks=False)
    cluster.restart("n0", is_old=True)
    confined = cluster.shards_on_one_host()
    cluster["n0"].rebalancer.placement.announcements.knows_old_release = lambda: True
    cluster.net.run(1)
    assert cluster.shards_on_one_host() > confined
