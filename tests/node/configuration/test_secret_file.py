"""A node reads its secret from `secret_file`, and follows changes to the file."""

import logging
import pickle
from dataclasses import replace

import pytest

from coterie import BlockingNode, Config, Node
from coterie.node import ConfigError, NodeError
from coterie.node.configuration import secret_file
from coterie.node.configuration.key_derivation import new_secret
from tests.node.trio_nodes import config
from tests.waiting import eventually


@pytest.fixture
def secret(tmp_path, monkeypatch):
    monkeypatch.setattr(secret_file, "CHECK_INTERVAL_SECONDS", 0.01)
    path = tmp_path / "secret"
    path.touch(0o600)
    path.write_text(new_secret())
    return path


def test_config_reads_secret_files(secret):
    for made in (
        Config(secret_file=secret, disk_key_file=str(secret)),
        Config.local("shop", secret_file=secret, disk_key_file=secret),
    ):
        copy = pickle.loads(pickle.dumps(replace(made, name="other")))
        assert copy.secret == copy.disk_key == secret.read_bytes()
        assert copy.secret.path == secret
        assert replace(made, secret="other").secret == "other"
        assert secret.read_text() not in repr(made)
    with pytest.raises(ConfigError, match="secret_file: cannot be combined"):
        Config(secret_file=secret, secret="other")
    with pytest.raises(ConfigError, match="disk_key_file: cannot read"):
        Config(disk_key_file=secret.with_name("absent"))


async def test_changed_secret_file_updates_the_settings_but_not_the_keyring(secret, caplog):
    caplog.set_level(logging.INFO, "coterie")
    async with Node(config("a", secret=None, secret_file=secret)) as node:
        (old,) = await node.keys.list()
        new_id = await node.keys.add(new := new_secret())

        secret.unlink()
        await eventually(lambda: "keeping the configured secret" in caplog.text)
        with pytest.raises(NodeError, match="have it in their settings: a"):
            await node.keys.remove(old.id)

        secret.write_text("an unknown passphrase")
        await eventually(lambda: "this cluster does not know it" in caplog.text)
        with pytest.raises(NodeError, match="unknown secret in their settings: a"):
            await node.keys.remove(old.id)
        assert [each.id for each in await node.keys.list()] == [old.id, new_id]

        secret.write_text(new)
        await eventually(lambda: "it is valid in this cluster" in caplog.text)
        await node.keys.remove(old.id)
        assert [(each.id, each.settings) for each in await node.keys.list()] == [(new_id, ("a",))]


def test_node_starts_with_the_current_contents_of_the_secret_file(secret):
    settings = config("a", secret=None, secret_file=secret)
    secret.write_text(new := new_secret())
    with BlockingNode(settings) as node, BlockingNode(config("b", secret=new)) as other:
        assert node.keys.list()[0].id == other.keys.list()[0].id
