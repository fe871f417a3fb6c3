"""Tests for files on Windows: virus scanners, text mode, long paths and missing drives."""

import os
import sqlite3
import string
import sys
import uuid
from contextlib import closing
from pathlib import Path

import pytest

from coterie import BlockingNode, Config
from coterie.agent.auditing.hash_chain import ChainFile
from coterie.agent.auditing.inspection import read_log_lines
from coterie.agent.auditing.log import AuditLog
from coterie.agent.auditing.salts import Salts
from coterie.node import ConfigError, StartError, platform
from coterie.node.configuration.key_derivation import new_secret
from coterie.node.configuration.secrets import read_secret
from coterie.node.local_group.runtime_dirs import group_directories
from coterie.node.storage.atomic_file import AtomicFile
from coterie.node.storage.disk import Disk, read_records
from coterie.node.storage.files import read_header
from coterie.node.storage.snapshot import read_snapshot
from tests.windows.other_programs import (
    SHARE_NOTHING,
    SHARE_READ,
    Scanner,
    node_with,
    on_retry,
    scanning,
)

pytestmark = pytest.mark.skipif(sys.platform != "win32", reason="tests the files of Windows")


def create_database(directory, secrets=()):
    with closing(Disk(directory, secrets)) as disk:
        disk.commit_and_wipe({b"key": b"value"})


# Virus scanners.


@pytest.mark.parametrize("sharing", [SHARE_NOTHING, SHARE_READ])
@pytest.mark.parametrize("name", ["state.db", "state.lock", "state.db-wal", "state.db-shm"])
def test_disk_opens_after_a_scan(tmp_path, monkeypatch, name, sharing):
    create_database(tmp_path)
    (tmp_path / name).touch()
    with scanning(monkeypatch, tmp_path / name, sharing), closing(Disk(tmp_path)) as disk:
        assert disk.recovered == {b"key": b"value"}


@pytest.mark.parametrize(
    "use",
    [
        lambda directory: Disk(directory).close(),
        lambda directory: read_records(directory, [new_secret().encode()]),
        lambda directory: Salts(directory / "salts", writable=True).close(),
    ],
    ids=["disk", "orphan", "salts"],
)
def test_scanner_cannot_make_sqlite_open_a_database_read_only(tmp_path, monkeypatch, use):
    """A scanner typically opens a file just after a program has closed it."""
    create_database(tmp_path)
    connect = sqlite3.connect

    def connect_during_scan(path, **options):
        file = tmp_path / ("salts" if options.get("uri") else "state.db")
        with closing(Scanner(file, SHARE_READ)):
            return connect(path, **options)

    monkeypatch.setattr(sqlite3, "connect", connect_during_scan)
    use(tmp_path)


def test_header_of_a_scanned_database_is_read(tmp_path, monkeypatch):
    create_database(tmp_path, [new_secret().encode()])
    with scanning(monkeypatch, tmp_path / "state.db"):
        assert read_header(tmp_path).key_id


def test_endless_scan_fails_the_start_with_a_remedy(tmp_path, monkeypatch):
    create_database(tmp_path)
    on_retry(monkeypatch, "files", lambda: None)
    with closing(Scanner(tmp_path / "state.db")), pytest.raises(StartError, match="virus scans"):
        Disk(tmp_path)


@pytest.mark.parametrize("name", ["secret", "1", "gate", "secrets", "1.lock"])
def test_group_keeps_its_secret_and_slot_during_a_scan(tmp_path, monkeypatch, name):
    application = uuid.uuid4().hex
    config = Config.local(application, data_dir=tmp_path)
    with BlockingNode(config) as node:
        before = (node.name, node.config.secret)
    directory = tmp_path if (tmp_path / name).is_file() else group_directories(application)[0]
    with scanning(monkeypatch, directory / name), BlockingNode(config) as node:
        assert (node.name, node.config.secret) == before


