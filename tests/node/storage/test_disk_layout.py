"""The table layout is compact, and older databases are migrated to it atomically."""

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from coterie.node import StartError
from coterie.node.storage.disk import Disk
from coterie.node.storage.files import DATABASE_FILE, WAL_FILE
from coterie.node.storage.records import CREATE_TABLE, has_row_ids
from tests.node.storage.disks import recovered

RECORDS = {os.urandom(40): os.urandom(1050) for _ in range(1000)}
MAX_BYTES = 1_600_000

KILLED_START = """
import os, sqlite3, sys
from coterie.node.storage.disk import Disk

def connect(*args, original=sqlite3.connect, **kwargs):
    database = original(*args, **kwargs)
    database.set_trace_callback(lambda sql: sql.startswith(sys.argv[2]) and os._exit(9))
    return database

sqlite3.connect = connect
Disk(sys.argv[1])
"""

START_WITH_FILE_SIZE_LIMIT = """
import resource, sys
from coterie.node.storage.disk import Disk

resource.setrlimit(resource.RLIMIT_FSIZE, (1_000_000, 1_000_000))
print(len(Disk(sys.argv[1]).recovered))
"""


def commit(path, records, secrets=()):
    with closing(Disk(path, secrets)) as disk:
        disk._commit(records)


def create_old_database(path, secrets=()):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coterie.node.storage.disk.CREATE_TABLE", f"{CREATE_TABLE} WITHOUT ROWID")
        patch.setattr("coterie.node.storage.disk.migrate_layout", lambda *_: None)
        commit(path, RECORDS, secrets)
    assert size_of(path) > 2 * MAX_BYTES


def size_of(path):
    return sum(file.stat().st_size for file in path.iterdir())


@pytest.mark.parametrize("secrets", [(), (b"disk key",)])
@pytest.mark.parametrize("is_old", [False, True])
def test_values_of_1_kb_are_stored_compactly(tmp_path, secrets, is_old):
    if is_old:
        create_old_database(tmp_path, secrets)
    else:
        commit(tmp_path, RECORDS, secrets)
    overwrites = {key: os.urandom(1050) for key in [*RECORDS][::3]}
    commit(tmp_path, overwrites, secrets)
    assert size_of(tmp_path) < MAX_BYTES
    with closing(Disk(tmp_path, secrets)) as disk:
        assert disk.recovered == RECORDS | overwrites


@pytest.mark.parametrize(
    "statement", ["INSERT INTO", "COMMIT", "VACUUM", "DROP TABLE IF EXISTS needs"]
)
def test_killed_migration_is_finished_by_the_next_start(tmp_path, statement):
    create_old_database(tmp_path)
    command = [sys.executable, "-c", KILLED_START, tmp_path, statement]
    assert subprocess.run(command, check=False, timeout=60).returncode == 9
    assert recovered(tmp_path) == RECORDS
    assert size_of(tmp_path) < MAX_BYTES


def test_write_error_during_the_migration_does_not_prevent_the_start(tmp_path):
    create_old_database(tmp_path)
    command = [sys.executable, "-c", START_WITH_FILE_SIZE_LIMIT, tmp_path]
    result = subprocess.run(command, check=True, timeout=60, capture_output=True, text=True)
    assert int(result.stdout) == len(RECORDS)
    assert recovered(tmp_path) == RECORDS
    assert size_of(tmp_path) < MAX_BYTES


def test_old_layout_stays_in_use_without_enough_free_space(tmp_path, monkeypatch, caplog):
    create_old_database(tmp_path)
    monkeypatch.setattr("coterie.node.storage.layout_migration.FREE_SPACE_FACTOR", 2**60)
    commit(tmp_path, {b"new": b"value"})
    assert "free space" in caplog.text
    with closing(Disk(tmp_path)) as disk:
        assert not has_row_ids(disk._database)
        assert disk.recovered == RECORDS | {b"new": b"value"}


def test_stale_index_page_is_detected(tmp_path):
    path = tmp_path / DATABASE_FILE
    commit(tmp_path, {b"a": b"1"})
    old = path.read_bytes()
    commit(tmp_path, {b"b": b"2"})
    with closing(sqlite3.connect(path)) as database:
        ((page,),) = database.execute("SELECT rootpage FROM sqlite_master WHERE type = 'index'")
    torn, index = bytearray(path.read_bytes()), slice(4096 * (page - 1), 4096 * page)
    torn[index] = old[index]
    path.write_bytes(torn)
    with pytest.raises(StartError, match="index mismatch"):
        Disk(tmp_path)


def test_rewrite_without_free_space_changes_nothing(tmp_path, monkeypatch):
    with closing(Disk(tmp_path)) as disk:
        disk._commit(RECORDS)
        usage = shutil.disk_usage(tmp_path)
        # In the second case, another process takes the space between the check and the allocation.
        for readings in [disk.used_bytes], [0, 10 * disk.used_bytes]:
            with monkeypatch.context() as patch:
                patch.setattr(
                    shutil, "disk_usage", lambda _, r=readings: usage._replace(free=r.pop())
                )
                assert "not enough free space" in disk._rewrite()
            assert (tmp_path / WAL_FILE).stat().st_size == 0
        assert disk._rewrite() == ""
        assert (tmp_path / WAL_FILE).stat().st_size == 0
    assert recovered(tmp_path) == RECORDS
