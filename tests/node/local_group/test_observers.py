"""Observers in a local group, with real sockets and the settings of their service."""

import asyncio
import signal
import subprocess
import sys
from dataclasses import replace

import pytest
import trio

from coterie.node import AsyncioNode, BlockingNode, Config, Node, NodeError
from coterie.node.configuration.config import HostName

SHELL = """
import sys
from coterie.node import BlockingNode, Config
with BlockingNode(Config.local(sys.argv[1], observer=True)):
    print(flush=True)
    input()
"""


def test_observer_takes_neither_the_name_nor_the_directory_of_a_worker(
    application, tmp_path, caplog
):
    config = Config.local(application, data_dir=tmp_path)
    with BlockingNode(config) as worker:
        worker.map("flags")["signups"] = "closed"
    files = {*tmp_path.iterdir()}
    with BlockingNode(replace(config, observer=True)) as shell:
        assert shell.name.endswith("-observer")
        with pytest.raises(NodeError, match="has not reached a full member"):
            shell.map("flags").setdefault("signups", "open")
        shell.counter("c").increment()
        with BlockingNode(config) as worker:
            assert worker.name == HostName.own()
            shell.sync(acks="all", timeout=20)
            shell.close()
            assert (worker.counter("c").value, worker.map("flags")["signups"]) == (1, "closed")
            assert worker.erase("flags", timeout=20).complete
    assert {*tmp_path.iterdir()} == files
    assert "starts alone" not in caplog.text


@pytest.fixture
def saved(application, tmp_path):
    """Return the settings of a stopped service, and the path of its backup."""
    config, path = Config.local(application, data_dir=tmp_path / "data"), tmp_path / "backup"
    with BlockingNode(config) as worker:
        worker.map("users")["key"] = 1
        worker.backup(path)
    return config, path


def test_lone_observer_cannot_erase_back_up_or_restore_unnoticed(saved):
    config, path = saved
    with BlockingNode(replace(config, observer=True)) as shell:
        with pytest.raises(NodeError, match="has not reached a full member"):
            shell.erase("users")
        with pytest.raises(NodeError, match="has not reached a full member"):
            shell.backup(path)
        with pytest.raises(NodeError, match="has not reached a full member"):
            shell.restore(path)


def test_observer_hands_off_a_restore_or_reports_its_loss(application, saved):
    config, path = saved
    with BlockingNode(Config.local(application)) as worker:
        with BlockingNode(replace(config, observer=True)) as shell:
            shell.restore(path)
        assert worker.map("users") == {"key": 1}
        shell = BlockingNode(replace(config, observer=True))
        shell.start()
        shell.restore(path)
    with pytest.raises(NodeError, match="may be lost"):
        shell.close()


def test_closing_a_lone_observer_raises_in_every_node_class(application):
    config = Config.load(environ={"COTERIE_APPLICATION": application, "COTERIE_OBSERVER": "1"})

    async def write(kind):
        async with kind(config) as node:
            node.counter("c").increment()

    with pytest.raises(NodeError, match="no full member"):
        trio.run(write, Node)
    with pytest.raises(NodeError, match="no full member"):
        asyncio.run(write(AsyncioNode))
    with pytest.raises(NodeError, match="no full member"), BlockingNode(config) as node:
        node.counter("c").increment()


def test_lone_observer_without_writes_closes_without_waiting(application):
    config = Config.local(application, observer=True)
    # If the observer waited for a member to take its data, the test would time out.
    with BlockingNode(replace(config, handover=600)) as node:
        assert len(node.members()) == 1


def test_service_starts_beside_a_suspended_shell(application):
    command = [sys.executable, "-c", SHELL, application]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shell:
        try:
            assert shell.stdout.readline()
            shell.send_signal(signal.SIGSTOP)
            with BlockingNode(Config.local(application)) as worker:
                # An unresponsive full member would delay readiness by ten seconds.
                worker.wait_ready(timeout=6)
                worker.counter("c").increment()
                worker.sync(acks="majority", timeout=6)
        finally:
            shell.kill()
