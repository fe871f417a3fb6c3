"""`coterie keygen` makes a key durable if it writes the key to a file."""

import errno
from contextlib import redirect_stdout

from coterie.cli.command import main
from tests.flushes import Flushes


def keygen(path):
    with path.open("w", encoding="ascii") as file, redirect_stdout(file):
        return main(["keygen"])


def test_keygen_flushes_the_whole_key(tmp_path, monkeypatch):
    flushes = Flushes(monkeypatch)
    key = tmp_path / "key"
    assert keygen(key) == 0
    assert flushes.sizes(key) == [key.stat().st_size]


def test_keygen_fails_only_if_the_disk_fails(tmp_path, monkeypatch):
    flushes = Flushes(monkeypatch)
    key = tmp_path / "key"
    flushes.fail(key, errno.EINVAL)
    assert keygen(key) == 0
    flushes.fail(key, errno.EIO)
    assert keygen(key) == 4
