"""Data directories that are sealed with a disk key."""

import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from coterie.node import BlockingNode, Config, Node, StartError
from coterie.node.errors import ConfigError, NotYetError
from coterie.node.key_derivation import as_key, new_secret
from coterie.node.storage.checksum import RECORD
from coterie.node.storage.disk import DELETE, FORMER, Disk, read_records
from coterie.node.storage.encryption import BUFFER_BYTES
from tests.node.test_disk import running
from tests.node.test_node import config

OLD, NEW = (new_secret().encode() for _ in range(2))
SECRET, MORE = new_secret(), new_secret()
WORDS = [b"carts", b"ann@example.org", b"three pears", b"jobs", b"night shift", b"web-7"]
WORDS += [as_key(SECRET.encode()), as_key(MORE.encode())]


def contents(path):
    """All bytes of all files."""
    return {file: file.read_bytes() for file in path.rglob("*") if file.is_file()}


def readable(path, words):
    """The words that are in some file."""
    files = contents(path)
    assert files
    return [word for word in words if any(word in data for data in files.values())]


async def use(path, **settings):
    """What users do with a node; the words that are readable while it runs."""
    named = config("web-7", data_dir=path, secret=SECRET, **settings)
    async with Node(named) as node, Node(config("b", secret=SECRET, join=[str(node.address)])):
        node.map("carts")["ann@example.org"] = "three pears"
        node.set("jobs").add("night shift")
        node.map("carts")["gone"] = "of before"
        await node.sync(acks="all", timeout=20)
        del node.map("carts")["gone"]
        await node.keys.add(MORE)
        await node.sync(acks="all", timeout=20)
        return readable(path, WORDS)


async def values(path, **settings):
    async with Node(config("web-7", data_dir=path, secret=SECRET, **settings)) as node:
        return dict(node.map("carts")), {*node.set("jobs")}


HELD = {"ann@example.org": "three pears"}, {"night shift"}


@pytest.mark.parametrize("was_clear", [False, True])
async def test_nothing_is_readable_on_a_sealed_disk(tmp_path, was_clear):
    if was_clear:
        assert await use(tmp_path) == WORDS
    assert await use(tmp_path, disk_key=NEW) == []
    assert readable(tmp_path, WORDS) == []
    seed = read_records(tmp_path, [NEW])[b"i"]
    assert readable(tmp_path, [seed, NEW, as_key(NEW)]) == []
    assert await values(tmp_path, disk_key=NEW) == HELD


async def test_the_first_key_seals_and_after_a_start_the_others_can_go(tmp_path):
    await use(tmp_path, disk_key=OLD)
    assert await values(tmp_path, disk_key=b"# 2026\n%s\n\n %s \n" % (NEW, OLD)) == HELD
    assert await values(tmp_path, disk_key=NEW) == HELD
    with pytest.raises(StartError, match=r"another disk key\); try: the former key as one more"):
        await values(tmp_path, disk_key=OLD)


DIES = """
import os, sys, trio
from coterie.node import Config, Node

async def main():
    settings = {"bind": "127.0.0.1:0", "data_dir": sys.argv[1], "disk_key": sys.argv[2]}
    async with Node(Config(name="a", **settings)) as node:
        node.map("carts")["ann"] = "pears"
        await node.sync(acks=1, timeout=20)
        os.kill(os.getpid(), 9)

trio.run(main)
"""


@pytest.mark.parametrize(
    ("keys", "why"),
    [([], r"it is sealed, and there is no disk key\); try: --disk"), ([OLD], "another disk key")],
)
def test_a_missing_or_wrong_key_changes_nothing(tmp_path, caplog, keys, why):
    command = [sys.executable, "-c", DIES, str(tmp_path), NEW]
    done = subprocess.run(command, check=False, capture_output=True)
    assert done.returncode == -signal.SIGKILL, done.stderr
    before = contents(tmp_path)
    assert before[tmp_path / "state.db-wal"]
    with pytest.raises(StartError, match=why):
        Disk(tmp_path, keys)
    assert contents(tmp_path) == before
    settings = {"name": "a", "bind": "127.0.0.1:0", "data_dir": tmp_path}
    with BlockingNode(Config(**settings, disk_key=NEW)) as node:
        assert dict(node.map("carts")) == {"ann": "pears"}
    assert "is missing" not in caplog.text


async def test_any_record_is_saved_replaced_and_deleted(tmp_path):
    large = os.urandom(3 * BUFFER_BYTES)
    records = {b"%d" % size: large[:size] for size in (0, 1, 4096, BUFFER_BYTES - 20, len(large))}
    Disk(tmp_path, [NEW]).close()
    disk = Disk(tmp_path, [NEW])
    disk._commit(dict.fromkeys(records, b"former") | {b"gone": b"1", b"": b"no key"})
    disk._commit(records | {b"gone": None, b"never": None})
    disk.close()
    disk = Disk(tmp_path, [NEW])
    disk.close()
    assert disk.recovered == records | {b"": b"no key"}


