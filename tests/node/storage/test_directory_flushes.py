"""Flushing a directory on a file system that cannot do so, or that fails to."""

import errno

import pytest

from coterie.node import platform
from tests.flushes import Flushes
from tests.marks import unix_only


@unix_only("way to flush a directory")
def test_directory_flush_fails_only_if_the_file_system_supports_it(tmp_path, monkeypatch):
    flushes = Flushes(monkeypatch)
    for code in errno.EINVAL, errno.ENOTSUP:
        flushes.fail(tmp_path, code)
        platform.sync_directory(tmp_path)
    flushes.fail(tmp_path, errno.EIO)
    with pytest.raises(OSError, match="Input/output error"):
        platform.sync_directory(tmp_path)
