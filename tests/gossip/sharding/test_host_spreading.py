"""Properties of the spreading of replicas across zones and hosts."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip.coordination.ownership import candidates
from coterie.gossip.sharding.host_spreading import Site, spread_across_hosts
from coterie.gossip.sharding.shard_numbers import SHARDS

COPIES = st.integers(1, 5)
ANY_WEIGHT = (0.5, 1, 3)


def layouts(weights=(1,), *, hosts_span_zones=True):
    site = st.builds(
        Site, st.sampled_from("xyz"), st.sampled_from("aaaabcd"), st.sampled_from(weights)
    )
    if not hosts_span_zones:
        site = site.map(lambda site: site._replace(host=site.zone + site.host))
    return st.lists(site, min_size=1, max_size=12).map(name_members)


def name_members(sites):
    return {f"m{number}": site for number, site in enumerate(sites)}


def on_hosts(hosts):
    return name_members(Site("", host, 1) for host in hosts)


def rankings(sites, shards=32):
    """Return the preference list of each shard, before it is spread across hosts."""
    weights, zones = [s.weight for s in sites.values()], [s.zone for s in sites.values()]
    return [candidates(list(sites), weights, zones).ranked(shard) for shard in range(shards)]


def holders(sites, copies, shards=32):
    """Return the holders of each shard."""
    orders = rankings(sites, shards)
    spread_across_hosts(orders, copies, sites)
    assert all(sorted(order) == sorted(sites) for order in orders)
    return [order[:copies] for order in orders]


def count(domain, sites, names):
    return len({getattr(sites[name], domain) for name in names})


def load(lists):
    return Counter(name for each in lists for name in each)


@given(layouts(), COPIES)
def test_replicas_use_as_many_hosts_as_possible(sites, copies):
    for each in holders(sites, copies):
        assert count("host", sites, each) == min(copies, count("host", sites, sites))


@given(layouts(ANY_WEIGHT, hosts_span_zones=False), COPIES)
def test_replicas_use_as_many_zones_as_possible(sites, copies):
    for each in holders(sites, copies):
        assert count("zone", sites, each) == min(copies, count("zone", sites, sites))


def test_replica_that_moves_off_a_host_with_two_zones_keeps_both_zones_in_use():
    sites = name_members([Site("x", "a", 1), Site("y", "a", 1), Site("x", "b", 1)])
    assert {frozenset(each) for each in holders(sites, 2)} == {frozenset({"m1", "m2"})}


@given(layouts(ANY_WEIGHT), COPIES)
def test_host_with_a_member_of_weight_1_is_used_before_any_host_is_shared(sites, copies):
    unlimited = {site.host for site in sites.values() if site.weight == 1}
    for each in holders(sites, copies):
        hosts = {sites[name].host for name in each}
        assert len(hosts) == len(each) or hosts >= unlimited


@given(layouts(ANY_WEIGHT, hosts_span_zones=False), COPIES)
def test_spreading_keeps_the_first_holder(sites, copies):
    for order, each in zip(rankings(sites), holders(sites, copies), strict=True):
        assert each[0] == order[0]


@pytest.mark.parametrize("weight", [1, 0.5, 0.01, 3])
def test_only_member_of_a_second_host_holds_every_shard(weight):
    sites = on_hosts("aaaaaaa") | {"small": Site("", "b", weight)}
    assert load(holders(sites, 2, SHARDS))["small"] == SHARDS


def test_members_of_a_small_host_share_its_replicas():
    stored = load(holders(on_hosts("bb" + "a" * 18), 2, shards=SHARDS))
    assert stored["m0"] + stored["m1"] == SHARDS
    assert min(stored["m0"], stored["m1"]) > 0.4 * SHARDS
