"""Tests for the backup file format, and for online backup and restore in a cluster."""

import asyncio
import os
from io import BytesIO

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie import AsyncioNode, BlockingNode, Node
from coterie.gossip.restore.options import RestoreOptions
from coterie.node import BackupError
from coterie.node.backup.file_format import read_chunks, verify
from coterie.node.backup.operations import restore_file
from tests.crdt.corruption import mutated
from tests.node.backup.files import encode_backup
from tests.node.trio_nodes import config
from tests.private_files import assert_private
from tests.waiting import eventually

CHUNKS = [b"one", b"", b"x" * 300_000]
VALID_FILE = b"".join(encode_backup(CHUNKS[:1] + CHUNKS[2:]))


def test_chunks_round_trip():
    file = BytesIO(VALID_FILE)
    verify(file)
    assert list(read_chunks(file)) == [b"one", b"x" * 300_000]


@pytest.mark.parametrize(
    "size", [1, 10, 17, 19, 25, 26, 1000, len(VALID_FILE) - 33, len(VALID_FILE) - 1]
)
def test_truncated_file_is_rejected(size):
    with pytest.raises(
        BackupError, match=r"the backup is damaged \(the file is truncated\); try: "
    ):
        verify(BytesIO(VALID_FILE[:size]))


@pytest.mark.slow
@settings(max_examples=300, deadline=None, derandomize=True, database=None)
@given(st.data())
def test_any_corruption_is_detected(data):
    small = b"".join(encode_backup([b"one", b"two"]))
    damaged = data.draw(mutated(small))
    if damaged != small:
        with pytest.raises(BackupError):
            verify(BytesIO(damaged))


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "no backup header"),
        (b"SQLite format 3\0" + bytes(100), "no backup header"),
        (
            b"coterie backup 3\n",
            r"format 3, and this release reads formats 1 and 2\); try: upgrade",
        ),
        (VALID_FILE + b"x", "checksum mismatch"),
    ],
)
async def test_restore_of_invalid_file_fails_without_changes(tmp_path, content, message):
    (tmp_path / "file").write_bytes(content)
    async with Node(config("n")) as node:
        node.counter("visits").increment()
        before = node.digest()
        with pytest.raises(BackupError, match=message):
            await node.restore(tmp_path / "file")
        assert node.digest() == before


async def test_restore_rejects_undecodable_chunks(tmp_path):
    (tmp_path / "file").write_bytes(VALID_FILE)
    async with Node(config("n")) as node:
        with pytest.raises(BackupError, match="damaged"):
            await node.restore(tmp_path / "file")
        assert node.names() == {}


async def test_backup_is_consistent_under_concurrent_writes(tmp_path):
    """Move units between entries, so that every consistent snapshot has the same sum."""
    path, size = tmp_path / "backup", 3000
    async with Node(config("n")) as node:
        entries = node.map("m")
        entries.update({str(at): 1000 for at in range(size)})
        moved = 0

        async def move():
            nonlocal moved
            while True:
                a, b = str(moved * 7919 % size), str(moved * 104729 % size)
                if a != b:
                    entries.update({a: entries[a] - 1, b: entries[b] + 1})
                moved += 1
                await trio.lowlevel.checkpoint()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(move)
            await eventually(lambda: moved)
            before = moved
            await node.backup(path)
            assert moved > before, "writes must continue during the backup"
            nursery.cancel_scope.cancel()
    assert os.listdir(tmp_path) == ["backup"]
    assert_private(path)
    async with Node(config("new")) as node:
        await node.restore(path)
        values = node.map("m").value
    assert len(values) == size
    assert sum(values.values()) == 1000 * size
    assert {*values.values()} != {1000}


async def test_failed_backup_keeps_the_previous_file(tmp_path):
    path = tmp_path / "backup"
    path.write_text("earlier")
    async with Node(config("n")) as node:
        with trio.move_on_after(0) as scope:
            await node.backup(path)
        assert scope.cancelled_caught
        with pytest.raises(FileNotFoundError):
            await node.backup(tmp_path / "missing" / "backup")
    assert path.read_text() == "earlier"
    assert os.listdir(tmp_path) == ["backup"]


