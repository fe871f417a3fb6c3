"""Copies of a data directory, made while a node runs or put back later: they are refused, or right
in the end.
"""

from __future__ import annotations

import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from random import Random

import pytest
import trio

from coterie.node import Config, Node, StartError
from coterie.node.storage.checksum import BOOT, RECORD, TornError, add_up
from coterie.node.storage.disk import FILE, LOG, Disk, read_records
from tests.node.test_disk import recovered, running
from tests.node.test_node import config, until

SIZE = 2000


async def saved(path, *transactions):
    async with running(path) as disk:
        for records in transactions:
            disk.save(records)
            await disk.flush()
        return disk._latest_sum()


@pytest.mark.parametrize("most", [3, 1024])
async def test_the_sum_is_that_of_all_records(tmp_path, monkeypatch, most):
    monkeypatch.setattr("coterie.node.storage.disk.MOST_ROWS", most)
    random = Random(7)

    def transaction():
        """Records that come, change and go, of all lengths, with any bytes."""
        for _ in range(random.randrange(1, 60)):
            key = random.choice([b"%d", b"a %d b", b"\0%d\xff"]) % random.randrange(80)
            key = key[random.randrange(40) == 0 and len(key) :]
            size = random.choice([0, 1, 30, 4095, 4096, 4097, 9000])
            yield key, None if random.random() < 0.3 else random.randbytes(size)

    found = await saved(tmp_path, *(list(transaction()) for _ in range(60)))
    records = recovered(tmp_path)
    assert len(records) > 40
    assert found.total % 2**64 == add_up(records)
    assert read_records(tmp_path) == records


async def old_pages_among_new(path, pages):
    """A file of which some pages are older, as a slow copy has them."""
    keys = [b"%06d" % number for number in range(SIZE)]
    await saved(path, [(key, b"old" * 100) for key in keys])
    old = (path / FILE).read_bytes()
    await saved(path, [(key, b"new" * 100) for key in keys])
    new = bytearray((path / FILE).read_bytes())
    assert len(old) == len(new)
    new[pages] = old[pages]
    (path / FILE).write_bytes(new)


@pytest.mark.parametrize("pages", [slice(40960, 45056), slice(4096 * 50, None), slice(0, 40960)])
async def test_a_copy_of_several_moments_is_refused(tmp_path, pages):
    await old_pages_among_new(tmp_path, pages)
    with closing(sqlite3.connect(tmp_path / FILE)) as database:  # SQLite notices nothing
        query = "SELECT value, count(*) FROM records WHERE length(value) = 300 GROUP BY value"
        assert {value for value, number in database.execute(query)} == {b"old" * 100, b"new" * 100}
    with pytest.raises(StartError, match=r"copied while a node wrote.*`coterie backup`"):
        Disk(tmp_path)
    with pytest.raises(TornError):
        read_records(tmp_path)


async def test_a_copy_whose_free_pages_are_in_use_is_refused(tmp_path):
    """Later writes would go over other records."""
    records = [(b"%06d" % number, b"x" * 300) for number in range(SIZE)]
    await saved(tmp_path / "a", records, [(key, None) for key, _ in records[::2]])
    Disk(tmp_path / "a").close()
    data = bytearray((tmp_path / "a" / FILE).read_bytes())
    data[32:40] = (5).to_bytes(4, "big") + (1).to_bytes(4, "big")
    (tmp_path / "b").mkdir()
    (tmp_path / "b" / FILE).write_bytes(data)
    with pytest.raises(StartError, match="copied while a node wrote"):
        Disk(tmp_path / "b")


async def test_what_an_older_release_has_written_since_is_accepted(tmp_path):
    await saved(tmp_path, [(b"a", b"1"), (BOOT, b"\0\1")])
    with closing(sqlite3.connect(tmp_path / FILE)) as database, database:
        database.execute("INSERT OR REPLACE INTO records VALUES (?, ?)", (b"a", b"2"))
        database.execute("INSERT OR REPLACE INTO records VALUES (?, ?)", (BOOT, b"\0\2"))
    assert recovered(tmp_path) == {b"a": b"2", BOOT: b"\0\2"}
    await saved(tmp_path, [(b"b", b"1")])
    assert recovered(tmp_path) == {b"a": b"2", b"b": b"1", BOOT: b"\0\2"}


