"""An accepted argument never stops a member later, and a refused call changes nothing."""

from math import nan

import pytest
import trio

from coterie.crdt.types.counter import MAX_COUNTER_TOTAL
from coterie.node.caches.replicated_cache import ReplicatedCache
from coterie.node.coordination.presence import MAX_TOPIC_BYTES
from coterie.sim.app import SimulatedCluster
from tests.extreme_values import generate_changes, sample_sizes
from tests.node.every_call import HANDLES
from tests.node.extreme_calls import call, methods, prepare, valid_arguments
from tests.node.simulated import ready, simulated

PUSH_SECONDS = 0.03
"""Time for the effects of a call to reach the disk and the other member."""

TIMER_SECONDS = 70
"""Time for the TTLs, windows and checks of the valid arguments to end."""


async def assert_survives_restart(cluster):
    await trio.sleep(TIMER_SECONDS)
    await cluster.converged(60)
    for name in cluster.names:
        await cluster.leave(name)
    for name in cluster.names:
        await cluster.restart(name)
    await ready(cluster, *cluster.names)
    for name in cluster.names:
        cluster[name].counter("proof").increment()
        await cluster[name].sync(acks="all", timeout=60)
    await cluster.converged(60)


@sample_sizes(6, None)
@pytest.mark.parametrize("kind", HANDLES)
@simulated
async def test_extreme_arguments_never_stop_a_member(kind, count, tmp_path, monkeypatch):
    """A node that fails raises in the cluster's block. The last line of output shows the call."""
    monkeypatch.chdir(tmp_path)
    async with SimulatedCluster(nodes=2, expected=["n0", "n1"], fault_injection=True) as cluster:
        await ready(cluster, "n0", "n1")
        first, second = cluster["n0"], cluster["n1"]
        if kind in ("node", "sharded"):
            await HANDLES["sharded"](first).put("key", 1)
            await first.backup("backup")
        for seed, name in enumerate(methods(HANDLES[kind](first))):
            valid = valid_arguments(HANDLES[kind](first), name)
            prepare(second)
            error = None
            for changes in [{}, *generate_changes(valid, seed, count)]:
                print(name, changes)
                if error is None:
                    prepare(first)
                # Sums can overflow by repetition, and when the values of two members merge.
                is_large = any("**" in source for source in changes.values())
                for node in (first, second, first) if is_large else (first,):
                    if error := await call(node, HANDLES[kind](node), name, changes):
                        break
                else:
                    await trio.sleep(PUSH_SECONDS)
        await assert_survives_restart(cluster)


@simulated
async def test_rights_beyond_64_bits_survive_a_restart():
    async with SimulatedCluster(nodes=3) as cluster:
        await ready(cluster, *cluster.names)
        for name in cluster.names:
            cluster[name].bounded("stock").increment(MAX_COUNTER_TOTAL)
            cluster[name].bounded("stock").transfer(MAX_COUNTER_TOTAL, "n0")
        await cluster.converged(60)
        await assert_survives_restart(cluster)
        counters = [cluster[name].bounded("stock") for name in cluster.names]
        assert {counter.value for counter in counters} == {3 * MAX_COUNTER_TOTAL}
        assert MAX_COUNTER_TOTAL <= sum(each.rights for each in counters) <= 3 * MAX_COUNTER_TOTAL


@simulated
async def test_counter_beyond_64_bits_does_not_fail_a_restore(tmp_path):
    async with SimulatedCluster(nodes=3) as cluster:
        await ready(cluster, *cluster.names)
        node = cluster["n0"]
        for name in cluster.names:
            cluster[name].counter("bytes").increment(MAX_COUNTER_TOTAL)
        node.map("prices").put("tea", 1)
        await cluster.converged(60)
        await node.backup(tmp_path / "backup")
        node.counter("bytes").reset()
        node.map("prices").put("tea", 2)
        report = await node.restore(tmp_path / "backup", undelete=True, overwrite=True, report=True)
        assert report.problems == ["cannot fully restore 'bytes': the counter would overflow"]
        assert node.map("prices")["tea"] == 1


@simulated
async def test_erase_refuses_a_binary_name_and_accepts_a_long_timeout():
    async with SimulatedCluster(nodes=2) as cluster:
        await ready(cluster, *cluster.names)
        node = cluster["n0"]
        with pytest.raises(TypeError, match="must be a str"):
            await node.erase(b"users", "ann")
        node.map("users").put("ann", 1)
        await node.sharded("films").put("ann", 1)
        for name in ("users", "films"):
            assert (await node.erase(name, "ann", timeout=1e300)).complete
        await cluster.converged(60)


@simulated
async def test_cache_with_an_overlong_name_does_not_stop_the_node():
    async with SimulatedCluster(nodes=1) as cluster:
        with pytest.raises(ValueError, match="bytes"):
            cluster["n0"].cache("x" * MAX_TOPIC_BYTES).put("key", 1)
        await trio.sleep(TIMER_SECONDS)
        assert cluster["n0"].phase == "running"


@pytest.mark.parametrize("method", ["put", "add"])
@simulated
async def test_refused_cache_write_evicts_nothing(method):
    async with SimulatedCluster(nodes=1) as cluster:
        cache = ReplicatedCache(cluster["n0"], "pages", size=1)
        cache.put("old", b"page", None)
        for arguments in ("\ud800", b"", 1), ("new", 2**64, 1), ("new", b"", nan):
            with pytest.raises(ValueError, match=r"surrogate|integer|ttl"):
                getattr(cache, method)(*arguments)
        assert cache.get("old") == b"page"


@simulated
async def test_limiter_statistics_saturate():
    async with SimulatedCluster(nodes=1) as cluster:
        node = cluster["n0"]
        assert not node.limiter("calls", rate=5, per=60).hit("key", 10**20)
        (answer,) = [each async for each in await node.query("coterie.limiters")]
        assert answer.payload == [["calls", 5, 60 * 10**9, False, 0, 2**63 - 1]]