async def test_restore_keeps_changes_made_after_the_backup(tmp_path):
    path = tmp_path / "backup"
    async with (
        Node(config("a", data_dir=tmp_path / "a")) as a,
        Node(config("b", join=[str(a.address)])) as b,
    ):
        a.map("m").update({str(at): at for at in range(700)})
        a.set("s").add("gone")
        a.counter("visits").increment(3)
        await a.sync(acks=2, timeout=20)
        await a.backup(path)
        b.set("s").remove("gone")
        b.map("m")["1"] = "new"
        b.counter("visits").increment()
        await b.sync(acks=2, timeout=20)
        before = b.digest()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.restore, path)
            nursery.start_soon(b.restore, path)
        await eventually(lambda: a.digest() == b.digest())
        assert a.digest() == before
        assert await b.restore(path, undelete=True) == 1
        await eventually(lambda: "gone" in a.set("s"))
        assert a.map("m")["1"] == "new"
        assert a.counter("visits").value == 4


async def test_restore_on_one_member_replicates_to_a_new_cluster(tmp_path):
    path = tmp_path / "backup"
    async with Node(config("old")) as old:
        old.map("m").update({str(at): at for at in range(700)})
        old.counter("visits").increment(3)
        await old.backup(path)
        values = old.map("m").value
    async with (
        Node(config("a", data_dir=tmp_path / "a")) as a,
        Node(config("b", join=[str(a.address)])) as b,
    ):
        b.counter("visits").increment()
        await a.restore(path)
        assert a.map("m").value == values
        await eventually(lambda: a.digest() == b.digest())
        assert b.map("m").value == values
        assert b.counter("visits").value == 4
        await eventually(a.converged)
    async with Node(config("a", data_dir=tmp_path / "a")) as a:
        assert a.map("m").value == values


@pytest.mark.parametrize("take_rights", [True, False])
async def test_bounded_counter_rights_are_recoverable_in_a_new_cluster(tmp_path, take_rights):
    path = tmp_path / "backup"
    async with Node(config("old")) as old:
        old.bounded("stock").increment(10)
        old.bounded("stock").decrement(3)
        await old.backup(path)
    async with Node(config("a")) as a, Node(config("b", join=[str(a.address)])) as b:
        b.bounded("stock").increment(2)
        await b.sync(acks=2, timeout=20)
        await a.restore(path)
        assert a.bounded("stock").rights == 0
        if take_rights:
            await a.restore(path, take_rights=True)
        else:
            # No member is named "old", and no member has taken over its rights.
            a.force_leave("old", take_rights=True)
        await eventually(lambda: a.bounded("stock").rights == 7)
        assert b.bounded("stock").rights == 2
        a.bounded("stock").decrement(7)


def test_threaded_nodes_support_backup_and_restore(tmp_path):
    path = tmp_path / "backup"
    with BlockingNode(config("blocking")) as node:
        node.set("s").add("x")
        node.backup(path)
        node.set("s").remove("x")
        assert node.restore(path, timeout=20) == 0
        assert node.restore(path, undelete=True, take_rights=True) == 1
        assert "x" in node.set("s")

    async def main():
        async with AsyncioNode(config("asyncio")) as node:
            await node.restore(path)
            assert "x" in node.set("s")
            await node.backup(path)

    asyncio.run(main())


def without_mac(path):
    """Return the backup at `path` as a release without MACs would have written it."""
    chunks = list(read_chunks(BytesIO(path.read_bytes())))
    return BytesIO(b"".join(encode_backup(chunks[:-1])))


async def restore_untrusted(node, file, *, take_rights=False):
    options = RestoreOptions(undelete=True, take_rights=take_rights)
    restored = await restore_file(node._runtime, file, options, is_trusted=False)
    return restored.written, restored.left_out


def test_mac_requires_the_key_and_covers_all_preceding_chunks():
    chunks = [b"one", b"two"]
    content = b"".join(encode_backup(chunks, b"key"))
    assert verify(BytesIO(content), [b"key"])
    assert not verify(BytesIO(content), [b"other"])
    assert not verify(BytesIO(content))
    assert not verify(BytesIO(b"".join(encode_backup(chunks))), [b"key"])
    *_, mac = read_chunks(BytesIO(content))
    for forged in (
        [b"one", mac],
        [b"two", b"one", mac],
        [*chunks, mac, b"x"],
        [*chunks, b"x" + mac],
    ):
        assert not verify(BytesIO(b"".join(encode_backup(forged))), [b"key"])


