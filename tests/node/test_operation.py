"""Readiness, membership logs, secret files, keyring inheritance and port ranges."""

import logging
import os
import pickle
import socket
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from uuid import uuid4

import pytest
import trio

from coterie import BlockingNode, Config, Node
from coterie.node import CallTimeout, ConfigError, NodeClosed, NodeError, StartError, secret_file
from coterie.node.configuration.key_derivation import new_secret
from coterie.node.local_group.runtime_dirs import group_directories
from coterie.node.system import System
from coterie.sim.app import SimulatedCluster, run
from tests.node.trio_nodes import config
from tests.node.workers import clean_up
from tests.ports import reserve_ports
from tests.waiting import eventually


@pytest.fixture
def application():
    name = f"test-{uuid4().hex}"
    yield name
    clean_up(name)


@pytest.fixture
def secret(tmp_path, monkeypatch):
    monkeypatch.setattr(secret_file, "CHECK_INTERVAL_SECONDS", 0.01)
    path = tmp_path / "secret"
    path.touch(0o600)
    path.write_text(new_secret())
    return path


def test_wait_ready_logs_and_raises_the_reason(caplog):
    caplog.set_level(logging.INFO, "coterie")
    with BlockingNode(config("a", min_members=2)) as node:
        with pytest.raises(CallTimeout) as caught:
            node.wait_ready(timeout=0.3)
        assert not node.readiness
        assert node.readiness.reason in str(caught.value)
        assert f"waiting until the node is ready: {node.readiness.reason}" in caplog.text
        with BlockingNode(replace(config("b"), join=[str(node.address)])):
            node.wait_ready(timeout=20)
            assert node.readiness
    with pytest.raises(NodeClosed):
        node.wait_ready()


async def test_wait_ready_warns_every_ten_seconds(caplog, autojump_clock):
    async with Node(config("a", min_members=2)) as node:
        with pytest.raises(CallTimeout):
            await node.wait_ready(timeout=25)
    waits = [each for each in caplog.records if "waiting until" in each.getMessage()]
    assert [each.levelname for each in waits] == ["WARNING", "WARNING"]


def test_membership_changes_are_logged(caplog):
    async def main():
        async with SimulatedCluster(nodes=2) as cluster:
            await cluster.converged(timeout=30)
            cluster.partition({"n0"}, {"n1"})
            await trio.sleep(30)
            cluster.heal()
            await trio.sleep(30)
            await cluster["n1"].leave()
            await trio.sleep(5)

    caplog.set_level(logging.INFO, "coterie")
    run(main, seed=1)
    lines = [each.getMessage() for each in caplog.records if each.levelname == "INFO"]
    for kind in "Joined", "Failed", "Recovered", "Left":
        assert sum(f"Member{kind}: n1 at " in line for line in lines) == 1, kind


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


def test_additional_worker_inherits_the_keyring(application):
    settings = Config.local(application, secret=new_secret())
    with BlockingNode(settings) as first:
        (old,) = first.keys.list()
        new_id = first.keys.add(new_secret())
        first.keys.remove(old.id, force=True)
        with BlockingNode(settings) as second:
            second.wait_ready(timeout=20)
            assert [(each.id, len(each.members)) for each in second.keys.list()] == [(new_id, 2)]
        with BlockingNode(Config.local(application, secret=new_secret())) as stranger:
            assert stranger.keys.list()[0].id != new_id
    assert not [path for each in group_directories(application) for path in each.glob("keyring*")]


FORK_AFTER_ROTATION = """
import os
from coterie import BlockingNode, Config
from coterie.node.configuration.key_derivation import new_secret
config = Config(name="web", bind="127.0.0.1:0", secret=new_secret(), profile="local")
with BlockingNode(config, after_fork="rejoin") as node:
    (old,) = node.keys.list()
    node.keys.add(new_secret())
    node.keys.remove(old.id, force=True)
    node.map("settings")["theme"] = "dark"
    if not os.fork():
        print(node.map("settings").get("theme"), flush=True)
        node.close()
        os._exit(0)
    os.wait()
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="requires fork")
def test_forked_worker_inherits_the_keyring():
    command = [sys.executable, "-c", FORK_AFTER_ROTATION]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout == "dark\n", done.stderr


def test_processes_bind_within_the_range_until_it_is_exhausted(application):
    ports = reserve_ports(3)
    settings = Config.local(application, ports=f"{ports[0]}-{ports[-1]}")
    with BlockingNode(settings) as first, BlockingNode(settings) as second:
        assert [first.address.port, second.address.port] == ports[1:]
        with pytest.raises(StartError, match=f"no UDP port is free in the range {settings.ports}"):
            BlockingNode(settings).start()


async def test_join_requests_go_from_the_range_to_its_first_port(application, monkeypatch):
    ports, temporary = reserve_ports(2), []
    monkeypatch.setattr(System, "temporary_socket", lambda _, sock: temporary.append(sock))
    settings = Config.local(application, ports=f"{ports[0]}-{ports[1]}", join=["127.0.0.1"])
    with closing(trio.socket.socket(type=socket.SOCK_DGRAM)) as seed, trio.fail_after(30):
        await seed.bind(("127.0.0.1", ports[0]))
        async with Node(settings):
            assert {(await seed.recvfrom(2048))[1][1] for _ in range(5)} == {ports[1]}
    assert not temporary


@pytest.mark.parametrize("ports", ["21000", "21000-21000", "0-5", "9-3", "1-65536", 21000, ""])
def test_invalid_port_range_is_rejected(ports):
    with pytest.raises(ConfigError, match="ports: must be a range"):
        Config.local("shop", ports=ports)


def test_port_range_requires_an_application_without_a_fixed_port():
    with pytest.raises(ConfigError, match="ports: requires an application"):
        Config(ports="21000-21015")
    with pytest.raises(ConfigError, match="ports: cannot be combined"):
        Config.local("shop", ports="21000-21015", bind="127.0.0.1:7000")
