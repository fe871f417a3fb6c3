"""Tests for the access control lists (ACLs) of private files on Windows."""

import os
import sys
import uuid
from contextlib import closing

import pytest

from coterie import BlockingNode, Config
from coterie.agent.auditing.hash_chain import ChainFile
from coterie.agent.auditing.salts import Salts
from coterie.cli.subcommands.render import write_output
from coterie.gossip import Address
from coterie.node import platform
from coterie.node.configuration.secrets import read_secret
from coterie.node.local_group.group import SharedKeyring
from coterie.node.local_group.runtime_dirs import group_directories, is_private, make_private
from coterie.node.logs.events import event_of
from tests.windows.other_programs import node_with, readers

if sys.platform == "win32":
    from coterie.node.platform.windows import api, permissions

pytestmark = pytest.mark.skipif(sys.platform != "win32", reason="tests the ACLs of Windows")


def expose(path):
    api.write_acl(path, f"D:P(A;OICI;FA;;;{api.user_sid()})(A;OICI;FRFX;;;WD)")
    assert "WD" in readers(path)


def exposed(paths):
    """Return the `paths` whose ACL has a trustee that a private file must not have."""
    # Windows abbreviates the SID of the built-in administrator as LA.
    return [path for path in paths if not readers(path) <= {"SY", "BA", "LA", api.user_sid()}]


@pytest.fixture
def public(tmp_path):
    """Return a directory whose new files every user can read."""
    expose(tmp_path)
    return tmp_path


def test_files_of_a_local_group_are_private(public):
    application = uuid.uuid4().hex
    with BlockingNode(Config.local(application, data_dir=public / "data")) as node:
        node.backup(public / "backup")
        directories = group_directories(application)
        SharedKeyring(lambda: directories, Address("127.0.0.1", 1)).publish(b"keys", [bytes(32)])
        paths = [path for at in (public, *directories) for path in at.rglob("*")]
        expected = {
            "data",
            "state.db",
            "state.db-wal",
            "secrets",
            "secret",
            "keyring-1-0",
            "backup",
        }
        assert expected <= {path.name for path in paths}
        assert exposed([*paths, *directories]) == []


def test_database_in_a_public_directory_is_private(public):
    with node_with(public):
        assert (public / "state.db-wal").exists()
        assert exposed(public.iterdir()) == []
    expose(public / "state.db")
    with node_with(public):
        assert exposed(public.iterdir()) == []


def test_audit_log_and_its_salts_are_private(public):
    with closing(ChainFile(public / "audit")), closing(Salts(public / "salts", writable=True)):
        assert (public / "salts-wal").exists()
        assert exposed(public.iterdir()) == []


def test_exposed_runtime_directory_is_made_private_again(tmp_path):
    directory = tmp_path / "coterie" / "app"
    make_private(directory)
    expose(directory)
    assert not is_private(directory)
    make_private(directory)
    assert exposed([directory]) == []
    assert is_private(directory)


def test_rendered_file_keeps_its_acl(public):
    os.close(platform.open_file(public / "private", os.O_WRONLY | os.O_CREAT))
    for name in ("private", "new", "new"):
        write_output(public / name, b"content")
    assert exposed(public.iterdir()) == [public / "new"]


def test_private_acl_names_the_user_instead_of_the_owner():
    """The administrators own the files of an elevated process."""
    sid = api.user_sid()
    assert sid.startswith("S-1-5-21-")
    assert api.private_acl() == f"D:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)(A;OICI;FA;;;{sid})"


def test_private_acl_of_another_user_is_kept(tmp_path, monkeypatch):
    written = []
    monkeypatch.setattr(permissions, "read_acl", lambda _: "D:P(A;;FA;;;BA)(A;;FA;;;LS)")
    monkeypatch.setattr(permissions, "write_acl", lambda *arguments: written.append(arguments))
    platform.restrict_to_user(tmp_path, 0o700)
    assert written == []


@pytest.mark.parametrize("field", ["secret_file", "disk_key_file"])
def test_exposed_secret_gets_a_warning_with_icacls(tmp_path, caplog, field):
    path = tmp_path / "secret"
    with open(path, "wb", opener=platform.open_file) as file:
        file.write(b"a passphrase")
    read_secret(path, field)
    assert caplog.records == []
    expose(path)
    read_secret(path, field)
    (record,) = caplog.records
    assert event_of(record) == ("secret.exposed", {"path": str(path)})
    assert record.getMessage().endswith(
        f'{field}: {path} can be read by every user; try: icacls "{path}" /inheritance:r'
        f" /grant:r *{api.user_sid()}:F /remove:g *S-1-1-0"
    )


@pytest.mark.parametrize(
    ("acl", "is_world_readable"),
    [
        ("D:AI(A;ID;FA;;;SY)(A;ID;0x1200a9;;;BU)", True),
        ("D:AI(A;ID;0x1301bf;;;AU)", True),
        ("D:(A;;FR;;;WD)", True),
        ("D:(A;;GXGR;;;IU)", True),
        ("D:NO_ACCESS_CONTROL", True),
        ("D:AI(A;ID;FA;;;SY)(A;ID;FA;;;BA)(A;ID;FA;;;S-1-5-21-1-2-3-1001)", False),
        ("D:(A;OICIIO;GR;;;BU)", False),
        ("D:(A;;0x100020;;;WD)", False),
        ("D:(D;;FR;;;WD)", False),
    ],
)
def test_acl_is_world_readable_if_a_group_of_all_users_may_read(
    monkeypatch, acl, is_world_readable
):
    """Wine derives each ACL from a Unix mode, so it reports none of these."""
    monkeypatch.setattr(permissions, "read_acl", lambda _: acl)
    assert platform.is_world_readable("secret") == is_world_readable
