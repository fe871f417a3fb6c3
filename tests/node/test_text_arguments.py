"""Text in place of a flag or of a list of keys is refused or reported."""

import asyncio

import pytest

from coterie import AsyncioNode, BlockingNode
from coterie.node import Node
from coterie.node.configuration.flags import check_flags
from tests.node.trio_nodes import config

RESTORE_FLAGS = [
    "undelete",
    "overwrite",
    "rollback",
    "allow_removals",
    "take_rights",
    "dry_run",
    "report",
]


@pytest.fixture(scope="module")
def node():
    with BlockingNode(config("a", secret=None)) as node:
        yield node


@pytest.mark.parametrize("prefix", ["test-", b"test-", "false", "1", "on", " "])
def test_erase_refuses_a_text_prefix(node, prefix):
    node.map("customers")["ann"] = 1
    with pytest.raises(TypeError, match="prefix must be a bool"):
        node.erase("customers", prefix=prefix)
    assert node.map("customers")["ann"] == 1


@pytest.mark.parametrize(("prefix", "is_set"), [("", False), (0, False), (1, True), ("True", True)])
def test_erase_accepts_an_unambiguous_prefix(node, prefix, is_set):
    node.map("orders-archive")["ann"] = 1
    node.erase("orders", prefix=prefix)
    assert ("ann" not in node.map("orders-archive")) == is_set


@pytest.mark.parametrize("flag", RESTORE_FLAGS)
def test_restore_refuses_a_text_flag(node, flag, tmp_path):
    with pytest.raises(TypeError, match=f"{flag} must be a bool"):
        node.restore(tmp_path / "absent", **{flag: "false"})


def test_removals_of_members_and_secrets_refuse_a_text_flag(node):
    with pytest.raises(TypeError, match="force must be a bool"):
        node.keys.remove("first", "second")
    with pytest.raises(TypeError, match="force must be a bool"):
        node.expel("b", secret="another secret", force="no")
    with pytest.raises(TypeError, match="disk_gone must be a bool"):
        node.force_leave("b", disk_gone="no")


@pytest.mark.parametrize("value", ["true", "1", "Yes", " on ", "", b"", None, 2])
def test_flag_accepts_the_spellings_of_the_settings(value):
    check_flags(force=value)


def test_asyncio_node_refuses_a_text_prefix_of_a_sharded_map():
    async def main():
        async with AsyncioNode(config("a", secret=None)) as node:
            await node.sharded("customers").put("ann", 1)
            with pytest.raises(TypeError, match="prefix must be a bool"):
                await node.erase("customers", prefix="test-")
            assert await node.sharded("customers").get("ann") == 1

    asyncio.run(main())


def assert_mine_refuses(node):
    with pytest.raises(TypeError, match="a single key"):
        node.mine("job")


def test_mine_of_a_blocking_node_refuses_a_string(node):
    assert_mine_refuses(node)


async def test_mine_of_a_trio_node_refuses_a_string():
    async with Node(config("a", secret=None)) as node:
        assert_mine_refuses(node)
