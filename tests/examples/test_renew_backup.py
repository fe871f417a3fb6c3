"""Tests for the example that copies a backup without its cluster's history."""

import importlib.util
import shutil
import subprocess
import sys
import time
from dataclasses import replace
from unittest.mock import patch

import pytest
import trio

from coterie import Node
from coterie.bench.past_starts import add_past_starts
from coterie.crdt import BoundedCounter, GCounter, LWWMap, MVRegister, Store
from coterie.crdt.core.expiry import EXPIRY_UNIT_NS
from coterie.crdt.core.fragment import Fragment
from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.paths import section
from coterie.crdt.core.values import expiry_of, value_of
from coterie.gossip.sharding.names import MapNames
from coterie.node import internal_api
from coterie.node.configuration.durations import NS
from tests.manual import ROOT
from tests.node.trio_nodes import config
from tests.waiting import eventually, until

PROGRAM = ROOT / "examples" / "renew_backup.py"

HOUR = 3600


@pytest.fixture
def program():
    spec = importlib.util.spec_from_file_location("renew_backup", PROGRAM)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def save(path, fill, *, sharded=True):
    """Write the backup of a node that `fill` has written to."""

    async def run():
        async with Node(config("aged")) as node:
            await fill(node)
            await node.backup(path, sharded=sharded)

    trio.run(run)
    return path


def restore(path, read):
    """Restore `path` as the manual says, and return the result of `read` for the new node."""

    async def run():
        async with Node(config("young")) as node:
            await node.restore(path, overwrite=True, take_rights=True)
            return await read(node)

    return trio.run(run)


async def write_all_types(node):
    store = internal_api.peer(node).store
    add_past_starts(store, 50, stock="stock")
    node.map("prices").update({"tea": 3, b"milk": [1, True, None], "deleted": 0})
    del node.map("prices")["deleted"]
    node.map("prices").put("offer", 1, ttl=HOUR)
    node.set("admins").add("ann", ttl=HOUR)
    node.register("motto").set("fresh")
    node.flag("open").enable()
    node.counter("balance").decrement(7)
    node.open_value("visits", GCounter).increment(5)
    node.bounded("sold out").increment(2)
    node.bounded("sold out").decrement(2)
    cart = node.ormap("carts").map("ann")
    cart.counter("milk").increment(2)
    cart.counter("milk").decrement(2)
    cart.map("gift").set("labels").add("fragile")
    node.expire("carts", HOUR)
    node.mvregister("owner").set("ann")
    other = Store("other", store.clock)
    other.open("owner", MVRegister).set("bob")
    store.join(Fragment(dict(other.entries), other.context))
    await node.sharded("users").put("ann", {"age": 30})
    await node.sharded("users").put("bob", 1, ttl=HOUR)
    await node.sharded("users").put("eve", 1)
    await node.sharded("users").delete("eve")


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    return save(tmp_path_factory.mktemp("renewal") / "aged.backup", write_all_types)


@pytest.fixture
def aged(original, tmp_path):
    return shutil.copy(original, tmp_path / "aged.backup")


