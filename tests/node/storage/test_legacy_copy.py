"""Power failures while the copy of a database of release 0.1.0 is written or deleted."""

import shutil
import sqlite3
from contextlib import closing

import pytest

from coterie.node.configuration.key_derivation import new_secret
from coterie.node.storage.disk import Disk, read_records
from coterie.node.storage.files import DATABASE_FILE, LEGACY_DATABASE_FILE
from coterie.node.storage.records import CREATE_TABLE
from tests.flushes import Flushes
from tests.marks import unix_only

RECORDS = {b"dcarts": b"three pears"}


@pytest.fixture
def directory(tmp_path):
    """Return a data directory whose database has records, but no checksum."""
    path = tmp_path / "data"
    path.mkdir()
    with closing(sqlite3.connect(path / DATABASE_FILE)) as database, database:
        database.execute(CREATE_TABLE)
        database.executemany("INSERT INTO records VALUES (?, ?)", RECORDS.items())
    return path


def leave_empty(path):
    path.touch()


def leave_blank(path):
    path.write_bytes(bytes(8192))


def leave_uncommitted(path):
    """Leave the files of a first transaction that has written its pages, but kept its journal."""
    source = path.with_name("source")
    with closing(sqlite3.connect(source, isolation_level=None)) as database:
        # Without flushes, SQLite writes a valid header to the journal at once.
        database.execute("PRAGMA synchronous=OFF")
        database.execute("BEGIN")
        database.execute(CREATE_TABLE)
        shutil.copy(f"{source}-journal", f"{path}-journal")
        database.execute("COMMIT")
    source.rename(path)


@pytest.mark.parametrize("keys", [[], [new_secret().encode()]], ids=["plain", "encrypted"])
@pytest.mark.parametrize("interrupt", [leave_empty, leave_blank, leave_uncommitted])
def test_interrupted_copy_is_made_again(tmp_path, directory, interrupt, keys):
    interrupt(directory / LEGACY_DATABASE_FILE)
    Disk(directory, keys).close()
    shutil.copy(directory / LEGACY_DATABASE_FILE, tmp_path / DATABASE_FILE)
    assert read_records(tmp_path, keys) == RECORDS


@unix_only("way to flush a directory")
def test_wipe_flushes_the_deletion_of_the_copy(directory, monkeypatch):
    with closing(Disk(directory)) as disk:
        flushes = Flushes(monkeypatch)
        disk.commit_and_wipe({b"dcarts": None})
        assert not (directory / LEGACY_DATABASE_FILE).exists()
        assert flushes.sizes(directory)
