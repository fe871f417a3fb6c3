"""Members that vanish stop no backup, hide no unsent write, and leave a bounded record."""

import pytest
import trio

from coterie.gossip.replication import late_returns
from coterie.node import CopiesUnreachable, internal_api
from coterie.sim.app import SimulatedCluster
from tests.node.long_absences import simulate, skip_days
from tests.node.simulated import SEED_ADDRESS, simulated
from tests.node.simulated_shards import fill


def vanish(cluster, name):
    """Let a member disappear with its host, so that no closed port reports its exit."""
    others = [other for other in cluster.names if other != name]
    cluster.cut([pair for other in others for pair in ((name, other), (other, name))])
    cluster.crash(name)


@pytest.mark.parametrize("minutes", [0, 15])
@simulated
async def test_backup_is_refused_only_if_half_vanish_together(tmp_path, minutes):
    async with SimulatedCluster(4) as cluster:
        await cluster.converged()
        for name in ("n2", "n3"):
            vanish(cluster, name)
            await trio.sleep(minutes * 60)
        await trio.sleep(30)
        if minutes:
            await cluster["n0"].backup(tmp_path / "nightly")
            assert (tmp_path / "nightly").exists()
        else:
            with pytest.raises(CopiesUnreachable, match="minority"):
                await cluster["n0"].backup(tmp_path / "nightly")


@pytest.mark.parametrize("others", [[], ["10.0.0.2:7847", "10.0.0.3:7847"]], ids=["office", "all"])
@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("delay", [0, 60])
@simulated
async def test_terminals_that_are_cut_off_together_show_unsent_writes(others, is_sharded, delay):
    terminals = {name: {"join": [SEED_ADDRESS, *others]} for name in ("n1", "n2")}
    async with SimulatedCluster(3, per_node=terminals) as cluster:
        await fill(cluster, {"first": 0} if is_sharded else {})
        terminal = cluster["n1"]
        cluster.partition({"n0"})
        await trio.sleep(delay)
        if is_sharded:
            key = next(k for k in map(str, range(99)) if "n1" in terminal.sharded("m").holders(k))
            await terminal.sharded("m").put(key, 1)
        else:
            terminal.map("sales")["receipt"] = 1
        for _ in range(300):
            assert terminal.unsent_writes() > 0
            await trio.sleep(0.1)
        cluster.heal()
        await cluster.until(lambda: not terminal.unsent_writes(), timeout=300)


def test_one_entry_stands_for_the_oldest_lost_directories(monkeypatch):
    monkeypatch.setattr(late_returns, "MAX_LISTED_FAILURES", 2)

    async def scenario(cluster):
        cluster["n0"].map("m")["k"] = 1
        await cluster.converged()
        for _ in range(6):
            cluster.crash("n1")
            await cluster.restart("n1", lose_disk=True)
            await trio.sleep(2)
        await skip_days(cluster, 2)
        entries = internal_api.peer(cluster["n0"]).components.absences.late_returns.entries
        assert late_returns.EARLIER_MEMBERS in entries
        # The directory that n1 is using has an entry too.
        assert len(entries) == 4

    simulate(scenario)


@simulated
async def test_force_leave_gives_up_a_shard_only_when_told():
    async with SimulatedCluster(2, copies=1) as cluster:
        await fill(cluster)
        cluster.crash("n1")
        await trio.sleep(30)
        with pytest.raises(ValueError, match="--lose-shards"):
            cluster["n0"].force_leave("n1")
        assert cluster["n0"].members(state="failed")
        cluster["n0"].force_leave("n1", lose_shards=True)
        assert not cluster["n0"].members(state="failed")
