"""Tests for reloading the configuration on SIGHUP."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from coterie.agent.client import Client
from coterie.cli.command import main
from tests.waiting import until

pytestmark = pytest.mark.usefixtures("agent_packages")

INITIAL_CONFIG = """
bind = "127.0.0.1:0"
profile = "local"
max_value = 1000
tags = { role = "web", zone = "a" }
[on_query]
load = "echo low"
"""

UPDATED_CONFIG = """
bind = "127.0.0.1:0"
profile = "lan"
max_value = 10
memory_limit = "1 MiB"
tags = { role = "db" }
[on_query]
size = "echo big"
[on_event]
deploy = "touch deployed"
"""


@pytest.fixture
def reload(tmp_path: Path) -> Iterator[Callable[[str, str], Client]]:
    """Start an agent, and yield a function that reloads it with a new configuration.

    The function rewrites the file, sends SIGHUP, and waits for the given text in the log.
    """
    file, log = tmp_path / "agent.toml", tmp_path / "log"
    file.write_text(INITIAL_CONFIG)
    command = [sys.executable, "-P", "-m", "coterie", "agent", "--http", "127.0.0.1:0"]
    with log.open("wb") as stderr:
        agent = subprocess.Popen(
            [*command, "--config", str(file), "--data-dir", ":memory:"],
            cwd=tmp_path,
            stderr=stderr,
            start_new_session=True,
        )
    until(lambda: "/readyz is 200" in log.read_text())
    client = Client(log.read_text().partition("http=")[2].split()[0], timeout=30)
    client.request("PUT", "v1", "tags", body='{"mine": "1"}')

    def rewrite_and_reload(text: str, line: str) -> Client:
        file.write_text(text)
        os.kill(agent.pid, signal.SIGHUP)
        until(lambda: line in log.read_text())
        return client

    yield rewrite_and_reload
    client.close()
    agent.kill()
    agent.wait()


def test_reloadable_settings_apply_immediately(
    reload: Callable[[str, str], Client], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    client = reload(UPDATED_CONFIG, "these settings require a restart: profile\n")
    changed = "changed: tags, max_value, memory_limit, on_query, on_event\n"
    assert changed in (tmp_path / "log").read_text()
    assert client.get("v1", "tags") == {"tags": {"mine": "1", "role": "db"}}
    assert client.get("v1", "status")["data"]["memory_limit"] == 2**20
    client.request("POST", "v1", "broadcast", body='{"topic": "deploy"}')
    until((tmp_path / "deployed").exists)
    assert main(["map", "put", "m", "key", "x" * 100, "--agent", client.agent]) == 2
    assert "exceeds the max_value limit of 10" in capsys.readouterr().err


def test_invalid_configuration_is_not_applied(reload: Callable[[str, str], Client]) -> None:
    invalid = UPDATED_CONFIG.replace('"lan"', '"moon"')
    client = reload(
        invalid, "cannot reload the settings: profile: must be lan, wan or local, got 'moon'"
    )
    assert client.get("v1", "tags") == {"tags": {"mine": "1", "role": "web", "zone": "a"}}


def test_queued_events_keep_their_command_after_reload(
    reload: Callable[[str, str], Client], tmp_path: Path
) -> None:
    os.mkfifo(tmp_path / "gate")
    slow = """\n[on_event]\nslow = "sh -c 'cat gate; echo $COTERIE_PAYLOAD >> done'"\n"""
    client = reload(INITIAL_CONFIG + slow, "changed: on_event\n")
    for number in "12":
        client.request("POST", "v1", "broadcast", body=f'{{"topic": "slow", "payload": {number}}}')
    reload(INITIAL_CONFIG, "changed: on_event\n")
    done = tmp_path / "done"
    for expected in ("1\n", "1\n2\n"):
        # Opening the FIFO unblocks one command.
        (tmp_path / "gate").write_text("")
        until(lambda text=expected: done.exists() and done.read_text() == text)


def test_conflict_with_a_registration_refuses_the_whole_reload(reload):
    client = reload(INITIAL_CONFIG + "[services.old]", "changed: services")
    body = json.dumps({"check": {"id": "live", "ttl": "1h"}})
    client.request("PUT", "v1", "services", "api", "api", body=body)
    conflicting = UPDATED_CONFIG + '[services.new]\ncheck = { id = "live", ttl = "1h" }'
    reload(conflicting, "the check 'live' already belongs to 'api'")
    assert client.get("v1", "tags")["tags"]["role"] == "web"
    assert [row["name"] for row in client.get("v1", "services")["services"]] == ["api", "old"]
    client.request("PUT", "v1", "maps", "m", "k", body=json.dumps("x" * 100))