def test_renewed_backup_has_all_values_and_no_history(aged, tmp_path):
    before = aged.read_bytes()
    command = [sys.executable, PROGRAM, "aged.backup", "renewed.backup"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert "sharded maps: users (2 entries)\nreplica IDs: 52 before, 1 after" in done.stdout
    assert aged.read_bytes() == before
    assert {path.name for path in tmp_path.iterdir()} == {"aged.backup", "renewed.backup"}

    async def check(node):
        store = internal_api.peer(node).store
        assert store.context.replicas == 2
        assert {name: store.open(name, kind).value for name, kind in store.types()} == {
            "admins": {"ann"},
            "balance": -7,
            "carts": {"ann": {"milk": 0, "gift": {"labels": {"fragile"}}}},
            "motto": "fresh",
            "open": True,
            "owner": ["ann", "bob"],
            "prices": {"tea": 3, b"milk": [1, True, None], "offer": 1},
            "sold out": 0,
            "stock": 52,
            "visits": 5,
        }
        ((*_, offer),) = store.entries[section(b"", "prices", LWWMap) + encode_key("offer")]
        assert 0 < expiry_of(offer) * EXPIRY_UNIT_NS / NS - time.time() < HOUR + 1
        assert 0 < node.ttl("carts") < HOUR + 1
        users = {key: value async for key, value in node.sharded("users").items()}
        assert users == {"ann": {"age": 30}, "bob": 1}
        await eventually(lambda: node.open_value("stock", BoundedCounter).rights == 52)

    restore(tmp_path / "renewed.backup", check)


def without_expiry(contents):
    return {key: tuple(map(value_of, content)) for key, content in contents.items()}


def without_gift(contents):
    return {key: content for key, content in contents.items() if b"gift" not in key}


@pytest.mark.parametrize(
    ("field", "damage", "names"),
    [
        ("replicated", without_expiry, "admins, prices"),
        ("replicated", without_gift, "carts"),
        ("sharded", without_expiry, "users"),
        ("sharded", lambda _: {}, "users"),
        ("deadlines", lambda deadlines: {"carts": deadlines["carts"] + 10**9}, "carts"),
    ],
)
def test_copy_with_other_values_is_not_published(program, aged, monkeypatch, field, damage, names):
    write_backup = program.write_backup

    def write_damaged_backup(data, path):
        write_backup(replace(data, **{field: damage(getattr(data, field))}), path)

    monkeypatch.setattr(program, "write_backup", write_damaged_backup)
    with pytest.raises(program.RenewalError, match=f"differs from the original in {names}$"):
        program.renew(aged, aged.with_name("renewed"))
    assert list(aged.parent.iterdir()) == [aged]


def test_existing_file_is_never_replaced(program, aged, tmp_path, monkeypatch):
    before = aged.read_bytes()
    (tmp_path / "symlink").symlink_to(aged)
    (tmp_path / "dangling").symlink_to("missing")
    (tmp_path / "hardlink").hardlink_to(aged)
    for name in (aged.name, f"../{tmp_path.name}/{aged.name}", "symlink", "dangling", "hardlink"):
        with pytest.raises(program.RenewalError, match="already exists"):
            program.renew(aged, tmp_path / name)
    assert aged.read_bytes() == before

    late = tmp_path / "late"
    monkeypatch.setattr(program, "require_equal", lambda *_: late.write_text("mine"))
    with pytest.raises(FileExistsError):
        program.renew(aged, late)
    assert late.read_text() == "mine"


def test_terminated_program_leaves_no_file(aged, tmp_path):
    script = (
        "import signal, renew_backup as program\n"
        "program.require_equal = lambda *_: signal.raise_signal(signal.SIGTERM)\n"
        "program.main()"
    )
    command = [sys.executable, "-B", "-c", script, aged, tmp_path / "renewed"]
    done = subprocess.run(command, cwd=PROGRAM.parent, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (1, "interrupted\n")
    assert list(tmp_path.iterdir()) == [aged]


def test_backup_without_shards_needs_permission(program, tmp_path, capsys):
    aged = save(tmp_path / "aged", write_all_types, sharded=False)
    with pytest.raises(program.RenewalError, match="no entries of the sharded maps users"):
        program.renew(aged, tmp_path / "renewed")
    assert list(tmp_path.iterdir()) == [aged]
    program.renew(aged, tmp_path / "renewed", allow_no_shards=True)
    assert "no entries of the sharded maps users" in capsys.readouterr().err


def test_unnamed_sharded_map_is_copied_with_a_warning(program, tmp_path, capsys):
    async def fill(node):
        await node.sharded("users").put("ann", 1)

    # Release 0.3.0 registered no names.
    with patch.object(MapNames, "add"):
        aged = save(tmp_path / "aged", fill)
    program.renew(aged, tmp_path / "renewed")
    assert "unnamed sharded maps too (1 entries)" in capsys.readouterr().err
    assert restore(tmp_path / "renewed", lambda node: node.sharded("users").get("ann")) == 1


@pytest.mark.parametrize("expires_after_read", [False, True])
def test_data_that_expires_meanwhile_stays_expired(
    program, tmp_path, monkeypatch, expires_after_read
):
    seconds = 1.5 if expires_after_read else 0.2

    async def fill(node):
        node.map("prices").update({"tea": 3})
        node.map("prices").put("offer", 1, ttl=seconds)
        node.counter("visits").increment()
        node.expire("visits", seconds)

    async def read(node):
        return dict(node.names()), node.map("prices").value

    def write_late(data, path):
        until(lambda: time.time() > expired_at)
        write_backup(data, path)

    aged = save(tmp_path / "aged", fill)
    # The entry's expiry time is rounded up, so the entry can outlive its TTL by one unit.
    expired_at = time.time() + seconds + EXPIRY_UNIT_NS / NS
    until(lambda: expires_after_read or time.time() > expired_at)
    write_backup = program.write_backup
    monkeypatch.setattr(program, "write_backup", write_late)
    program.renew(aged, tmp_path / "renewed")
    assert restore(tmp_path / "renewed", read) == ({"prices": "map"}, {"tea": 3})
