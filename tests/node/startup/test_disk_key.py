"""A new disk key is durable before anything is encrypted with it."""

import errno
from dataclasses import replace

import pytest

from coterie.node import Node, StartError
from coterie.node.configuration.key_derivation import new_secret
from tests.flushes import Flushes
from tests.marks import unix_only
from tests.node.trio_nodes import config


@pytest.fixture
def key(tmp_path):
    (tmp_path / "keys").mkdir()
    path = tmp_path / "keys" / "key"
    path.write_text(new_secret(), encoding="ascii")
    return path


def settings(tmp_path, key):
    return config("a", data_dir=tmp_path / "data", disk_key_file=key)


async def start(node_config):
    async with Node(node_config):
        pass


async def test_key_file_is_flushed_only_when_its_first_key_is_new(tmp_path, key, monkeypatch):
    flushes = Flushes(monkeypatch)
    first = settings(tmp_path, key)
    assert not flushes.sizes(key)
    await start(first)
    await start(settings(tmp_path, key))
    assert len(flushes.sizes(key)) == 1
    key.write_text(f"{new_secret()}\n{key.read_text(encoding='ascii')}", encoding="ascii")
    await start(settings(tmp_path, key))
    assert len(flushes.sizes(key)) == 2


async def test_forked_child_does_not_flush_the_key_again(tmp_path, key, monkeypatch):
    flushes = Flushes(monkeypatch)
    parent = settings(tmp_path, key)
    async with Node(parent):
        await start(replace(parent, data_dir=tmp_path / "data" / "fork-1"))
    assert len(flushes.sizes(key)) == 1


@unix_only("way to flush a directory")
async def test_directories_of_a_link_and_of_its_key_are_flushed(tmp_path, key, monkeypatch):
    link = tmp_path / "links" / "key"
    link.parent.mkdir()
    link.symlink_to(key)
    flushes = Flushes(monkeypatch)
    await start(settings(tmp_path, link))
    assert flushes.sizes(link.parent)
    assert flushes.sizes(key.parent)


async def test_failed_flush_of_the_key_stops_the_start_before_any_write(tmp_path, key, monkeypatch):
    Flushes(monkeypatch).fail(key, errno.EIO)
    with pytest.raises(StartError, match=r"the disk key in .* cannot be saved"):
        await start(settings(tmp_path, key))
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("code", [errno.EINVAL, errno.EROFS])
async def test_key_that_cannot_be_flushed_is_still_used(tmp_path, key, monkeypatch, code):
    Flushes(monkeypatch).fail(key, code)
    await start(settings(tmp_path, key))