async def test_a_directory_without_a_sum_gets_one(tmp_path):
    await saved(tmp_path, [(b"a", b"1")])
    with closing(sqlite3.connect(tmp_path / FILE)) as database, database:
        database.execute("DELETE FROM records WHERE key = ?", (RECORD,))
    await saved(tmp_path, [(b"b", b"1")])
    with closing(sqlite3.connect(tmp_path / FILE)) as database, database:
        database.execute("DELETE FROM records WHERE key = ?", (b"a",))
    with pytest.raises(StartError):
        Disk(tmp_path)


async def test_sqlite_backs_up_an_open_database(tmp_path):
    (tmp_path / "copy").mkdir()
    async with running(tmp_path / "data") as disk:
        disk.save([(b"a", b"1")])
        await disk.flush()
        with (
            closing(sqlite3.connect(tmp_path / "data" / FILE, timeout=0)) as source,
            closing(sqlite3.connect(tmp_path / "copy" / FILE)) as copy,
        ):
            source.backup(copy)
        disk.save([(b"b", b"2")])
        await disk.flush()
    assert recovered(tmp_path / "copy") == {b"a": b"1"}
    assert recovered(tmp_path / "data") == {b"a": b"1", b"b": b"2"}


WITHOUT_LOCK_FILE = """
import sqlite3, sys
database = sqlite3.connect(sys.argv[1], timeout=0, isolation_level=None)
database.execute("PRAGMA locking_mode=EXCLUSIVE")
database.execute("PRAGMA journal_mode=WAL")
database.execute("CREATE TABLE IF NOT EXISTS records (key BLOB PRIMARY KEY, value BLOB)")
print(len(database.execute("SELECT key FROM records").fetchall()), flush=True)
sys.stdin.read()
"""


def test_releases_without_the_lock_file_are_kept_out_and_keep_out(tmp_path):
    command = [sys.executable, "-c", WITHOUT_LOCK_FILE, str(tmp_path / FILE)]
    disk = Disk(tmp_path)
    other = subprocess.run(command, input="", capture_output=True, text=True, check=False)
    assert "database is locked" in other.stderr
    disk.close()
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"0\n"
        with pytest.raises(StartError, match="another process uses it"):
            Disk(tmp_path)
        process.stdin.close()


async def copy_slowly(node, source, target):
    """Copy the files block by block; the node saves many changes after each."""
    target.mkdir()
    entries = node.map("m")
    for name in (FILE, LOG):
        with (source / name).open("rb") as file, (target / name).open("wb") as copy:
            while block := file.read(2**18):
                copy.write(block)
                for number in range(0, SIZE, 10):
                    entries[str(number)] = f"{entries[str(number)][:5]}{number}" * 30
                    if not number % 100:
                        await node.sync(acks=1, timeout=20)


@pytest.mark.parametrize("copies", [1, pytest.param(3, marks=pytest.mark.long)])
async def test_slow_copies_of_a_running_node_are_refused_or_right_in_the_end(tmp_path, copies):
    found = []
    async with Node(config("b")) as b:
        async with Node(config("a", data_dir=tmp_path / "a", join=[str(b.address)])) as a:
            a.map("m").update({str(number): "first" * 60 for number in range(SIZE)})
            await a.sync(acks=2, timeout=20)
            await a.backup(tmp_path / "backup")
            for number in range(copies):
                await copy_slowly(a, tmp_path / "a", tmp_path / f"copy{number}")
            a.map("m").update({str(number): "last" for number in range(SIZE)})
            await a.sync(acks=2, timeout=20)
        for number in range(copies):
            settings = config("a", data_dir=tmp_path / f"copy{number}", join=[str(b.address)])
            try:
                async with Node(settings) as a:
                    await until(lambda a=a: a.digest() == b.digest(), 60)
                    found.append("right")
            except StartError as error:
                assert "`coterie backup`" in str(error)  # noqa: PT017  # the others may be right
                found.append("refused")
        assert {*b.map("m").value.values()} == {"last"}
    assert "refused" in found or copies == 1


