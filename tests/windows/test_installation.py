"""Tests that an installation on Windows has working modules, client commands and a simulator."""

import socket
import subprocess
import sys

import pytest

from coterie.agent.client import Client
from coterie.cli.command import main
from tests.marks import windows_only

pytestmark = windows_only

IMPORT_EVERYTHING = """
import importlib
import pkgutil
import sys

def import_tree(name):
    try:
        module = importlib.import_module(name)
    except ModuleNotFoundError as error:
        # An optional package may be missing, but a module of Python or coterie may not.
        if error.name.partition(".")[0] in {"coterie", *sys.stdlib_module_names}:
            print(name, error)
        return
    for child in pkgutil.iter_modules(getattr(module, "__path__", ()), f"{name}."):
        if not child.name.endswith(".__main__") and child.name != "coterie.node.platform.unix":
            import_tree(child.name)

for package in ("crdt", "gossip", "node", "agent", "cli", "sim", "adapters"):
    import_tree(f"coterie.{package}")
"""


def run(*command, cwd=None):
    return subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)


def test_every_module_can_be_imported(tmp_path, monkeypatch, application):
    monkeypatch.setenv("COTERIE_APPLICATION", application)
    done = run(sys.executable, "-c", IMPORT_EVERYTHING, cwd=tmp_path)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr


def test_installed_command_runs_outside_the_checkout(tmp_path):
    done = run("coterie", "sim", "sweep", "--seeds", "0:2", "--jobs", "2", cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("line", ["--help", "lead --help", "sim --help"])
def test_help_is_printed(line, capsys):
    with pytest.raises(SystemExit) as caught:
        main(line.split())
    assert not caught.value.code
    assert "usage:" in capsys.readouterr().out


@pytest.mark.parametrize(
    "line",
    ["completion bash", "keygen", "token new", "members", "top", "wait --for ready", "debug a.zip"],
)
def test_client_command_succeeds(line, agent, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(line.split()) == 0


def test_client_saves_and_restores_a_backup(agent, tmp_path):
    assert main(["map", "put", "m", "k", "1"]) == 0
    assert main(["backup", str(tmp_path / "saved")]) == 0
    assert main(["restore", str(tmp_path / "saved")]) == 0


@pytest.mark.needs_packages("jinja2")
def test_render_replaces_its_output(agent, tmp_path):
    (tmp_path / "template").write_text("text")
    (tmp_path / "output").write_text("old")
    assert main(["render", str(tmp_path / "template"), str(tmp_path / "output"), "--once"]) == 0
    assert (tmp_path / "output").read_text() == "text"


def test_lead_runs_its_command(agent):
    done = run("coterie", "lead", "job", "--", sys.executable, "-c", "print('leading')")
    assert (done.returncode, done.stdout) == (0, "leading\n"), done.stderr


def test_doctor_reports_an_unreachable_agent():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        done = run("coterie", "doctor", "--agent", f"127.0.0.1:{unused.getsockname()[1]}")
    assert (done.returncode, done.stderr) == (1, "")
    assert done.stdout.startswith("agent: ")


def test_client_sends_several_requests(agent):
    with Client(agent.http) as client:
        assert client.get("healthz") == client.get("healthz")
