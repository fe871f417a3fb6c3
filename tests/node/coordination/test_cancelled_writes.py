"""A cancelled sharded write never replaces the caller's next write of the key."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest
import trio

from coterie import AsyncioNode
from coterie.gossip.sharding import writes
from coterie.gossip.sharding.operations import Operation
from coterie.gossip.sharding.requests import RequestType
from coterie.gossip.sharding.writes import ShardWriter
from coterie.gossip.timing import SECOND
from coterie.node import CopiesUnreachable
from coterie.node.erasure.sharded_pass import SHARDED_ERASURE_TOPIC
from coterie.sim.app import SimulatedCluster
from tests.node.simulated_shards import fill, simulated
from tests.node.threaded_nodes import config


async def abandon_retry(caller, timeout, operation):
    """Abandon a write during its retry, and return a function that delivers the retry."""
    runtime = caller._runtime
    requests = runtime.peer.components.shard_coordinator._writer._requests
    attempts = []

    def reject_then_delay(name, request, parse, deadline, on_response, now):
        assert request[0] == RequestType.PUT
        attempts.append((name, request, parse, deadline + 10 * SECOND, lambda *_: None))
        if len(attempts) == 1:
            latest = runtime.peer.store.clock.current_time() + SECOND
            on_response(writes.Rejected(False, latest, False), now)
        return 0

    requests.send = reject_then_delay
    with trio.move_on_after(0.1), suppress(CopiesUnreachable):
        await caller.sharded("m").write("key", 100, None, timeout, operation)
    del requests.send
    return lambda: runtime.shard_calls.run(lambda now: requests.send(*attempts[1], now))


@simulated
async def test_delayed_retry_does_not_undo_an_erasure():
    async with SimulatedCluster(nodes=3) as cluster:
        await fill(cluster, {"key": 0})
        holders = cluster["n0"].sharded("m").holders("key")
        [caller] = [cluster[name] for name in cluster.names if name not in holders]
        deliver = await abandon_retry(caller, 5, Operation.PUT)
        assert (await caller.erase("m", "key")).complete
        deliver()
        await trio.sleep(2)
        assert await caller.sharded("m").get("key") is None


async def abandon_restore(cluster, path):
    """Cancel a restore whose pushes of "key" get lost, and return the caller and these pushes."""
    # With the same seed, the two clusters would have members with the same identity.
    async with SimulatedCluster(nodes=1, seed=2) as source:
        await fill(source, {"key": "saved value"})
        await source["n0"].backup(path)
    await fill(cluster, {"other": 0})
    holders = cluster["n0"].sharded("m").holders("key")
    [caller] = [cluster[name] for name in cluster.names if name not in holders]
    rpc = caller._runtime.peer.components.rpc
    deliver = rpc._deliver
    lost = []

    def lose_pushes(recipient, frame):
        if b"saved value" not in frame:
            return deliver(recipient, frame)
        lost.append(partial(deliver, recipient, frame))
        scope.cancel()
        return None

    rpc._deliver = lose_pushes
    with trio.CancelScope() as scope:
        await caller.restore(path)
    assert scope.cancelled_caught
    return caller, lost


@simulated
async def test_delayed_push_of_a_cancelled_restore_does_not_undo_an_erasure(tmp_path):
    async def deliver_late():
        await trio.sleep(1.5)
        caller._runtime.shard_calls.run(lambda _: pushes[0]())

    async with SimulatedCluster(nodes=3) as cluster:
        caller, pushes = await abandon_restore(cluster, tmp_path / "backup")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(deliver_late)
            assert (await caller.erase("m", "key")).complete
        await trio.sleep(10)
        assert await caller.sharded("m").get_many(["key"]) == {}


@pytest.mark.parametrize("next_value", [7, None], ids=["put", "delete"])
@pytest.mark.parametrize("operation", [Operation.PUT, Operation.ADD, Operation.INCREMENT])
@pytest.mark.parametrize("timeout", [0.05, 5], ids=["timed out", "cancelled"])
@simulated
async def test_delayed_retry_does_not_replace_the_next_write(timeout, operation, next_value):
    """The timestamp of a retry is ahead of the clock."""
    async with SimulatedCluster(nodes=3) as cluster:
        await fill(cluster, {"key": 0})
        holders = cluster["n0"].sharded("m").holders("key")
        [caller] = [cluster[name] for name in cluster.names if name not in holders]
        entries = caller.sharded("m")
        runtime = caller._runtime
        deliver = await abandon_retry(caller, timeout, operation)
        await (entries.delete("key") if next_value is None else entries.put("key", next_value))
        deliver()
        await trio.sleep(2)
        assert await entries.get("key") == next_value
        assert not runtime.peer.components.shard_coordinator._writer._min_stamps


@simulated
async def test_memory_of_abandoned_writes_is_bounded(monkeypatch):
    monkeypatch.setattr(writes, "MAX_ABANDONED_KEYS", 3)
    async with SimulatedCluster(nodes=2) as cluster:
        await fill(cluster, {"key": 0})
        cluster.partition({"n0"})
        for key in "abcde":
            with trio.move_on_after(0.01):
                await cluster["n0"].sharded("m").put(key, 1)
        assert (
            len(cluster["n0"]._runtime.peer.components.shard_coordinator._writer._min_stamps) == 3
        )


def test_cancelled_write_ends_before_the_next_write_begins(monkeypatch):
    """Otherwise, a retry of the cancelled write could get the later timestamp."""
    steps = []

    def write(*_):
        steps.append("begin")
        return lambda _: steps.append("end")

    async def replace(entries, previous):
        previous.cancel()
        await entries.put("key", 1)

    async def main():
        async with AsyncioNode(config("a")) as node, asyncio.timeout(30):
            task = asyncio.Future()
            for number in range(30):
                task = asyncio.create_task(replace(node.sharded("m"), task))
                while steps.count("begin") <= number:  # noqa: ASYNC110
                    await asyncio.sleep(0.001)
            task.cancel()

    monkeypatch.setattr(ShardWriter, "write", write)
    asyncio.run(main())
    assert steps == ["begin", "end"] * 30


@pytest.mark.parametrize("target", [{"key": "key"}, {}, {"prefix": True}])
@simulated
async def test_cancelled_erasure_does_not_remove_the_next_write(target, monkeypatch):
    async with SimulatedCluster(nodes=2) as cluster:
        await fill(cluster, {"key": "old"})
        node = cluster["n0"]
        handlers = cluster["n1"]._runtime.messaging._handlers
        run_pass = handlers[SHARDED_ERASURE_TOPIC]

        async def cancel_then_run_pass(question):
            scope.cancel()
            await trio.sleep(1)
            return await run_pass(question)

        monkeypatch.setitem(handlers, SHARDED_ERASURE_TOPIC, cancel_then_run_pass)
        with trio.CancelScope() as scope:
            await node.erase("m", **target)
        await node.sharded("other").put("key", "unrelated", timeout=0.3)
        with pytest.raises(CopiesUnreachable, match="cancelled erasure"):
            await node.sharded("m").put("key", "early", timeout=0.3)
        await node.sharded("m").put("key", "new")
        await trio.sleep(10)
        assert await cluster["n1"].sharded("m").get("key") == "new"