async def test_untrusted_restore_includes_pickles_only_with_the_same_secret(tmp_path):
    async with Node(config("old")) as old:
        old.map("cachelib").put("session", b"pickled", ttl=3600)
        await old.backup(tmp_path / "backup")
    for settings_, left_out in ({}, 0), ({"secret": "other"}, 1), ({"secret": None}, 1):
        async with Node(config("new", **settings_)) as new:
            with (tmp_path / "backup").open("rb") as file:
                assert await restore_untrusted(new, file) == (0, left_out)
            assert ("session" in new.map("cachelib")) == (not left_out)
            await new.restore(tmp_path / "backup")
            assert new.map("cachelib")["session"] == b"pickled"


async def test_backup_has_no_mac_without_a_secret(tmp_path):
    """Without a secret, an attacker could forge the MAC, even if the cluster has a name."""
    async with Node(config("n", secret=None, cluster="named")) as node:
        node.map("cachelib")["session"] = b"pickled"
        await node.backup(tmp_path / "backup")
        with (tmp_path / "backup").open("rb") as file:
            assert await restore_untrusted(node, file) == (0, 1)


async def test_skipping_pickled_values_does_not_delete_live_values(tmp_path):
    """Skipping must not act as a deletion, either locally or on members that sync later."""
    async with Node(config("a")) as a:
        sessions = a.map("django cache")
        sessions.update({"same": b"1", "changed": b"1", "deleted": b"1"})
        a.map("m")["x"] = 1
        await a.backup(tmp_path / "backup")
        sessions["changed"] = b"2"
        del sessions["deleted"], a.map("m")["x"]
        live = {"same": b"1", "changed": b"2"}
        assert await restore_untrusted(a, without_mac(tmp_path / "backup")) == (1, 3)
        assert (sessions.value, a.map("m").value) == (live, {"x": 1})
        async with Node(config("b")) as b:
            assert await restore_untrusted(b, without_mac(tmp_path / "backup")) == (0, 3)
            assert (b.map("django cache").value, b.map("m").value) == ({}, {"x": 1})
            await b.join([str(a.address)])
            await eventually(lambda: len(b.members()) == 2 and a.digest() == b.digest())
            assert a.map("django cache").value == b.map("django cache").value == live
            assert (
                not a._runtime.active_peer().store.range_merger.repaired
                + b._runtime.active_peer().store.range_merger.repaired
            ), "range sync must not have repaired anything"


async def test_older_value_survives_when_its_replacement_is_skipped(tmp_path):
    async with Node(config("a")) as a, Node(config("b")) as b:
        a.map("cachelib")["session"] = b"1"
        await a.backup(tmp_path / "first")
        a.map("cachelib")["session"] = b"2"
        await a.backup(tmp_path / "second")
        await b.restore(tmp_path / "first")
        assert await restore_untrusted(b, without_mac(tmp_path / "second")) == (0, 1)
        assert b.map("cachelib")["session"] == b"1"


async def test_skipping_many_values_requires_take_rights(tmp_path, monkeypatch):
    """Each skipped value leaves a gap in the causal context, so a member can still deliver it."""
    monkeypatch.setattr("coterie.node.backup.restore.MAX_CONTEXT_GAPS", 2)
    async with Node(config("old")) as old:
        for number in range(3):
            old.map("cachelib")[str(number)] = b"pickled"
            old.map("m")[str(number)] = number
        await old.backup(tmp_path / "backup")
        assert await restore_untrusted(old, without_mac(tmp_path / "backup")) == (0, 3)
    async with Node(config("new")) as new:
        with pytest.raises(BackupError, match=r"3 values.*; try: pass --take-rights if"):
            await restore_untrusted(new, without_mac(tmp_path / "backup"))
        assert new.names() == {}
        done = await restore_untrusted(new, without_mac(tmp_path / "backup"), take_rights=True)
        assert (done, new.names()) == ((0, 3), {"m": "map"})
        spans = new._runtime.active_peer().store.context.spans()
        assert {first for _, first, _ in spans} == {1}, "the context must have no gaps"


@pytest.mark.parametrize(
    "flag", ["undelete", "overwrite", "allow_removals", "take_rights", "dry_run"]
)
def test_restore_options_reject_a_string_for_a_flag(flag):
    with pytest.raises(TypeError, match=f"{flag} must be True or False, got 'false'"):
        RestoreOptions(**{flag: "false"})
