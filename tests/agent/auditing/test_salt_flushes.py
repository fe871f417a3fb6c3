"""Deleted audit salts do not return after a power failure."""

import errno
import sqlite3
from contextlib import closing

import pytest

from coterie.agent.auditing.salts import Salts
from tests.flushes import Flushes


def test_each_deletion_flushes_the_empty_log(tmp_path, monkeypatch):
    flushes = Flushes(monkeypatch)
    with closing(Salts(tmp_path / "salts", writable=True)) as salts:
        salts.hash("carts")
        salts.forget("carts")
        salts.hash("orders")
        salts.forget_data_except([])
        assert flushes.sizes(tmp_path / "salts-wal") == [0, 0]


def test_deletion_fails_if_its_flush_fails(tmp_path, monkeypatch):
    with closing(Salts(tmp_path / "salts", writable=True)) as salts:
        Flushes(monkeypatch).fail(tmp_path / "salts-wal", errno.EIO)
        with pytest.raises(sqlite3.OperationalError, match="cannot flush"):
            salts.forget("carts")
