"""Tests of Ctrl-C, Ctrl-Break and the closing of the console on Windows."""

import json
import sys

import pytest

from coterie import BlockingNode, Config
from coterie.agent.client import Client
from coterie.cli.command import main
from tests.waiting import until
from tests.windows.consoles import (
    CTRL_BREAK,
    CTRL_C,
    CTRL_CLOSE,
    close_console,
    read_until,
    running,
    running_agent,
    send_event,
)

pytestmark = pytest.mark.skipif(sys.platform != "win32", reason="needs the console of Windows")

SECRET = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="

EMBEDDED_NODE = """
import sys, time
from coterie import BlockingNode, Config
config = Config(name="leaver", bind="127.0.0.1:0", join=[sys.argv[1]], secret=sys.argv[2])
node = BlockingNode(config).start()
time.sleep(60)
"""

BLOCKED_COMMAND = """
import socket, sys
from coterie.__main__ import main
from coterie.cli import command

def block():
    reader, writer = socket.socketpair()
    try:
        print("waiting", flush=True)
        reader.recv(1)
    except KeyboardInterrupt:
        return 130

command.main = block
sys.exit(main())
"""


@pytest.fixture
def witness(monkeypatch):
    monkeypatch.setenv("COTERIE_SECRET", SECRET)
    with BlockingNode(Config(name="witness", bind="127.0.0.1:0", secret=SECRET)) as node:
        yield node


def wait_for_leaver(witness, state):
    until(lambda: ("leaver", state) in [(each.name, each.state) for each in witness.members()])


@pytest.mark.parametrize("event", [CTRL_C, CTRL_BREAK])
def test_agent_leaves_on_a_key(event):
    with running_agent("--dev") as agent:
        send_event(agent.process, event)
        read_until(agent.process, r" left$")
        assert agent.process.wait(30) == 0


def test_agent_leaves_when_its_console_closes(witness):
    with running_agent("--name", "leaver", "--join", str(witness.address)) as agent:
        wait_for_leaver(witness, "alive")
        close_console(agent.process)
        read_until(agent.process, "the console was closed")
    wait_for_leaver(witness, "left")


def test_closing_console_does_not_wait_for_an_unreachable_member(witness):
    """An extended leave would end only after 25 s, when Windows has long ended the process."""
    options = ("--name", "leaver", "--join", str(witness.address), "--fault-injection")
    with running_agent(*options) as agent, Client(agent.url) as client:
        wait_for_leaver(witness, "alive")
        client.request("PUT", "v1", "faults", body=json.dumps({"block": [str(witness.address)]}))
        assert main(["counter", "increment", "unsent", "--agent", agent.url]) == 0
        send_event(agent.process, CTRL_CLOSE)
        assert agent.process.wait(15) == 0


def test_threaded_node_leaves_when_its_console_closes(witness):
    with running(sys.executable, "-c", EMBEDDED_NODE, str(witness.address), SECRET) as process:
        wait_for_leaver(witness, "alive")
        close_console(process)
    wait_for_leaver(witness, "left")


def test_ctrl_c_ends_a_command_that_waits_for_a_socket():
    with running(sys.executable, "-c", BLOCKED_COMMAND) as process:
        read_until(process, "waiting")
        send_event(process, CTRL_C)
        assert process.wait(10) == 130


BLOCKED_CALL = """
import socket, sys, threading, time
from coterie import BlockingNode, Config
from coterie.agent.client import Client

with BlockingNode(Config(name="a", bind="127.0.0.1:0")) as node:
    silent_server = socket.create_server(("127.0.0.1", 0))
    client = Client(f"http://127.0.0.1:{silent_server.getsockname()[1]}", timeout=60)
    is_computing = threading.Event()

    @node.cache("slow").memoize
    def compute():
        is_computing.set()
        time.sleep(60)

    threading.Thread(target=compute, daemon=True).start()
    is_computing.wait()
    threading.Timer(0.5, print, ["waiting"], {"flush": True}).start()
    try:
        eval(sys.argv[1])
    except KeyboardInterrupt:
        sys.exit(130)
"""


@pytest.mark.parametrize(
    "call",
    [
        "list(node.broadcasts())",
        "node.sync(acks=2, timeout=60)",
        "compute()",
        "client.get('v1', 'status')",
    ],
)
def test_ctrl_c_ends_a_blocking_call_of_the_library(call):
    with running(sys.executable, "-c", BLOCKED_CALL, call) as process:
        read_until(process, "waiting")
        send_event(process, CTRL_C)
        assert process.wait(10) == 130
