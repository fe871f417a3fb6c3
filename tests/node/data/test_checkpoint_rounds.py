"""Garbage is collected while absences overlap, and no absent member brings a deleted key back."""

import pytest
import trio

from coterie.gossip.replication.checkpoint_rounds import CheckpointRounds, Phase
from tests.node.data.lost_hosts import HORIZON, LosingCluster
from tests.node.simulated_shards import contents, settle, simulated

JOBS_PER_TURN = 20

MAX_KEPT_TURNS = 7
"""Four horizons, and the turn that has just begun."""


def finish_jobs(node, turn):
    for number in range(JOBS_PER_TURN):
        node.map("jobs")[f"job {turn} {number}"] = "waiting"
        del node.map("jobs")[f"job {turn} {number}"]


def kept_turns(store):
    """Return the turns of which `store` has tombstones, apart from those for a late return."""
    keys = {*store.entries, *store.removals} - store.collector.kept.keys()
    keys = [key for key in keys if b"job " in key]
    return {int(key.partition(b"job ")[2].split()[0]) for key in keys}


async def assert_garbage_is_bounded(cluster, names=("n0", "n1"), work=None):
    async def turn_work(turn):
        finish_jobs(cluster["n0"], turn)
        if work is not None:
            await work(turn)

    await cluster.take_turns(MAX_KEPT_TURNS + 2, turn_work)
    for name in names:
        assert cluster.stability(name).waits.absences.awaited_absences()
        assert min(kept_turns(cluster.store(name))) >= 2


async def put_unsent_and_delete(cluster, writer):
    """Cut `writer` off with a put, and then delete the key on the other side."""
    cluster.partition({writer})
    cluster[writer].map("sessions")["ann"] = 1
    await trio.sleep(1)
    cluster["n0"].map("sessions")["ann"] = 2
    del cluster["n0"].map("sessions")["ann"]


async def assert_stays_deleted(cluster):
    cluster.heal()
    await cluster.settle()
    assert not any("ann" in cluster[name].map("sessions") for name in cluster.running)


async def churn(cluster, seconds):
    """Interrupt a member again and again, which lets the rounds end as early as they may."""
    with trio.move_on_after(seconds) as scope:
        while True:
            with trio.CancelScope(shield=True):
                cluster.crash("n1")
                await trio.sleep(3)
                await cluster.restart("n1")
            cluster["n0"].counter("ticks").increment()
            await trio.sleep(5)
    assert scope.cancelled_caught


@pytest.mark.parametrize("restarts", [False, True])
@simulated
async def test_garbage_is_bounded_while_hosts_are_replaced(restarts):
    async def restart_others(_):
        for name in ("n0", "n1") * restarts:
            await trio.sleep(6)
            await cluster.leave(name)
            await cluster.restart(name)

    async with LosingCluster(3) as cluster:
        await assert_garbage_is_bounded(cluster, work=restart_others)


@pytest.mark.parametrize("witnesses", [["n0"], ["n0", "n1"]], ids=["deployment", "power cut"])
@simulated
async def test_garbage_is_bounded_on_members_that_are_down_when_a_host_is_lost(witnesses):
    class NightlyCluster(LosingCluster):
        async def replace_host(self):
            for name in witnesses:
                self.crash(name)
            self.crash("n2")
            await trio.sleep(2)
            for name in witnesses:
                await self.restart(name)
            await self.restart("n2", lose_disk=True)
            await self.settle()

    async with NightlyCluster(3) as cluster:
        await assert_garbage_is_bounded(cluster)


@pytest.mark.parametrize("writer", ["cut off", "killed", "observer", "renamed", "without a disk"])
@simulated
async def test_put_of_a_member_that_returns_in_time_loses_to_the_delete(writer):
    async with LosingCluster(4, observers=["n2"] * (writer == "observer")) as cluster:
        if writer == "without a disk":
            cluster.overrides["n2"] = {"data_dir": None}
            await cluster.leave("n2")
            await cluster.restart("n2")
        await cluster.take_turns(2)
        assert cluster.stability().rounds.phase is not Phase.IDLE
        await put_unsent_and_delete(cluster, "n2")
        if writer in ("killed", "renamed"):
            cluster.crash("n2")
        await cluster.replace_host()
        await churn(cluster, HORIZON - 20)
        if writer == "renamed":
            cluster.overrides["n2"] = {"name": "renamed"}
        if writer in ("killed", "renamed"):
            await cluster.restart("n2")
        await assert_stays_deleted(cluster)


@pytest.mark.parametrize("end_of_wait", ["horizon", "disk gone"])
@pytest.mark.parametrize("restarts", [False, True])
@simulated
async def test_put_that_a_lost_member_has_handed_to_an_absent_member_stays_deleted(
    end_of_wait, restarts
):
    async with LosingCluster(5) as cluster:
        await put_unsent_and_delete(cluster, "n4")
        put = cluster.store("n4").context.copy()
        await trio.sleep(15)
        # A second absence makes the members take a checkpoint, which n3 confirms.
        await churn(cluster, 15)
        cluster.partition({"n3", "n4"})
        await cluster.until(lambda: cluster.store("n3").context.covers(put), 20)
        await trio.sleep(5)
        cluster.crash("n4")
        if end_of_wait == "disk gone":
            cluster["n0"].force_leave("n4", disk_gone=True)
        for name in ("n0", "n1", "n2") * restarts:
            await cluster.leave(name)
            await cluster.restart(name)
        await churn(cluster, 30)
        assert restarts or cluster.stability().rounds.phase is Phase.SECOND_ROUND
        await assert_stays_deleted(cluster)


