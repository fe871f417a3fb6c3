"""Until a node has had its cluster's data, puts succeed, and reads and removals raise."""

import socket

import pytest
import trio

from coterie.node import Node, NodeError, StartError, SyncTimeout
from coterie.node.data.subscriptions import Snapshot
from coterie.node.internal_api import runtime_of
from tests.node.trio_nodes import config
from tests.waiting import eventually

READS = {
    "get": lambda node: node.map("m").get("k", 0),
    "in": lambda node: "k" in node.map("m"),
    "len": lambda node: len(node.set("s")),
    "value": lambda node: node.counter("c").value,
    "nested": lambda node: node.ormap("o").counter("c").value,
    "typed": lambda node: node.map("m", type=int).get("k"),
    "names": lambda node: node.names(),
    "pop": lambda node: node.map("m").pop("k", None),
    "discard": lambda node: node.set("s").discard("x"),
    "reset": lambda node: node.counter("c").reset(),
    "disable": lambda node: node.flag("f").disable(),
    "drop": lambda node: node.drop("m"),
    "expire": lambda node: node.expire("m", 5),
    "sale without rights": lambda node: node.bounded("b").decrement(),
}


@pytest.fixture
def silent():
    with socket.socket(type=socket.SOCK_DGRAM) as listener:
        listener.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.fixture
async def cut_off(silent):
    async with Node(config("new", join=[silent], ready_timeout=0.01)) as node:
        yield node


@pytest.mark.parametrize("read", READS)
async def test_read_or_removal_raises_also_in_a_batch(cut_off, read):
    with pytest.raises(NodeError, match=r"still starting \(.+\); try: .*bootstrap"):
        READS[read](cut_off)
    with pytest.raises(NodeError, match="still starting"), cut_off.batch():
        READS[read](cut_off)


async def test_erasure_raises_and_repr_does_not(cut_off):
    with pytest.raises(NodeError, match="still starting"):
        await cut_off.erase("m")
    for value in cut_off.map("m"), cut_off.map("m", type=int), cut_off.register("r", type=int):
        assert "without the cluster's data" in repr(value)


async def test_writes_succeed_and_a_watch_waits_for_the_data(cut_off):
    cut_off.map("points")["ann"] = 1
    cut_off.map("typed", type=int)["k"] = 1
    cut_off.set("s").add("x")
    cut_off.ormap("o").counter("c").increment()
    cut_off.bounded("b").increment(2)
    await cut_off.spend("b")
    points = cut_off.map("points")
    watch = cut_off.watch(prefix="points")
    with trio.move_on_after(0.1) as scope:
        await anext(watch)
    assert scope.cancelled_caught
    async with Node(config("old")) as old:
        old.map("points")["flo"] = 700
        await cut_off.join([str(old.address)])
        with trio.fail_after(30):
            first = await anext(watch)
        assert isinstance(first, Snapshot)
        assert first.values["points"] == points.value == {"ann": 1, "flo": 700}
        assert cut_off.bounded("b").value == 1


async def test_sync_without_arguments_waits_for_the_disk(tmp_path):
    async with Node(config("a", data_dir=tmp_path)) as node:
        disk, resumed = runtime_of(node).disk, trio.Event()
        write = disk.write

        async def write_later(records):
            await resumed.wait()
            await write(records)

        disk.write = write_later
        node.map("m")["k"] = "a saved value"
        try:
            with pytest.raises(SyncTimeout):
                await node.sync(timeout=0.1)
        finally:
            resumed.set()
        await node.sync()
        assert b"a saved value" in (tmp_path / "state.db-wal").read_bytes()


async def test_sync_without_a_disk_waits_for_a_second_member_if_one_runs():
    async with Node(config("a")) as a:
        a.counter("c").increment()
        await a.sync()
        async with Node(config("b", join=[str(a.address)])) as b:
            await eventually(lambda: len(a.members(state="alive")) == 2)
            for total in range(2, 20):
                a.counter("c").increment()
                await a.sync()
                assert b.counter("c").value == total


async def test_rejected_node_without_data_does_not_start_unless_it_may_found_a_cluster():
    async with Node(config("old")) as old:
        settings = {"join": [str(old.address)], "secret": "another", "ready_timeout": 1}
        with pytest.raises(StartError, match="its cluster rejects it"):
            async with Node(config("new", **settings)):
                pass
        async with Node(config("founder", bootstrap=True, **settings)) as founder:
            assert founder.phase == "running"


async def test_observer_takes_no_data_from_a_member_without_data(cut_off):
    settings = config("shell", observer=True, join=[str(cut_off.address)], ready_timeout=0.5)
    async with Node(settings) as shell, Node(config("old")) as old:
        await eventually(lambda: len(shell.members(state="alive")) == 2)
        with pytest.raises(NodeError, match="new is still waiting for its join addresses"):
            shell.map("points").get("flo", 0)
        old.map("points")["flo"] = 700
        await cut_off.join([str(old.address)])
        await shell.wait_ready(timeout=30)
        assert shell.map("points")["flo"] == 700
