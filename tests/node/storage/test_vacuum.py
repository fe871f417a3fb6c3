"""The rewrite of a database in place, which an erasure and a new disk key need."""

import os
import signal
import subprocess
import sys
from contextlib import closing
from random import Random

import pytest

from coterie.node.storage.directory_locks import DirectoryLocks
from coterie.node.storage.disk import Disk
from coterie.node.storage.vacuum import vacuum
from tests.marks import unix_only
from tests.node.storage.disks import recovered

SECRET = b"must not stay"
KEY = b"k" * 32

KEPT = {b"kept %d" % number: Random(number).randbytes(number * 7 % 9000) for number in range(600)}
ERASED = {b"kept %d, erased" % number: SECRET * (number % 500) for number in range(600)}


def fill(directory):
    """Store `KEPT`, between the remnants of `ERASED`."""
    with closing(Disk(directory)) as disk:
        disk._commit(KEPT | ERASED)
        disk._database.execute("PRAGMA secure_delete=OFF")
        disk._commit(dict.fromkeys(ERASED))
    assert has_secret(directory)


def has_secret(directory):
    return any(SECRET in path.read_bytes() for path in directory.glob("state.db*"))


def wipe(directory):
    """Rewrite the database, and return the statements of the rewrite."""
    statements = []
    with closing(Disk(directory)) as disk:
        disk._database.set_trace_callback(statements.append)
        disk.commit_and_wipe({})
    return statements


def test_rewrite_removes_remnants_without_a_copy_of_the_database(tmp_path):
    fill(tmp_path)
    assert "VACUUM" not in wipe(tmp_path)
    assert not has_secret(tmp_path)
    assert recovered(tmp_path) == KEPT


def test_rewrite_falls_back_to_vacuum_on_an_exclusive_connection(tmp_path, monkeypatch):
    fill(tmp_path)
    monkeypatch.setattr(DirectoryLocks, "is_supported", False)
    assert "VACUUM" in wipe(tmp_path)
    assert not has_secret(tmp_path)
    assert recovered(tmp_path) == KEPT


def test_new_disk_key_removes_plaintext_without_a_copy_of_the_database(tmp_path, monkeypatch):
    statements = []

    def traced_vacuum(database, path):
        database.set_trace_callback(statements.append)
        vacuum(database, path)

    fill(tmp_path)
    monkeypatch.setattr("coterie.node.storage.encryption_migration.vacuum", traced_vacuum)
    monkeypatch.setattr("coterie.node.storage.records.MAX_PART_BYTES", 100_000)
    Disk(tmp_path, [KEY]).close()
    assert "DETACH old" in statements
    assert not has_secret(tmp_path)
    assert b"kept" not in (tmp_path / "state.db").read_bytes()
    with closing(Disk(tmp_path, [KEY])) as disk:
        assert disk.recovered == KEPT


@pytest.mark.parametrize("secrets", [[], [KEY]])
def test_commit_in_parts_keeps_the_checksum(tmp_path, monkeypatch, secrets):
    monkeypatch.setattr("coterie.node.storage.records.MAX_PART_BYTES", 100_000)
    with closing(Disk(tmp_path, secrets)) as disk:
        disk._commit(dict.fromkeys(KEPT, SECRET * 100) | ERASED)
        disk._commit(KEPT | dict.fromkeys(ERASED))
    with closing(Disk(tmp_path, secrets)) as disk:
        assert disk.recovered == KEPT


INTERRUPTED = """
import os, resource, signal, sys
from coterie.node.errors import DiskError
from coterie.node.storage import disk as module

directory, fault, amount = sys.argv[1], sys.argv[2], int(sys.argv[3])
disk = module.Disk(directory)
if fault == "kill":
    disk._database.set_progress_handler(lambda: os.kill(os.getpid(), signal.SIGKILL), amount)
    disk.commit_and_wipe({})
else:
    module.reserve_wal_space = lambda *_: None
    resource.setrlimit(resource.RLIMIT_FSIZE, (amount, resource.RLIM_INFINITY))
    assert disk._rewrite()
    resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    disk.commit_and_wipe({})
"""


@pytest.mark.slow
@unix_only("SIGKILL and no limit on the size of files")
@pytest.mark.parametrize(
    ("fault", "amount"),
    [("kill", 200), ("kill", 2000), ("kill", 4000), ("full", 100_000), ("full", 2_000_000)],
)
def test_interrupted_rewrite_loses_nothing(tmp_path, fault, amount):
    fill(tmp_path)
    command = [sys.executable, "-c", INTERRUPTED, os.fspath(tmp_path), fault, str(amount)]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert result.returncode == (-signal.SIGKILL if fault == "kill" else 0), result.stderr
    assert recovered(tmp_path) == KEPT
