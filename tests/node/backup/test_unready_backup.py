"""A member that is not ready makes no backup, unless the caller allows it."""

import asyncio

import pytest

from coterie import AsyncioNode, Node
from coterie.node import CallTimeout
from coterie.node.backup import backup, file_format
from tests.node.sharded_cluster import cluster, fill, member, on_peer
from tests.node.trio_nodes import config
from tests.waiting import until

REASON = r"not ready.*1 of the 2 members.*allow_unready=True"
ENTRIES = {f"k{number}": number for number in range(40)}


@pytest.fixture
def path(tmp_path, monkeypatch):
    """Yield the path of an earlier backup, and check that no temporary file is left next to it."""
    monkeypatch.setattr(backup, "READY_TIMEOUT_SECONDS", 0.05)
    path = tmp_path / "backups" / "nightly"
    path.parent.mkdir()
    path.write_bytes(b"good")
    yield path
    assert [*path.parent.iterdir()] == [path]


@pytest.mark.parametrize("options", [{}, {"sharded": False}, {"timeout": 0.1}])
def test_blocking_node_fails_with_the_reason_and_keeps_the_file(path, options):
    with member("a", min_members=2) as node, pytest.raises(CallTimeout, match=REASON):
        node.backup(path, **options)
    assert path.read_bytes() == b"good"


async def check_async_node(node, path):
    async with node:
        with pytest.raises(CallTimeout, match=REASON):
            await node.backup(path)
        assert path.read_bytes() == b"good"
        await node.backup(path, allow_unready=True)
    assert path.read_bytes().startswith(file_format.HEADER)


async def test_trio_node_needs_allow_unready(path):
    await check_async_node(Node(config("a", min_members=2)), path)


def test_asyncio_node_needs_allow_unready(path):
    asyncio.run(check_async_node(AsyncioNode(config("a", min_members=2)), path))


def test_backup_waits_for_readiness_until_its_timeout(path):
    with member("a") as first, member("b", min_members=2) as second:
        first.map("m")["k"] = 1
        second.join([str(first.address)])
        second.backup(path, timeout=60)
    with member("c") as node:
        node.restore(path)
        assert node.map("m")["k"] == 1


def test_member_that_lacks_only_shards_is_not_ready_for_a_backup(path):
    def wait_for_shards(peer):
        peer.components.rebalancer.readiness.is_ready = False
        peer.components.rebalancer.readiness.update = lambda *_: None

    with cluster("ab", copies=1) as nodes:
        fill(nodes, "m", ENTRIES)
        on_peer(nodes[0], wait_for_shards)
        for sharded in (True, False):
            with pytest.raises(CallTimeout, match="shards lack copies"):
                nodes[0].backup(path, sharded=sharded)
        nodes[0].backup(path, allow_unready=True)
    with member("c") as node:
        node.restore(path)
        assert dict(node.sharded("m").items()) == ENTRIES


def test_allow_unready_saves_the_local_shards(path, tmp_path):
    with member("a", tmp_path) as node:
        node.map("plain")["k"] = 1
        fill([node], "m", ENTRIES)
    with member("a", tmp_path, min_members=2) as node:
        until(lambda: "min_members" in node.readiness.reason)
        node.backup(path, allow_unready=True)
    with member("c") as node:
        node.restore(path)
        assert node.map("plain")["k"] == 1
        assert dict(node.sharded("m").items()) == ENTRIES