def test_scanned_secret_file_is_read(tmp_path, monkeypatch):
    (tmp_path / "secret").write_text("a passphrase")
    with scanning(monkeypatch, tmp_path / "secret"):
        assert read_secret(tmp_path / "secret") == b"a passphrase"


def test_scanned_backup_is_replaced_and_restored(tmp_path, monkeypatch):
    backup = tmp_path / "backup"
    with node_with(None) as node:
        node.backup(backup)
        node.map("m")["k"] = "line\r\nbreak\n\x1a"
        with scanning(monkeypatch, backup):
            node.backup(backup)
    with node_with(None) as node, scanning(monkeypatch, backup):
        node.restore(backup)
        assert node.map("m")["k"] == "line\r\nbreak\n\x1a"


def test_scanned_temporary_file_is_discarded(tmp_path, monkeypatch):
    file = AtomicFile(tmp_path / "backup")
    file.flush()
    with scanning(monkeypatch, next(tmp_path.iterdir())):
        file.discard()
    assert list(tmp_path.iterdir()) == []


def test_scanned_audit_log_is_continued_and_read(tmp_path, monkeypatch):
    path = tmp_path / "audit"
    path.touch()
    with scanning(monkeypatch, path), closing(ChainFile(path)) as file:
        file.append([{"do": "set"}])
    with scanning(monkeypatch, path):
        (line,) = read_log_lines(path)
    assert line.endswith(b"}\n")


# Text mode.


def test_open_file_translates_no_bytes(tmp_path):
    content = b"a\nb\r\nc\x1a"
    fd = platform.open_file(tmp_path / "file", os.O_WRONLY | os.O_CREAT)
    os.write(fd, content)
    os.close(fd)
    fd = platform.open_file(tmp_path / "file", os.O_RDWR)
    assert platform.read_at(fd, 100, 0) == content
    os.close(fd)
    assert (tmp_path / "file").read_bytes() == content


# Paths.


@pytest.fixture
def long_path(tmp_path, monkeypatch):
    """Return a path of 260 characters, and enforce the limit that Wine lacks."""
    real = platform.open_file

    def open_short_file(path, *arguments):
        if len(os.path.abspath(path)) >= 260:
            raise OSError(None, "The system cannot find the path specified", str(path), 3)
        return real(path, *arguments)

    monkeypatch.setattr(platform, "open_file", open_short_file)
    return tmp_path / ("f" * (259 - len(str(tmp_path))))


@pytest.mark.parametrize("use", [Disk, AuditLog, AtomicFile, read_secret])
def test_long_path_is_named_as_the_cause(long_path, use):
    with pytest.raises((StartError, ConfigError, OSError), match=r"too long.*LongPathsEnabled"):
        use(long_path)


def test_long_path_works_if_windows_allows_it(tmp_path):
    directory = tmp_path / ("a" * 150) / ("b" * 150)
    try:
        directory.mkdir(parents=True)
    except FileNotFoundError:
        pytest.skip("long paths are not enabled on this system")
    application = uuid.uuid4().hex
    for _ in range(2):
        with BlockingNode(Config.local(application, data_dir=directory)) as node:
            node.backup(directory / "backup")


@pytest.mark.parametrize("is_local", [False, True])
def test_missing_drive_is_named_as_the_cause(is_local):
    drive = next(f"{c}:" for c in string.ascii_uppercase[3:] if not os.path.exists(f"{c}:\\"))
    directory = Path(f"{drive}/coterie/data")
    config = Config.local(uuid.uuid4().hex, data_dir=directory)
    with pytest.raises(StartError, match=f"the drive {drive} does not exist"):
        (BlockingNode(config) if is_local else node_with(directory)).start()


def test_directory_as_secret_file_is_reported_as_a_directory(tmp_path):
    with pytest.raises(ConfigError, match="Is a directory"):
        read_secret(tmp_path)


def test_snapshot_is_read_through_a_path_that_starts_with_two_backslashes(tmp_path):
    create_database(tmp_path)
    assert read_snapshot(Path(rf"\\?\{tmp_path}"), []) == {b"key": b"value"}
