"""Tests that a member confirms an erasure only when no trace of the data is left."""

from __future__ import annotations

import pytest
import trio

from coterie.crdt import CausalContext, HybridClock, LWWMap, Store
from coterie.crdt.erasure import write_barrier
from coterie.node import internal_api
from coterie.node.storage.erasure import wait_until_erased
from coterie.sim.app import SimulatedCluster
from tests.gossip.virtual_network import VirtualNetwork, address_of
from tests.node.coordination.test_sharded_faults import simulated


async def confirms(store, seen):
    """Return whether the member with `store` confirms the erasure within a second."""
    with trio.move_on_after(1):
        return await wait_until_erased(store, None, lambda: None, seen, lambda: None)
    return False


async def test_member_does_not_confirm_until_it_has_received_the_removal(autojump_clock):
    cluster = VirtualNetwork()
    first, second, late = (
        cluster.peer(name, join=[address_of("n0")]) for name in ("n0", "n1", "n2")
    )
    cluster.until(cluster.has_converged, 30)
    first.open_value("people", LWWMap)["ann"] = "address"
    cluster.until(cluster.has_same_data, 5)
    cluster.run(5)
    cluster.cut(["n0", "n1"], ["n2"])
    first.store.remove([*first.store.entries])
    cluster.until(lambda: not second.open_value("people", LWWMap), 5)
    seen = write_barrier(second.store)
    assert not await confirms(late.store, seen)
    cluster.heal()
    cluster.until(lambda: cluster.has_converged() and cluster.has_same_data(), 60)
    cluster.run(5)
    assert await confirms(late.store, seen)
    assert not late.open_value("people", LWWMap)


async def test_member_does_not_confirm_while_the_key_is_in_its_delta_log(autojump_clock):
    remover, requester, store = (Store(name, HybridClock(lambda: 1)) for name in "abc")
    store.join(remover.write_many([], [b"ann"]))
    store.join(requester.write_many([], [b"mark"]))
    store.truncate_log(CausalContext([("b", 1, 1)]))
    assert not await confirms(store, ["b", 1])
    store.truncate_log(store.context.copy())
    assert await confirms(store, ["b", 1])


@pytest.mark.parametrize("was_replicated", [True, False])
@simulated
async def test_erased_map_key_stays_erased_when_an_older_put_returns(was_replicated):
    async with SimulatedCluster(3, seed=1) as cluster:
        await cluster.converged(timeout=30)
        if was_replicated:
            cluster["n0"].map("people")["ann"] = "address"
        await cluster.converged(timeout=30)
        cluster.partition({"n2"})
        cluster["n2"].map("people")["ann"] = "older put"
        await trio.sleep(1)
        cluster.crash("n2")
        cluster.heal()
        assert "n2" in (await cluster["n0"].erase("people", "ann", timeout=10)).waiting
        await cluster.restart("n2")
        await cluster.converged(timeout=60)
        assert [cluster[name].map("people").get("ann") for name in cluster.names] == [None] * 3
        assert (await cluster["n0"].erase("people", "ann")).complete


@simulated
async def test_erasure_removes_expired_entries_that_only_another_member_still_holds():
    async with SimulatedCluster(2, seed=1) as cluster:
        await cluster.converged(timeout=30)
        cluster["n0"].map("people").put("ann", "address", ttl=20)
        await trio.sleep(2)
        # A restarted member drops no entry until its clock is trusted.
        cluster.crash("n1")
        store = internal_api.peer(await cluster.restart("n1")).store
        await trio.sleep(100)
        assert any(b"people" in key for key in store.entries)
        assert (await cluster["n0"].erase("people")).complete
        assert not any(b"people" in key for key in (*store.entries, *store.expiries.hidden))
