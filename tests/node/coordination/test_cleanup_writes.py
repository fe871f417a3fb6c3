"""A sharded write that begins during a cancellation is sent, and never replaces a later write."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial

import anyio
import pytest
import trio

from coterie import AsyncioNode, Node
from coterie.node import CopiesUnreachable
from coterie.node.coordination import sharded
from coterie.node.coordination.sharded import MAX_CLEANUP_WRITE_SECONDS
from coterie.node.threaded import asyncio_node
from coterie.sim.app import SimulatedCluster, run
from tests.marks import few, unix_only
from tests.node.threaded_nodes import config, in_child


def on_both_backends(scenario):
    """Turn `scenario` into a test that runs in virtual time, under trio and under asyncio."""

    @pytest.mark.parametrize("backend", ["trio", "asyncio"])
    def test(backend):
        run(scenario, backend=backend, seed=1)

    test.__doc__ = scenario.__doc__
    return test


async def clean_up(write):
    """Call `write` in the `finally` clause of a cancelled block, while handling another error."""
    with anyio.CancelScope() as scope:
        try:
            scope.cancel()
            await anyio.sleep_forever()
        finally:
            try:
                raise KeyError
            except KeyError:
                await write()
                pytest.fail("the write has swallowed the cancellation")
    assert scope.cancelled_caught


@asynccontextmanager
async def remote_key():
    """Yield a cluster, the name of a member without a replica of "key", and that member's map."""
    async with SimulatedCluster(nodes=3) as cluster:
        await cluster.converged()
        await cluster["n0"].sharded("m").put("key", "first")
        await anyio.sleep(10)
        [name] = set(cluster.names) - set(cluster["n0"].sharded("m").holders("key"))
        yield cluster, name, cluster[name].sharded("m")


@pytest.mark.parametrize(("cls", "backend"), [(Node, "trio"), (AsyncioNode, "asyncio")])
def test_cleanup_writes_of_a_real_node_are_sent(cls, backend, monkeypatch):
    for module in (sharded, asyncio_node):
        monkeypatch.setattr(module, "MAX_CLEANUP_WRITE_SECONDS", 30)

    async def main():
        async with cls(config("a")) as node:
            entries = node.sharded("m")
            await entries.put("online", 1, timeout=30)
            await clean_up(partial(entries.delete, "online", timeout=30))
            await clean_up(partial(entries.put, "offline", 2, timeout=30))
            return await entries.get_many(["online", "offline"], timeout=30)

    assert anyio.run(main, backend=backend) == {"offline": 2}


@on_both_backends
async def test_cleanup_write_can_be_the_first_use_of_shards():
    async with SimulatedCluster(nodes=3) as cluster:
        await cluster.converged()
        await clean_up(partial(cluster["n0"].sharded("m").put, "key", "x" * 5000))
        assert await cluster["n1"].sharded("m").get("key") == "x" * 5000


@on_both_backends
async def test_write_in_an_expired_scope_is_sent():
    async with remote_key() as (_, _, entries):
        with anyio.move_on_after(0) as scope:
            await entries.delete("key")
        assert scope.cancelled_caught
        assert await entries.get("key") is None


@on_both_backends
async def test_cleanup_write_delays_the_cancellation_for_a_limited_time():
    async with remote_key() as (cluster, name, entries):
        cluster.partition({name})
        for timeout in (None, 0.1):
            started = anyio.current_time()
            await clean_up(partial(entries.delete, "key", timeout=timeout))
            limit = timeout or MAX_CLEANUP_WRITE_SECONDS
            assert anyio.current_time() - started == pytest.approx(limit, abs=0.05)
        assert not sharded._cleanup_writes
        assert not getattr(cluster[name], "_cleanup_writes", None)


@on_both_backends
async def test_running_cleanup_write_does_not_replace_a_later_write():
    """The delete is lost at first, so its retry would arrive after the put."""
    async with remote_key() as (cluster, name, entries):
        for make_call in (lambda write: write(), clean_up):
            await entries.put("key", "first")
            cluster.partition({name})
            async with anyio.create_task_group() as group:
                group.start_soon(clean_up, partial(entries.delete, "key"))
                await anyio.sleep(0.005)
                cluster.heal()
                await make_call(partial(entries.put, "key", "later"))
            await anyio.sleep(2)
            assert await entries.get("key") == "later"


@pytest.mark.parametrize("iterations", few([1, 2, 3]))
def test_write_of_a_cancelled_task_does_not_replace_the_next_write(iterations):
    async def main():
        async with remote_key() as (_, _, entries):
            for number in range(10):
                task = asyncio.create_task(entries.put("key", "cancelled"))
                for _ in range(iterations):
                    await asyncio.sleep(0)
                task.cancel()
                await entries.put("key", number)
                await asyncio.sleep(2)
                assert (task.cancelled(), await entries.get("key")) == (True, number)

    run(main, backend="asyncio", seed=1)


def test_cleanup_write_survives_repeated_cancellation_of_its_task():
    async def visit(entries):
        try:
            await asyncio.Event().wait()
        finally:
            await entries.delete("key")

    async def main():
        async with remote_key() as (_, _, entries):
            task = asyncio.create_task(visit(entries))
            while not task.done():
                await asyncio.sleep(0)
                task.cancel()
            assert (task.cancelled(), await entries.get("key")) == (True, None)

    run(main, backend="asyncio", seed=1)


