"""The next main agent merges every snapshot, and partial snapshots are deleted."""

import os

import pytest

from coterie.adapters.host_agent import files, storage
from tests.waiting import until


@pytest.mark.parametrize("kind", [files.SNAPSHOT, f"directory.{files.SNAPSHOT}"])
def test_partial_snapshot_of_a_killed_agent_is_ignored_and_deleted(host, kind):
    paths = files.paths_of(host.application, kind)
    partial = paths[0].with_suffix(".partial")
    partial.write_bytes(b"coterie backup 1")
    os.utime(partial, (0, 0))
    assert not storage.has_begun_snapshot(paths)
    files.discard_abandoned_snapshots(host.application, 20)
    assert not partial.exists()


def test_partial_snapshot_of_a_stalled_agent_is_kept(host):
    paths = files.paths_of(host.application, files.SNAPSHOT)

    def write(file):
        os.utime(file.fileno(), (0, 0))
        assert storage.has_begun_snapshot(paths)
        files.discard_abandoned_snapshots(host.application, 20)
        assert os.path.exists(file.name)

    storage.leave_snapshot(paths, write, may_use_disk=True)
    assert any(path.exists() for path in paths)


def test_running_agent_deletes_a_partial_snapshot(host):
    host.start_worker()("log_in()")
    partial = files.paths_of(host.application, "directory.partial")[0]
    partial.write_bytes(b"coterie backup 1")
    os.utime(partial, (0, 0))
    until(lambda: not partial.exists())
