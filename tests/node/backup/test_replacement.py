"""A backup does not replace a much larger backup of another cluster."""

import pytest

from coterie import BlockingNode
from coterie.agent import attach
from coterie.cli.applications import find_socket
from coterie.node import BackupError
from tests.cli.running import run_failing, run_reporting
from tests.node.threaded_nodes import config


@pytest.fixture
def nightly(tmp_path):
    """Return the path of a backup with 20 entries."""
    path = tmp_path / "nightly"
    back_up_new_cluster(path, 20)
    return path


def back_up_new_cluster(path, entries, **options):
    with BlockingNode(config("a")) as node:
        node.map("orders").update(dict.fromkeys(map(str, range(entries)), 1))
        node.backup(path, **options)


@pytest.mark.parametrize(("entries", "allow_unready"), [(0, False), (9, False), (0, True)])
def test_small_cluster_keeps_the_old_file_until_it_is_moved(nightly, entries, allow_unready):
    content = nightly.read_bytes()
    with pytest.raises(BackupError, match=r"20 entries.*move the old file away") as refusal:
        back_up_new_cluster(nightly, entries, allow_unready=allow_unready)
    assert "unready" not in str(refusal.value).replace(str(nightly), "")
    assert [each.read_bytes() for each in nightly.parent.iterdir()] == [content]
    nightly.rename(nightly.with_name("old"))
    back_up_new_cluster(nightly, entries)


def test_cluster_with_half_the_entries_replaces_the_file(nightly):
    content = nightly.read_bytes()
    back_up_new_cluster(nightly, 10)
    assert nightly.read_bytes() != content


def test_cluster_that_has_restored_the_file_replaces_it_with_any_size(nightly):
    with BlockingNode(config("a")) as node:
        node.restore(nightly)
        node.drop("orders")
        node.backup(nightly)


def test_cluster_with_only_sharded_data_replaces_its_own_backup(tmp_path):
    path = tmp_path / "nightly"
    with BlockingNode(config("a")) as node:
        jobs = node.sharded("jobs")
        for key in map(str, range(20)):
            jobs.put(key, 1, timeout=30)
        node.backup(path)
        node.backup(path, sharded=False)


@pytest.mark.parametrize("length", [0, 10, -40])
def test_damaged_file_is_replaced(nightly, length):
    nightly.write_bytes(nightly.read_bytes()[:length].replace(b"coterie backup", b"?"))
    back_up_new_cluster(nightly, 0)


def test_command_keeps_the_old_file(nightly, application, monkeypatch, capsys):
    with BlockingNode(config("a", application=application)) as node:
        attach(node)
        monkeypatch.setenv("COTERIE_AGENT", find_socket(application))
        content = nightly.read_bytes()
        assert "move the old file away" in run_failing(capsys, 4, "backup", str(nightly))
        assert [each.read_bytes() for each in nightly.parent.iterdir()] == [content]
        node.restore(nightly)
        run_reporting(capsys, "backup", str(nightly))
