"""Properties of the spreading of replicas across zones and hosts."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip import Timing
from coterie.gossip.coordination.ownership import candidates
from coterie.gossip.sharding import announcements
from coterie.gossip.sharding.host_spreading import Site, spread_across_hosts
from coterie.gossip.sharding.shard_numbers import SHARDS
from tests.gossip.virtual_network import VirtualNetwork, address_of

SITES = st.lists(
    st.builds(Site, st.sampled_from("xy"), st.sampled_from("abcd"), st.sampled_from([0.5, 1, 3])),
    min_size=1,
    max_size=9,
)


def holders(sites, copies, shards=64):
    """Return the holders of each shard, before and after spreading."""
    sites = {f"m{number}": site for number, site in enumerate(sites)}
    weights, zones = [s.weight for s in sites.values()], [s.zone for s in sites.values()]
    orders = [candidates([*sites], weights, zones).ranked(shard) for shard in range(shards)]
    before = [order[:copies] for order in orders]
    spread_across_hosts(orders, copies, sites)
    assert all(sorted(order) == sorted(sites) for order in orders)
    return sites, before, [order[:copies] for order in orders]


@pytest.mark.slow
@given(SITES, st.integers(1, 4))
def test_spreading_keeps_zones_apart_and_at_most_doubles_a_share(sites, copies):
    sites, before, after = holders(sites, copies)
    for old, new in zip(before, after, strict=True):
        assert len({sites[name].zone for name in new}) == len({sites[name].zone for name in old})
    old_load, new_load = (
        Counter(name for each in lists for name in each) for lists in (before, after)
    )
    total_weight = sum(site.weight for site in sites.values())
    for name, site in sites.items():
        share = new_load.total() * site.weight / total_weight
        assert new_load[name] <= max(2 * share, old_load[name])


@pytest.mark.parametrize(
    ("hosts", "copies"), [("aabbcc", 2), ("aabbcc", 3), ("aaab", 2), ("aaaabbbb", 2)]
)
def test_replicas_are_on_different_hosts(hosts, copies):
    sites, _, after = holders([Site("", host, 1) for host in hosts], copies, SHARDS)
    assert all(len({sites[name].host for name in each}) == copies for each in after)


def test_only_member_of_a_small_host_gets_twice_its_share():
    _, _, after = holders([Site("", host, 1) for host in "aaaaaaab"], 2, SHARDS)
    assert sum("m7" in each for each in after) == 2 * (2 * SHARDS // 8)


@pytest.mark.slow
def test_all_members_ignore_hosts_while_one_expects_release_0_3_0(monkeypatch):
    net = VirtualNetwork(timing=Timing.local())
    for number, host in enumerate("aabb"):
        net.peer(f"n{number}", join=[address_of("n0")] * bool(number), tags={"host": host})
    net.until(net.has_converged, 30)
    net.peers["n0"].use_shards(
        lambda sharded, now: sharded.get([], now, now, lambda *_: None), net.now
    )

    def shards_on_one_host():
        net.run(3)
        placements = [peer.rebalancer.placement for peer in net.peers.values()]
        return {
            sum(
                len({each.sites[name].host for name in each.holders(n)}) == 1 for n in range(SHARDS)
            )
            for each in placements
        }

    assert shards_on_one_host() == {0}
    informed = net.peers["n2"].rebalancer.placement.announcements
    with monkeypatch.context() as patch:
        patch.setattr(
            announcements.Announcements, "knows_old_release", lambda self: self is informed
        )
        (count,) = shards_on_one_host()
        assert count > SHARDS // 4
    assert shards_on_one_host() == {0}


@pytest.mark.parametrize(("protocol", "ignores_hosts"), [(3, True), (4, False)])
def test_remembered_member_of_release_0_4_0_keeps_hosts_in_use(protocol, ignores_hosts):
    peer = VirtualNetwork().peer("n0")
    membership, known = peer.components.membership, peer.rebalancer.placement.announcements
    membership.restored_claims["old"] = membership.me._replace(name="old", newest=protocol)
    known._missing = lambda: ["old"]
    assert known.knows_old_release() == ignores_hosts
