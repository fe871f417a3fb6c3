"""The CLI sends idempotency keys, so that a command with an unknown outcome can be repeated."""

import re

import pytest

from coterie.agent import attach
from coterie.cli.applications import find_socket
from tests.cli.running import run_failing, run_ok
from tests.node.sharded_cluster import member


@pytest.fixture(autouse=True)
def node(application, monkeypatch):
    with member("a", application=application) as node:
        attach(node)
        monkeypatch.setenv("COTERIE_AGENT", find_socket(application))
        yield node


def test_failed_command_names_the_key_with_which_it_counts_once(capsys, node):
    command = "counter", "increment", "paid", "50"
    message = run_failing(capsys, 4, *command, "--acks", "2", "--timeout", "50ms")
    option = re.search(r"--idempotency-key \w+", message)[0].split()
    assert run_ok(capsys, *command, *option) == "50\n"
    assert run_ok(capsys, *command) == "100\n"
    for _ in range(2):
        assert run_ok(capsys, *command, "--idempotency-key", "ключ 1") == "150\n"
