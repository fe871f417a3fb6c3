"""Tests for the claims about Windows and macOS, whose differences are emulated on this host."""

import os
import selectors
import shutil
import socket
import stat
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from coterie.agent.dns.server import _reply_pktinfo
from coterie.node.local_group import exit_watch
from coterie.node.storage import atomic_file

UNSUPPORTED = "a node runs on Linux and macOS, but not on Windows"


@pytest.fixture
def python(tmp_path):
    """Return a function that runs Python in `tmp_path`, without Unix-only modules and functions."""
    shutil.copy(Path(__file__).with_name("without_unix.py"), tmp_path / "sitecustomize.py")

    def run(*arguments):
        return subprocess.run(
            [sys.executable, *arguments],
            env=os.environ | {"PYTHONPATH": str(tmp_path)},
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    return run


IMPORT_EVERYTHING = """
import importlib, pkgutil, coterie
def walk(name):
    try:
        module = importlib.import_module(name)
    except ImportError as error:
        print(name, error)
        return
    for each in pkgutil.iter_modules(getattr(module, "__path__", ()), name + "."):
        if not each.name.endswith("__main__"):
            walk(each.name)
for package in ("crdt", "gossip", "sim", "cli", "node", "agent", "adapters"):
    walk(f"coterie.{package}")
"""


def test_every_module_imports_without_unix_or_gives_the_platform_error(python):
    done = python("-c", IMPORT_EVERYTHING)
    assert done.returncode == 0, done.stderr
    errors = dict(line.split(" ", 1) for line in done.stdout.splitlines())
    assert {name: text for name, text in errors.items() if not text.startswith(UNSUPPORTED)} == {}
    portable = ("crdt", "gossip", "sim", "cli.subcommands", "agent.client", "adapters.cachelib")
    failed = [name for name in errors if name.removeprefix("coterie.").startswith(portable)]
    assert failed == ["coterie.sim.app"]


@pytest.mark.parametrize("name", ["Node", "BlockingNode", "AsyncioNode", "Config"])
def test_node_class_gives_the_platform_error_without_unix(python, name):
    errors = python("-c", f"from coterie import {name}").stderr
    assert errors.splitlines()[-1].startswith(f"ImportError: {UNSUPPORTED}")
    assert errors.count("Traceback") == 1


@pytest.mark.parametrize("command", ["agent --dev", "demo", "config check"])
def test_command_that_needs_a_node_prints_one_line_without_unix(python, command):
    done = python("-m", "coterie", *command.split())
    assert done.returncode == 1
    (line,) = done.stderr.splitlines()
    assert UNSUPPORTED in line


COMMANDS = """
import shlex, sys
from coterie.cli.command import main
for line in sys.argv[1:]:
    try:
        code = main(shlex.split(line))
    except SystemExit as exit:
        code = exit.code
    assert not code, line
"""


def test_client_commands_work_without_unix(python, agent, tmp_path):
    (tmp_path / "template").write_text("text")
    (tmp_path / "output").write_text("old")
    lines = [
        *("--help", "lead --help", "sim --help", "completion bash"),
        *("keygen", "token new", "members", "top", "map put m k 1", "wait --for ready"),
        *("backup saved", "restore saved", "debug report.zip", "render template output --once"),
        f"lead job -- {sys.executable} -c pass",
        "sim run --nodes 3 --seconds 1",
        "sim sweep --seeds 0:2 --jobs 2",
    ]
    done = python("-c", COMMANDS, *lines)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "output").read_text() == "text"


def test_doctor_reports_an_unreachable_agent_without_unix(python):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        done = python("-m", "coterie", "doctor", "--agent", f"127.0.0.1:{unused.getsockname()[1]}")
    assert (done.returncode, done.stderr) == (1, "")
    assert done.stdout.startswith("agent: ")


@pytest.mark.parametrize("command", ["members", "doctor"])
def test_application_option_is_rejected_without_unix(python, command):
    done = python("-m", "coterie", "--application", "shop", command)
    assert done.returncode == 2
    (line,) = done.stderr.splitlines()
    assert "this platform has no Unix sockets" in line


CLIENT = """
import sys
from coterie.agent.client import Client
with Client(sys.argv[1]) as client:
    print(client.get("healthz") == client.get("healthz"))
Client("unix:agent.sock")
"""


def test_client_reuses_its_connection_without_unix(python, agent):
    done = python("-c", CLIENT, agent.http)
    assert done.stdout == "True\n"
    assert done.stderr.endswith("this platform has no Unix sockets\n")


class SilentOnPipes(selectors.DefaultSelector):
    """Reports no events for named pipes, like kqueue on macOS."""

    def select(self, timeout=None):
        events = super().select(timeout)
        return [each for each in events if not stat.S_ISFIFO(os.fstat(each[0].fd).st_mode)]


async def test_killed_process_is_detected_if_the_selector_ignores_pipes(tmp_path, monkeypatch):
    monkeypatch.setattr(exit_watch, "DefaultSelector", SilentOnPipes)
    survivor, killed = (exit_watch.ExitWatcher(lambda: [tmp_path]) for _ in range(2))
    survivor.create_pipes("survivor")
    killed.create_pipes("killed")
    send, receive = trio.open_memory_channel(1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(survivor.run, send.send_nowait)
        await trio.testing.wait_all_tasks_blocked()
        killed.close_descriptors()
        with trio.fail_after(20):
            assert await receive.receive() == "killed"
        nursery.cancel_scope.cancel()
    survivor.close()


def test_dns_reply_has_the_queried_address_if_the_kernel_omits_the_source():
    queried = socket.inet_aton("192.0.2.1")
    *_, data = _reply_pktinfo((socket.IPPROTO_IP, 26, b"\1\0\0\0" + bytes(4) + queried))
    assert data == bytes(4) + queried + queried


def test_file_is_flushed_from_the_drive_cache_on_macos(tmp_path, monkeypatch):
    commands = []
    fcntl = SimpleNamespace(F_FULLFSYNC=51, fcntl=lambda _, command: commands.append(command))
    monkeypatch.setattr(atomic_file, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setitem(sys.modules, "fcntl", fcntl)
    atomic_file.AtomicFile(tmp_path / "file").finish()
    assert commands == [51, 51]