@simulated
async def test_running_observer_collects_its_garbage_too():
    async with LosingCluster(4, observers=["n2"]) as cluster:
        await assert_garbage_is_bounded(cluster, names=["n0", "n2"])


@simulated
async def test_garbage_is_bounded_while_members_are_renamed():
    async def rename(turn):
        await cluster.leave("n1")
        cluster.overrides["n1"] = {"name": f"n1-{turn}"}
        await cluster.restart("n1")

    async with LosingCluster(3) as cluster:
        await assert_garbage_is_bounded(cluster, work=rename)


@simulated
async def test_member_that_takes_the_name_of_an_absent_member_does_not_confirm_for_it():
    async with LosingCluster(5) as cluster:
        await cluster.take_turns(2)
        await put_unsent_and_delete(cluster, "n2")
        cluster.crash("n2")
        await cluster.leave("n3")
        cluster.overrides = {"n3": {"name": "n2"}, "n2": {"name": "returned"}}
        await trio.sleep(8)
        await cluster.restart("n3")
        await churn(cluster, 10)
        cluster.crash("n3")
        await churn(cluster, 25)
        await cluster.restart("n2")
        await assert_stays_deleted(cluster)


@simulated
async def test_heirs_never_duplicate_rights():
    async def sell_and_hand_over(turn):
        cluster["n1"].bounded("seats").increment(10)
        cluster["n1"].bounded("seats").decrement(3)
        await cluster.leave("n1")
        await cluster.restart("n1", lose_disk=turn % 2 == 0)
        await cluster["n1"].wait_ready(timeout=HORIZON)

    async with LosingCluster(3) as cluster:
        await assert_garbage_is_bounded(cluster, names=["n0"], work=sell_and_hand_over)
        counters = [cluster[name].bounded("seats") for name in cluster.running]
        total = 7 * (MAX_KEPT_TURNS + 2)
        assert {counter.value for counter in counters} == {total}
        # Some heirs were lost with their hosts, and their rights wait for `force-leave`.
        assert 0 < sum(counter.rights for counter in counters) <= total
        assert sum(map(counters[0].rights_of, counters[0].replicas())) == total


@simulated
async def test_erased_key_leaves_no_trace_while_hosts_are_replaced():
    async with LosingCluster(3) as cluster:
        await cluster.take_turns(2)
        cluster["n0"].map("customers").update({"ann": "secret", "bob": "kept"})
        await cluster["n0"].sync(acks="all", timeout=10)
        await cluster["n0"].erase("customers", "ann", timeout=10)
        await assert_garbage_is_bounded(cluster)
        for name in cluster.running:
            assert dict(cluster[name].map("customers").items()) == {"bob": "kept"}
            assert b"secret" not in repr(cluster._host(name).files).encode()


@simulated
async def test_delete_behind_a_permanent_gap_keeps_its_tombstone():
    async with LosingCluster(4) as cluster:
        await cluster.take_turns(1)
        cluster.partition({"n2"})
        cluster["n2"].map("sessions")["ann"] = 1
        # The others receive the later writes of n3, but never this one.
        cluster.partition({"n2"}, {"n3"})
        cluster["n3"].map("lost")["key"] = 1
        await trio.sleep(0.1)
        cluster.partition({"n2"})
        # Without these links, nobody can ask n3 for the missing write.
        requests = cluster.cut([("n0", "n3"), ("n1", "n3")])
        cluster["n3"].map("sessions")["ann"] = 2
        del cluster["n3"].map("sessions")["ann"]
        await cluster.until(lambda: cluster.store().context.gap_count, 1)
        cluster.crash("n3")
        requests.heal()
        await cluster.restart("n3", lose_disk=True)
        await churn(cluster, HORIZON - 20)
        await assert_stays_deleted(cluster)
        assert cluster.store().context.gap_count
        await assert_garbage_is_bounded(cluster)


@simulated
async def test_sharded_key_stays_deleted_while_hosts_are_replaced():
    async with LosingCluster(4) as cluster:
        pages = cluster["n0"].sharded("m")
        for number in range(20):
            await pages.put(str(number), number)
        await settle(cluster)
        await cluster.take_turns(4)
        assert cluster.stability().rounds.released
        cluster.crash("n2")
        for number in range(1, 20):
            await pages.delete(str(number))
        await cluster.take_turns(1)
        await cluster.restart("n2")
        await settle(cluster)
        for name in cluster.running:
            assert await contents(cluster[name]) == {"0": 0}


@simulated
async def test_saved_confirmations_apply_only_to_their_checkpoint():
    async with LosingCluster(3) as cluster:
        await cluster.take_turns(2)
        rounds = cluster.stability().rounds
        await cluster.replace_host()
        await cluster.until(lambda: rounds.confirmed, 10)
        await cluster.leave("n0")
        await cluster.restart("n0")
        restored = cluster.stability().rounds
        assert (restored.phase, restored.checkpoint) == (rounds.phase, rounds.checkpoint)
        assert restored.confirmed >= rounds.confirmed

        await cluster.leave("n0")
        (records,) = [each for each in cluster._host("n0").files.values() if b"so" in each]
        outdated = records[b"so"]
        await cluster.restart("n0")
        await cluster.take_turns(4)
        await cluster.leave("n0")
        records[b"so"] = outdated
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(CheckpointRounds, "advance", lambda *_: None)
            await cluster.restart("n0")
            restored = cluster.stability().rounds
            assert (restored.phase, restored.confirmed) == (Phase.IDLE, set())
