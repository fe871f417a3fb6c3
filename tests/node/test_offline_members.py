"""Tests members that are offline for days, with whole nodes and the default settings."""

import pytest
import trio

from coterie.crdt import InsufficientRights
from coterie.node import Config, ConfigError
from tests.node.long_absences import simulate, skip_days


async def stop(cluster, name, how):
    if how == "leave":
        await cluster.leave(name)
    else:
        await cluster[name].sync(acks=1, timeout=10)
        cluster.crash(name)


@pytest.mark.parametrize(
    ("how", "days", "settings", "price"),
    [
        ("crash", 100, {}, None),
        ("leave", 29, {}, None),
        ("leave", 31, {}, 6),
        ("crash", 3, {"horizon": "1d"}, 6),
    ],
)
def test_delete_wins_against_a_late_return_while_it_is_kept(how, days, settings, price):
    async def scenario(cluster):
        cluster["n0"].map("prices")["cheese"] = 8
        await cluster.converged()
        await stop(cluster, "n2", how)
        cluster.partition({"n2"})
        (await cluster.restart("n2")).map("prices")["cheese"] = 6
        await stop(cluster, "n2", how)
        await trio.sleep(30)
        del cluster["n0"].map("prices")["cheese"]
        for part in (days - 2, 1, 1):
            await skip_days(cluster, part)
            cluster["n0"].counter("activity").increment()
            await trio.sleep(30)
        cluster.heal()
        await cluster.restart("n2")
        await cluster.converged(timeout=600)
        assert {cluster[name].map("prices").get("cheese") for name in cluster.names} == {price}

    simulate(scenario, **settings)


def test_kept_deletes_are_bounded():
    async def scenario(cluster):
        await cluster.leave("n2")
        jobs = cluster["n0"].map("jobs")
        for number in range(200):
            jobs[f"{number:03}"] = 1
            del jobs[f"{number:03}"]
            await trio.sleep(0.1)
        await trio.sleep(30)
        assert 20 <= jobs.residue <= 50

    simulate(scenario, horizon_events=500)


def test_sides_meet_after_days_without_their_seed():
    async def scenario(cluster):
        await cluster.converged()
        await cluster.leave("n0")
        cluster.partition({"n2"})
        cluster["n2"].map("m")["k"] = 1
        await trio.sleep(60)
        await skip_days(cluster, 2)
        assert "n2" not in [member.name for member in cluster["n1"].members()]
        cluster.heal()
        await cluster.until(lambda: "k" in cluster["n1"].map("m"), 120)

    simulate(scenario, join=["10.0.0.1"])


def sell_all(node):
    if amount := node.bounded("stock").rights:
        node.bounded("stock").decrement(amount)
    return amount


async def stock_up(cluster):
    for name in cluster.names:
        cluster[name].bounded("stock").increment(30)
    await cluster.converged()


def test_kept_rights_can_be_spent_at_once_after_an_offline_start():
    async def scenario(cluster):
        await stock_up(cluster)
        await cluster.leave("n2")
        await trio.sleep(30)
        cluster.partition({"n2"})
        assert sell_all(await cluster.restart("n2")) == 30
        assert sell_all(cluster["n0"]) == sell_all(cluster["n1"]) == 30

    simulate(scenario, keep_rights=True)


def test_error_says_to_wait_until_the_rights_are_back():
    async def scenario(cluster):
        await stock_up(cluster)
        await stop(cluster, "n2", "crash")
        cluster.partition({"n2"})
        stock = (await cluster.restart("n2")).bounded("stock")
        with pytest.raises(InsufficientRights, match="wait a few seconds"):
            stock.decrement()
        await cluster.until(lambda: stock.rights == 30, 15)
        with pytest.raises(InsufficientRights, match="transfer rights"):
            stock.decrement(31)

    simulate(scenario, keep_rights=True)


def test_only_a_force_leave_of_the_keeper_takes_its_rights():
    async def scenario(cluster):
        await stock_up(cluster)
        await cluster.leave("n2")
        await stop(cluster, "n1", "crash")
        await trio.sleep(30)
        for name, rights in (("n1", 60), ("n2", 90)):
            cluster["n0"].force_leave(name)
            await trio.sleep(30)
            assert cluster["n0"].bounded("stock").rights == rights

    simulate(scenario, keep_rights=True)


def test_keep_rights_needs_a_data_directory():
    with pytest.raises(ConfigError, match="data_dir"):
        Config(keep_rights=True)


@pytest.mark.parametrize("how", ["crash", "leave"])
def test_unsent_writes_include_those_of_earlier_processes(how):
    async def scenario(cluster):
        cluster["n2"].map("m")["sent"] = 1
        await cluster.until(lambda: cluster["n2"].unsent_writes() == 0, 1)
        cluster.partition({"n2"})
        for count in (1, 2, 3):
            cluster["n2"].map("m")[str(count)] = 1
            await trio.sleep(30)
            assert count <= cluster["n2"].unsent_writes() <= count + 10
            await stop(cluster, "n2", how)
            assert (await cluster.restart("n2")).unsent_writes() >= count
        cluster.heal()
        await cluster.until(lambda: cluster["n2"].unsent_writes() == 0, 60)
        assert any(len(cluster[name].map("m")) == 4 for name in ("n0", "n1"))

    simulate(scenario)


@pytest.mark.parametrize("kind", ["deadline", "sharded"])
def test_unsent_writes_include_deadlines_and_sharded_maps(kind):
    async def scenario(cluster):
        node = cluster["n2"]
        node.map("m")["k"] = 1
        await node.sharded("s").put("old", 1)
        await cluster.converged()
        await trio.sleep(20)
        assert node.unsent_writes() == 0
        cluster.partition({"n2"})
        await trio.sleep(20)
        if kind == "deadline":
            node.expire("m", 86400)
        else:
            await node.sharded("s").put("new", 1)
        await trio.sleep(60)
        assert node.unsent_writes() > 0
        cluster.heal()
        await cluster.until(lambda: node.unsent_writes() == 0, 120)

    simulate(scenario)
