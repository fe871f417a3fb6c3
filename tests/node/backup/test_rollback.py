"""A rollback removes what the backup lacks, and any other restore reports it."""

import pytest

from coterie import BlockingNode, Config
from coterie.node import BackupError

NAMES = ["flag", "map", "set", "counter", "ormap", "carts", "retyped"]


@pytest.fixture
def node():
    with BlockingNode(Config(name="only", bind="127.0.0.1:0")) as node:
        yield node


def read(node):
    return {
        "flag": node.flag("flag").value,
        "map": node.map("map").value,
        "set": node.set("set").value,
        "counter": node.counter("counter").value,
        "ormap": node.ormap("ormap").value,
        "carts": dict(node.sharded("carts").items()),
        "retyped": node.register("retyped").value,
    }


def test_rollback_returns_every_type_to_the_backup(node, tmp_path):
    node.map("map").update(kept=1, changed=1, deleted=1)
    node.ormap("ormap").counter("ann").increment()
    node.sharded("carts").put("ann", 1)
    node.register("retyped").set(1)
    saved = read(node)
    node.backup(path := tmp_path / "backup")

    node.flag("flag").enable()
    node.map("map").update(changed=2, added=2)
    del node.map("map")["deleted"]
    node.set("set").add(7)
    node.counter("counter").increment()
    node.ormap("ormap").set("bob").add("tea")
    node.sharded("carts").put("bob", 2)
    node.drop("retyped")
    node.set("retyped").add(1)
    node.flag("unselected").enable()

    merged = node.restore(path, report=True)
    assert (merged.extra, len(merged.extra_entries), merged.removed) == (8, 5, 0)
    planned = node.restore(path, only=NAMES, rollback=True, dry_run=True)
    assert sorted(planned.extra_entries) == [
        "carts['bob']", "counter", "flag", "map['added']",
        "ormap['bob']['tea']", "retyped[1]", "set[7]",
    ]  # fmt: skip
    assert planned.problems == []
    assert node.flag("flag").value

    assert node.restore(path, only=NAMES, rollback=True, report=True) == planned
    assert read(node) == saved
    assert node.flag("unselected").value


def test_rollback_needs_names(node, tmp_path):
    node.backup(tmp_path / "backup")
    with pytest.raises(ValueError, match="only"):
        node.restore(tmp_path / "backup", rollback=True)


def test_rollback_refuses_a_sharded_map_that_the_backup_has_skipped(node, tmp_path):
    node.sharded("carts").put("ann", 1)
    node.backup(tmp_path / "backup", sharded=False)
    node.flag("flag").enable()
    with pytest.raises(BackupError, match="no sharded maps"):
        node.restore(tmp_path / "backup", only=["flag", "carts"], rollback=True)
    assert node.sharded("carts").get("ann") == 1
    assert node.flag("flag").value


def test_rollback_to_a_backup_that_lacks_the_names_can_be_repeated(node, tmp_path):
    node.map("map")["kept"] = 1
    node.backup(path := tmp_path / "backup")
    node.sharded("carts").put("ann", 1)
    node.counter("counter").increment()
    node.expire("counter", 3600)
    for _ in range(2):
        node.restore(path, only=["map", "carts", "counter"], rollback=True)
        assert node.sharded("carts").get("ann") is None
        assert (node.counter("counter").value, node.ttl("counter")) == (0, None)
