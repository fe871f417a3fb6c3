"""A member without data founds a cluster only if most of the hosts in `join` have answered."""

import pytest
import trio

from coterie.node import NodeError, internal_api
from coterie.node.network.seeds import Seeds
from coterie.sim import Faults
from coterie.sim.app import SimulatedCluster
from tests.node.simulated import keep_first, logged, ready, simulated

DEAD = ["10.9.9.1", "10.9.9.2", "10.9.9.3"]


async def start(cluster, name, **settings):
    cluster._settings.update({"bootstrap": None} | settings)
    return await cluster.restart(name, lose_disk=True)


@pytest.mark.parametrize(
    ("join", "founds"),
    [
        ([], True),
        (["10.0.0.2"], True),
        (["10.0.0.2", DEAD[0]], True),
        ([DEAD[0]], False),
        (["127.0.1.1", DEAD[0]], False),
        (["10.0.0.1", "10.0.0.2", *DEAD[:2]], False),
        (["unknown.invalid"], False),
    ],
)
@simulated
async def test_lone_member_needs_an_answer_from_most_hosts(caplog, join, founds):
    async with SimulatedCluster(2) as cluster:
        await keep_first(cluster, 0)
        node = await start(cluster, "n0", join=join)
        await trio.sleep(60)
        assert node.readiness.ready == founds
        assert bool(logged(caplog, "join.cut_off")) != founds
        assert founds or "`bootstrap = true`" in node.readiness.reason


@simulated
async def test_new_members_outwait_an_outage_and_then_get_the_data():
    async with SimulatedCluster(3, data_dir=None) as cluster:
        await keep_first(cluster, 1)
        cluster["n0"].map("m")["key"] = 1
        cluster.partition({"n0"})
        first = await start(cluster, "n1", join=["10.0.0.1"])
        second = await start(cluster, "n2", join=["10.0.0.2"])
        await trio.sleep(120)
        assert not first.readiness
        assert "n1 is still waiting" in second.readiness.reason
        cluster.heal()
        await ready(cluster, "n2")
        assert second.map("m")["key"] == 1


@simulated
async def test_second_of_three_hosts_ends_the_wait_of_the_first():
    async with SimulatedCluster(2) as cluster:
        await keep_first(cluster, 0)
        cluster.partition({"n0"})
        join = ["10.0.0.1", "10.0.0.2", DEAD[0]]
        first = await start(cluster, "n0", join=join)
        await trio.sleep(60)
        assert not first.readiness
        cluster.heal()
        await start(cluster, "n1", join=join)
        await ready(cluster, "n0")
        await ready(cluster, "n1")


@simulated
async def test_later_starts_do_not_prolong_the_wait_for_a_minority_of_silent_hosts(caplog):
    async with SimulatedCluster(2) as cluster:
        await keep_first(cluster, 0)
        join = ["10.0.0.1", "10.0.0.2", DEAD[0]]
        first = await start(cluster, "n0", join=join, ready_timeout=0)
        await trio.sleep(8)
        await start(cluster, "n1", join=join, ready_timeout=0)
        await trio.sleep(4)
        assert first.readiness
        assert not logged(caplog, "join.cut_off")


@simulated
async def test_one_member_with_bootstrap_ends_the_wait_of_the_others():
    async with SimulatedCluster(2) as cluster:
        await keep_first(cluster, 0)
        join = ["10.0.0.1", "10.0.0.2", *DEAD]
        await start(cluster, "n0", join=join)
        await trio.sleep(60)
        await start(cluster, "n1", join=join, bootstrap=True)
        await ready(cluster, "n0")


@pytest.mark.slow
@simulated
async def test_wait_for_a_seed_that_fell_silent_outlasts_its_claim():
    async with SimulatedCluster(2, data_dir=None, faults=Faults(bandwidth=50_000)) as cluster:
        await keep_first(cluster, 1)
        cluster["n0"].map("large").update({str(key): bytes(10_000) for key in range(30)})
        node = await start(cluster, "n1", ready_timeout=1)
        cluster.partition({"n0"})
        await trio.sleep(700)
        assert not node.readiness
        membership = internal_api.peer(node).components.membership
        membership._reap(membership.get("n0"))
        await trio.sleep(60)
        assert not node.readiness


@simulated
async def test_member_that_is_cut_off_reports_no_session_as_absent():
    async with SimulatedCluster(2) as cluster:
        await keep_first(cluster, 0)
        node = await start(cluster, "n0", join=DEAD)
        await trio.sleep(60)
        with pytest.raises(NodeError, match="may be at"):
            internal_api.require_initial_data(node)
        assert node.map("m").setdefault("limit", 10) == 10


@pytest.mark.parametrize("kind", ["file", "srv"])
async def test_unresolved_name_in_a_list_counts_as_a_silent_host(kind, tmp_path, monkeypatch):
    hosts = ["10.0.0.1", "unknown..invalid"]
    (tmp_path / "seeds").write_text("\n".join(hosts))
    targets = [(host, 7847) for host in hosts]
    monkeypatch.setattr("coterie.node.network.seeds.query_srv", lambda _: targets)
    seed = (tmp_path / "seeds").as_uri() if kind == "file" else "dns+srv://example.invalid"
    seeds = Seeds([seed], lambda _: True)
    await seeds.look_up()
    assert seeds.unresolved_names() == {hosts[1]}
