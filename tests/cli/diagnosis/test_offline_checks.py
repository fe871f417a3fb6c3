"""What the doctor finds out where no agent answers, for a user who may not look everywhere."""

import os
from contextlib import contextmanager

import pytest

from coterie.cli.diagnosis import offline_checks as silence
from coterie.node import Config

NOBODY = 65534


@contextmanager
def another_user():
    """Lose the rights of root, if these tests have them."""
    is_root = os.getuid() == 0
    if is_root:
        os.setresuid(NOBODY, NOBODY, 0)
    try:
        yield
    finally:
        if is_root:
            os.setresuid(0, 0, 0)


@pytest.mark.parametrize("within", ["here", "here/deeper"])
def test_what_lies_in_a_directory_of_another_user_is_said_to_be_out_of_reach(tmp_path, within):
    private = tmp_path / "private"
    private.mkdir(mode=0)
    path = private / within
    with another_user():
        (directory, *_) = silence._directory(Config(data_dir=path), runs=False)
        (socket,) = silence._socket(path)
    assert directory.what.startswith("this user may not write to /")
    assert socket.what.startswith("this user may not use /")