async def test_cleanup_write_is_sent_although_the_node_is_cancelled_too(monkeypatch):
    monkeypatch.setattr(sharded, "MAX_CLEANUP_WRITE_SECONDS", 30)
    async with Node(config("a")) as other:
        with trio.CancelScope() as scope:
            async with Node(config("b", other)) as node:
                await node.sharded("m").put("key", 1, timeout=30)
                scope.cancel()
                await node.sharded("m").delete("key", timeout=30)
        assert await other.sharded("m").get("key", timeout=30) is None


@on_both_backends
async def test_running_cleanup_write_does_not_undo_a_later_erasure():
    """The put is lost at first, so its retry would arrive after the erasure has begun."""
    async with remote_key() as (cluster, name, entries):
        cluster.partition({name})
        async with anyio.create_task_group() as group:
            group.start_soon(clean_up, partial(entries.put, "key", "cleanup"))
            await anyio.sleep(0.005)
            cluster.heal()
            await cluster[name].erase("m", "key")
        await anyio.sleep(2)
        assert await entries.get("key") is None


def test_erasure_begins_after_the_write_of_a_task_that_was_just_cancelled(monkeypatch):
    async def read(node, name, key):
        return await node.sharded(name).get(key)

    async def main():
        async with remote_key() as (cluster, name, entries):
            node = cluster[name]._node
            monkeypatch.setattr(node, "erase", partial(read, node))
            task = asyncio.create_task(entries.put("key", "cancelled"))
            await asyncio.sleep(0)
            task.cancel()
            assert await cluster[name].erase("m", "key") == "cancelled"

    run(main, backend="asyncio", seed=1)


def test_cleanup_write_raises_a_cancellation_of_its_task_instead_of_that_of_its_scope():
    """The scope of AnyIO 4.11 catches its own cancellation, even if the task has another."""

    async def delete(entries):
        with anyio.move_on_after(0):
            await entries.delete("key")

    async def main():
        async with remote_key() as (cluster, name, entries):
            cluster.partition({name})
            task = asyncio.create_task(delete(entries))
            await asyncio.sleep(0.2)
            task.cancel("shutdown")
            with pytest.raises(asyncio.CancelledError, match="shutdown") as caught:
                await task
            assert caught.value.__context__ is None

    run(main, backend="asyncio", seed=1)


@on_both_backends
async def test_rejected_write_does_not_cancel_a_running_cleanup_write():
    """The delete is lost at first, so only its retry can remove the entry."""
    async with remote_key() as (cluster, name, entries):
        rejected = partial(entries.put, "key", "later", ttl=-1)

        async def call_normally(write):
            with pytest.raises(ValueError, match="ttl"):
                await write()

        for make_call in (call_normally, clean_up):
            await entries.put("key", "first")
            cluster.partition({name})
            async with anyio.create_task_group() as group:
                group.start_soon(clean_up, partial(entries.delete, "key"))
                await anyio.sleep(0.005)
                cluster.heal()
                await make_call(rejected)
            await anyio.sleep(2)
            assert await entries.get("key") is None


@unix_only("fork")
def test_forked_child_forgets_the_cleanup_writes_of_its_parent():
    async def scenario():
        async with remote_key() as (cluster, name, entries), trio.open_nursery() as nursery:
            cluster.partition({name})
            nursery.start_soon(clean_up, partial(entries.delete, "key"))
            await trio.sleep(0.005)
            assert len(sharded._cleanup_writes) == 1
            assert in_child(lambda: len(sharded._cleanup_writes)) == "0"

    run(scenario, seed=1)


@on_both_backends
async def test_cancelled_later_write_does_not_drop_a_cleanup_write():
    """The delete is lost at first, so only its retry can remove the entry."""

    async def cancel_after(scope, iterations):
        for _ in range(iterations):
            await anyio.lowlevel.checkpoint()
        scope.cancel()

    async with remote_key() as (cluster, name, entries):
        for iterations in (1, 2, 3):
            await entries.put("key", "first")
            cluster.partition({name})
            async with anyio.create_task_group() as group:
                group.start_soon(clean_up, partial(entries.delete, "key"))
                await anyio.sleep(0.005)
                with anyio.CancelScope() as scope:
                    group.start_soon(cancel_after, scope, iterations)
                    await entries.put("key", "later")
                cluster.heal()
            assert await entries.get("key") is None


@on_both_backends
async def test_wait_for_a_cleanup_write_counts_toward_the_timeout_of_a_later_write():
    async with remote_key() as (cluster, name, entries):
        cluster.partition({name})
        for timeout in (0.2, 1.5):
            async with anyio.create_task_group() as group:
                group.start_soon(clean_up, partial(entries.delete, "key"))
                await anyio.sleep(0.005)
                started = anyio.current_time()
                with pytest.raises(CopiesUnreachable):
                    await entries.put("key", "later", timeout=timeout)
                assert anyio.current_time() - started == pytest.approx(timeout, abs=0.05)


@on_both_backends
async def test_cleanup_writes_of_one_key_share_the_time_limit():
    async with remote_key() as (cluster, name, entries):
        cluster.partition({name})
        started = anyio.current_time()
        async with anyio.create_task_group() as group:
            for _ in range(20):
                group.start_soon(clean_up, partial(entries.delete, "key"))
        assert anyio.current_time() - started == pytest.approx(MAX_CLEANUP_WRITE_SECONDS, abs=0.05)


def test_cleanup_write_is_sent_although_a_blocked_loop_has_used_up_its_time(monkeypatch):
    monkeypatch.setattr(sharded, "MAX_CLEANUP_WRITE_SECONDS", 0)

    async def scenario():
        async with remote_key() as (_, _, entries):
            await clean_up(partial(entries.delete, "key"))
            await trio.sleep(2)
            assert await entries.get("key") is None

    run(scenario, seed=1)
