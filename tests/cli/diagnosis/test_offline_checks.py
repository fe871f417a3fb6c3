"""Offline checks of `coterie doctor`, run as a user with limited permissions."""

import os
from contextlib import contextmanager

import pytest

from coterie.cli.diagnosis import offline_checks
from coterie.node import Config

UNPRIVILEGED_UID = 65534


@contextmanager
def unprivileged_user():
    """Drop root privileges for the duration of the block, if the tests run as root."""
    is_root = os.getuid() == 0
    if is_root:
        os.setresuid(UNPRIVILEGED_UID, UNPRIVILEGED_UID, 0)
    try:
        yield
    finally:
        if is_root:
            os.setresuid(0, 0, 0)


@pytest.mark.parametrize("within", ["here", "here/deeper"])
def test_paths_in_inaccessible_directory_are_reported_as_permission_problems(tmp_path, within):
    private = tmp_path / "private"
    private.mkdir(mode=0)
    path = private / within
    with unprivileged_user():
        (directory, *_) = offline_checks._check_data_dir(Config(data_dir=path), is_running=False)
        (socket,) = offline_checks._check_socket(path)
    assert directory.what.startswith("the current user cannot write to /")
    assert socket.what.startswith("the current user cannot access /")