async def test_the_file_of_an_earlier_release_is_sealed_too(tmp_path):
    async with running(tmp_path) as disk:
        disk.save([(b"dcarts", b"three pears")])
        await disk.flush()
    with closing(sqlite3.connect(tmp_path / "state.db")) as database, database:
        database.execute(f"{DELETE} (?)", (RECORD,))  # release 0.1.0 had none
    Disk(tmp_path, [OLD]).close()
    Disk(tmp_path, [NEW, OLD]).close()
    assert readable(tmp_path, WORDS) == []
    (tmp_path / "back").mkdir()
    shutil.copy(tmp_path / FORMER, tmp_path / "back" / "state.db")
    assert read_records(tmp_path / "back", [NEW]) == {b"dcarts": b"three pears"}


async def test_a_start_that_was_interrupted_leaves_no_trace_after_the_next_one(
    tmp_path, monkeypatch
):
    """The records are sealed by then, and what they were is still in free pages."""
    async with running(tmp_path) as disk:
        disk.save([(b"%d" % number, b"three pears") for number in range(1000)])
        await disk.flush()
    with closing(sqlite3.connect(tmp_path / "state.db")) as database, database:
        database.execute("PRAGMA secure_delete=OFF")
        database.execute("CREATE TABLE former AS SELECT * FROM records")
        database.execute("DROP TABLE former")
    with closing(sqlite3.connect(tmp_path / "state.db")) as reader:
        # A reader that began before keeps the log, and with it what there was.
        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM records").fetchone()
        disk = Disk(tmp_path, [NEW])
        assert readable(tmp_path, WORDS) == [b"three pears"]
        disk.close()
    Disk(tmp_path, [NEW]).close()
    assert readable(tmp_path, WORDS) == []


async def test_earlier_releases_refuse_a_sealed_disk(tmp_path):
    """They read all records, and start where all are bytes."""
    Disk(tmp_path, [NEW]).close()
    with closing(sqlite3.connect(tmp_path / "state.db")) as database:
        kinds = {type(key) for (key,) in database.execute("SELECT key FROM records")}
    assert kinds == {bytes, str}


def test_all_files_are_for_their_user_alone(tmp_path, application):
    before = os.umask(0)
    try:
        for key in (None, NEW):
            settings = Config.local(application, data_dir=tmp_path / "data", disk_key=key)
            with BlockingNode(settings) as one, BlockingNode(settings):
                one.counter("visits").increment()
                one.sync(acks="all", timeout=20)
                files = [tmp_path / "data", *(tmp_path / "data").rglob("*")]
                assert [file for file in files if file.stat().st_mode & 0o077] == []
    finally:
        os.umask(before)


def test_parts_without_a_process_are_sealed_too(tmp_path, application):
    def local(key):
        return Config.local(application, data_dir=tmp_path, disk_key=key)

    with BlockingNode(local(None)) as one, BlockingNode(local(None)):
        one.map("carts")["ann@example.org"] = "three pears"
        one.sync(acks="all", timeout=20)
    shutil.copytree(tmp_path / "2", tmp_path / "fork-2")
    for keys in (OLD, NEW + b"\n" + OLD, NEW):
        with BlockingNode(local(keys)) as node:
            assert readable(tmp_path, WORDS) == []
            assert dict(node.map("carts")) == HELD[0]
    for key in (None, OLD):
        before = contents(tmp_path)
        with pytest.raises(StartError, match="is sealed"):
            BlockingNode(local(key)).__enter__()
        assert contents(tmp_path) == before


def test_a_copy_of_several_moments_is_refused(tmp_path):
    states = []
    for text in (b"old" * 100, b"new" * 100):
        disk = Disk(tmp_path, [NEW])
        disk._commit({b"%06d" % number: text for number in range(2000)})
        disk.close()
        states.append(bytearray((tmp_path / "state.db").read_bytes()))
    old, new = states
    new[40960:45056] = old[40960:45056]
    (tmp_path / "state.db").write_bytes(new)
    with pytest.raises(StartError, match="`coterie backup`"):
        Disk(tmp_path, [NEW])


def test_a_record_that_was_changed_is_refused(tmp_path):
    disk = Disk(tmp_path, [NEW])
    disk._commit({b"a": b"1"})
    disk.close()
    with closing(sqlite3.connect(tmp_path / "state.db")) as database, database:
        database.execute(
            "UPDATE records SET value = CAST(value || x'00' AS BLOB) WHERE length(key) = 16"
        )
    with pytest.raises(StartError, match="changed after it was sealed"):
        Disk(tmp_path, [NEW])


def test_a_file_of_keys_that_is_not_there_yet(tmp_path):
    with pytest.raises(NotYetError, match=r"^disk_key_file: cannot read .*No such file"):
        Config.load(environ={}, disk_key_file=tmp_path / "absent")
    (tmp_path / "key").write_bytes(b"\n")
    with pytest.raises(NotYetError, match=r"is empty; try: coterie keygen > FILE"):
        Config.load(environ={"COTERIE_DISK_KEY_FILE": str(tmp_path / "key")})
    (tmp_path / "key").write_bytes(b"# the key of 2026 is lost\n")
    with pytest.raises(ConfigError, match="there is no key in it; try: coterie keygen"):
        Config.load(environ={"COTERIE_DISK_KEY_FILE": str(tmp_path / "key")})
    (tmp_path / "key").write_bytes(NEW + b"\n" + OLD + b"\n")
    (tmp_path / "agent.toml").write_text('disk_key_file = "key"\n')
    assert Config.load(tmp_path / "agent.toml", environ={}).disk_secrets == (NEW, OLD)