async def test_an_old_directory_that_is_put_back_takes_nothing_back(tmp_path):
    async with Node(config("b")) as b:
        settings = config("a", data_dir=tmp_path / "a", join=[str(b.address)])
        async with Node(settings) as a:
            a.map("m").update({str(number): "old" for number in range(700)})
            a.set("s").add("gone")
            a.counter("visits").increment(5)
        shutil.copytree(tmp_path / "a", tmp_path / "old")
        async with Node(settings) as a:
            await until(lambda: a.digest() == b.digest())
            a.set("s").clear()
            a.counter("visits").increment()
            a.map("m").update({str(number): "new" for number in range(0, 700, 2)})
            await a.sync(acks=2, timeout=20)
            await until(lambda: not b._started().store.log)  # all have it: no log tells of it
            before = b.map("m").value
        shutil.rmtree(tmp_path / "a")
        (tmp_path / "old").rename(tmp_path / "a")
        assert b"gone" in (tmp_path / "a" / FILE).read_bytes()
        async with Node(settings) as a:
            with trio.fail_after(60):
                while a.digest() != b.digest():
                    assert not a.converged()
                    await trio.lowlevel.checkpoint()
            assert (a.map("m").value, a.set("s").value) == (before, set())
            assert a.counter("visits").value == 6


@pytest.mark.parametrize(
    ("copied", "said"), [([FILE], "state.db-wal is missing"), ([FILE, LOG], "")]
)
async def test_a_copy_without_the_log_of_a_running_node_is_told(tmp_path, caplog, copied, said):
    (tmp_path / "copy").mkdir()
    async with running(tmp_path / "live") as disk:
        disk.save([(b"a", b"1")])
        await disk.flush()
        for name in copied:
            shutil.copy(tmp_path / "live" / name, tmp_path / "copy")
    assert recovered(tmp_path / "copy") == ({} if said else {b"a": b"1"})
    assert said in caplog.text
    assert bool(said) == bool(caplog.text)
    assert recovered(tmp_path / "live") == {b"a": b"1"}
    assert bool(said) == bool(caplog.text), "a database that was closed needs no log"


async def test_a_directory_that_was_looked_into_after_a_crash_is_whole(tmp_path, caplog):
    (tmp_path / "crashed").mkdir()
    async with running(tmp_path / "live") as disk:
        disk.save([(b"a", b"1")])
        await disk.flush()
        for name in (FILE, LOG):
            shutil.copy(tmp_path / "live" / name, tmp_path / "crashed")
    assert read_records(tmp_path / "crashed") == {b"a": b"1"}
    assert not (tmp_path / "crashed" / LOG).exists()
    assert recovered(tmp_path / "crashed") == {b"a": b"1"}
    assert not caplog.text


async def test_a_start_that_fails_after_a_crash_takes_nothing_for_lost(
    tmp_path, caplog, monkeypatch
):
    """As on a disk that is full: SQLite moves the log into the database all the same."""

    def full(_):
        raise sqlite3.OperationalError("database or disk is full")

    async with running(tmp_path / "a") as disk:
        disk.save([(b"key", b"value")])
        await disk.flush()
        shutil.copytree(tmp_path / "a", tmp_path / "b")
    with monkeypatch.context() as patch:
        patch.setattr(Disk, "_begin_use", full)
        with pytest.raises(StartError, match="disk is full"):
            Disk(tmp_path / "b")
    assert recovered(tmp_path / "b")[b"key"] == b"value"
    assert "latest changes are lost" not in caplog.text


async def test_a_log_without_its_database_is_kept(tmp_path):
    (tmp_path / "copy").mkdir()
    async with running(tmp_path / "live") as disk:
        disk.save([(b"a", b"1")])
        await disk.flush()
        shutil.copy(tmp_path / "live" / LOG, tmp_path / "copy")
    with pytest.raises(StartError, match=r"state\.db-wal is there, and state\.db is not"):
        Disk(tmp_path / "copy")
    assert (tmp_path / "copy" / LOG).stat().st_size


async def test_a_directory_is_one_member_on_any_host_and_its_copy_another(
    tmp_path, monkeypatch, caplog
):
    def unnamed(host, directory, *join):
        monkeypatch.setattr("socket.gethostname", lambda: host)
        return Node(
            Config(bind="127.0.0.1:0", join=join, data_dir=tmp_path / directory, profile="local")
        )

    async with unnamed("3f2a", "volume") as first:
        first.bounded("seats").increment(10)
    shutil.copytree(tmp_path / "volume", tmp_path / "copy")
    async with unnamed("b81e", "volume") as again:
        assert (again.name, again.id) == ("3f2a", first.id)
        await until(lambda: again.bounded("seats").rights == 10)
        async with unnamed("clone", "copy", str(again.address)) as copy:
            await until(lambda: copy.readiness.ready and copy.name == "clone")
            assert copy.id != again.id == first.id
            await until(lambda: "so this is a copy" in caplog.text)
            rights = again.bounded("seats").rights, copy.bounded("seats").rights
            assert rights == (10, 0)
