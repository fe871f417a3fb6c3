"""Errors and warnings name the file system of the data directory, if it is a likely cause."""

import errno
import os
import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest

from coterie import Node
from coterie.node import DiskError, StartError, platform
from coterie.node.local_group import orphan_scan
from coterie.node.logs.events import event_of
from coterie.node.storage.disk import Disk
from coterie.node.storage.remedies import start_error
from coterie.sim.app import SimulatedCluster, run
from tests.marks import unix_only
from tests.node.trio_nodes import config
from tests.waiting import eventually

pytestmark = unix_only("mount table")


@pytest.fixture
def mount(tmp_path, monkeypatch):
    """Return a function that appends a mount to a fake table, whose root mount has the ID 1."""
    table = tmp_path / "mountinfo"
    table.write_bytes(b"1 0 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n")
    monkeypatch.setattr("coterie.node.platform.unix.mounts._MOUNT_TABLE", table)

    def add(point, kind, mount_id=2, parent_id=1):
        point = os.fsencode(point)
        for byte in b"\\ \t\n":
            point = point.replace(bytes([byte]), b"\\%03o" % byte)
        line = b"%d %d 0:9 /sub %b rw - %b host:/x rw\n" % (
            mount_id,
            parent_id,
            point,
            kind.encode(),
        )
        table.write_bytes(table.read_bytes() + line)

    return add


def sqlite_error(code, text="disk I/O error"):
    error = sqlite3.OperationalError(text)
    error.sqlite_errorcode = code
    return error


def warnings_in(caplog):
    events = map(event_of, caplog.records)
    return [fields for name, fields in events if name == "data.network_file_system"]


@pytest.mark.parametrize("name", ["a - b", "a\\040b", "a\n\t\rb", "é"])
def test_type_is_found_through_escapes_links_and_missing_directories(tmp_path, mount, name):
    mount(tmp_path / name, "nfs4")
    (tmp_path / "link").symlink_to(name)
    assert platform.file_system_type(tmp_path / "link/new/data") == "nfs4"
    assert platform.file_system_type(tmp_path / f"{name}2") == "ext4"


@pytest.mark.parametrize(
    ("mounts", "expected"),
    [
        pytest.param([("a", "autofs", 2, 1), ("a", "nfs", 3, 2)], "nfs", id="stacked"),
        pytest.param([("a", "nfs", 2, 1), ("a/b", "xfs", 3, 2)], "xfs", id="nested"),
        pytest.param([("a/b", "nfs", 2, 1), ("a", "xfs", 3, 1)], "xfs", id="hidden"),
        pytest.param([("a/b", "nfs", 2, 3), ("a", "xfs", 3, 1)], "nfs", id="moved"),
    ],
)
def test_type_is_that_of_the_visible_mount(tmp_path, mount, mounts, expected):
    for point, *fields in mounts:
        mount(tmp_path / point, *fields)
    assert platform.file_system_type(tmp_path / "a/b/data") == expected


@pytest.mark.usefixtures("mount")
def test_type_is_unknown_without_a_mount_table(tmp_path):
    (tmp_path / "mountinfo").unlink()
    assert platform.file_system_type(tmp_path) is None


@pytest.mark.parametrize(
    ("kind", "code", "expected"),
    [
        ("cifs", sqlite3.SQLITE_BUSY, "cannot lock.*SMB, type cifs"),
        ("nfs4", sqlite3.SQLITE_IOERR_LOCK, "NFS, type nfs4"),
        ("9p", sqlite3.SQLITE_IOERR_SHMMAP, "cannot be mapped.*9p"),
        ("fuse.sshfs", sqlite3.SQLITE_IOERR_SHMMAP, "cannot be mapped.*FUSE.*fuse.sshfs"),
        ("ext4", sqlite3.SQLITE_IOERR_SHMMAP, r"mapped into memory\).*limits on memory"),
    ],
)
def test_failed_start_blames_neither_the_disk_nor_a_process(tmp_path, mount, kind, code, expected):
    mount(tmp_path, kind)
    with pytest.raises(StartError, match=expected) as raised:
        raise start_error(tmp_path, sqlite_error(code))
    assert "local file system" in raised.value.remedy
    assert "another process" not in str(raised.value)
    assert "health of the disk" not in str(raised.value)


@pytest.mark.parametrize("kind", ["nfs", "cifs", "9p", "fuse"])
def test_failed_start_keeps_a_known_cause(tmp_path, mount, kind):
    mount(tmp_path, kind)
    with closing(Disk(tmp_path)), pytest.raises(StartError, match="another process is using it"):
        Disk(tmp_path)
    assert "can write to" in start_error(tmp_path, OSError(errno.EACCES, "denied")).remedy
    assert "free space" in start_error(tmp_path, sqlite_error(sqlite3.SQLITE_FULL)).remedy


@pytest.mark.parametrize(("total", "remedy"), [(100, "free space"), (0, "can write to")])
def test_failed_start_names_a_lack_of_inodes(tmp_path, monkeypatch, total, remedy):
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_files=total, f_favail=0))
    error = start_error(tmp_path, sqlite_error(sqlite3.SQLITE_CANTOPEN))
    assert ("no free inodes" in error.why) == bool(total)
    assert remedy in error.remedy


def test_unsupported_call_is_not_blamed_on_permissions(tmp_path):
    assert "supports calls" in start_error(tmp_path, OSError(errno.ENOSYS, "missing")).remedy


async def test_unreadable_database_is_not_declared_malformed_by_a_commit(tmp_path, monkeypatch):
    def fail(*_):
        raise sqlite_error(sqlite3.SQLITE_CORRUPT, "database disk image is malformed")

    monkeypatch.setattr(Disk, "_write_part", fail)
    with (
        closing(Disk(tmp_path)) as disk,
        pytest.raises(DiskError, match=r"cannot be read.*restart"),
    ):
        await disk.write({b"key": b"value"})


@pytest.mark.parametrize(("kind", "count"), [("nfs", 1), ("smb3", 1), ("9p", 0), ("fuse", 0)])
async def test_each_start_on_nfs_or_smb_warns_once(tmp_path, mount, caplog, kind, count):
    mount(tmp_path, kind)
    for _ in range(2):
        caplog.clear()
        async with Node(config("n", data_dir=tmp_path / "new")):
            assert warnings_in(caplog) == [{"path": str(tmp_path / "new"), "type": kind}] * count


async def test_recovery_of_an_orphan_does_not_warn_again(tmp_path, mount, caplog, monkeypatch):
    monkeypatch.setattr(orphan_scan, "FIRST_SCAN_DELAY_SECONDS", 0)
    async with Node(config("child", data_dir=tmp_path / "apart")) as child:
        child.counter("visits").increment()
    (tmp_path / "apart").rename(tmp_path / "fork-2")
    mount(tmp_path, "nfs")
    async with Node(config("parent", data_dir=tmp_path)) as parent:
        await eventually(lambda: len(parent.members()) == 2)
    assert len(warnings_in(caplog)) == 1


def test_simulated_node_does_not_warn_of_the_real_file_system(mount, caplog):
    async def start():
        async with SimulatedCluster(1):
            pass

    mount("/", "nfs")
    run(start)
    assert not warnings_in(caplog)
