"""Checks the agent's systemd notifications and the shipped unit file."""

import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coterie.agent.process.systemd import SystemdNotifier

ROOT = Path(__file__).parents[2]
UNIT = ROOT / "deploy" / "systemd" / "coterie.service"
ANALYZE = shutil.which("systemd-analyze")

needs_systemd = pytest.mark.needs("systemd-analyze")

AGENT = [sys.executable, "-P", "-m", "coterie", "agent", "--dev", "--http", "127.0.0.1:0"]

Manager = tuple[socket.socket, str]


@pytest.fixture(params=["path", "abstract"])
def manager(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Manager]:
    """Provide the notification socket and the environment variables of systemd."""
    name = str(tmp_path / "notify")
    address = name if request.param == "path" else "@" + name
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(address.replace("@", "\0"))
        listener.settimeout(30)
        yield listener, address


@pytest.fixture
def agent(agent_packages, manager: Manager, tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Start an agent that has a 0.2-second watchdog and logs to `tmp_path / "log"`."""
    given = {"NOTIFY_SOCKET": manager[1], "WATCHDOG_USEC": "200000", "PATH": "/usr/bin"}
    with (tmp_path / "log").open("wb") as log:
        process = subprocess.Popen(AGENT, env=given, stderr=log, cwd=tmp_path)
    yield process
    process.kill()
    process.wait()


def received_until(listener: socket.socket, line: str) -> list[str]:
    """Return the notifications received up to and including `line`."""
    lines = [listener.recv(4096).decode()]
    while lines[-1] != line:
        lines.append(listener.recv(4096).decode())
    return lines


def test_agent_reports_readiness_liveness_and_shutdown(
    manager: Manager, agent: subprocess.Popen[bytes]
) -> None:
    listener, _ = manager
    received_until(listener, "READY=1")
    for _ in range(5):
        received_until(listener, "WATCHDOG=1")
    agent.send_signal(signal.SIGTERM)
    received_until(listener, "STOPPING=1")
    assert agent.wait(30) == 0


def test_log_shows_the_stack_of_a_hung_agent(
    manager: Manager, agent: subprocess.Popen[bytes], tmp_path: Path
) -> None:
    received_until(manager[0], "READY=1")
    # systemd sends SIGABRT when the watchdog expires.
    agent.send_signal(signal.SIGABRT)
    assert agent.wait(30) == -signal.SIGABRT
    assert "Fatal Python error: Aborted" in (tmp_path / "log").read_text()


def test_status_is_sent_once_per_change(manager: Manager) -> None:
    listener, address = manager
    supervisor = SystemdNotifier({"NOTIFY_SOCKET": address})
    for text in ("waiting", "waiting", "two\nlines"):
        supervisor.status(text)
    supervisor.ready()
    assert received_until(listener, "READY=1") == ["STATUS=waiting", "STATUS=two lines", "READY=1"]


@pytest.mark.parametrize(
    "environ",
    [
        {},
        {"WATCHDOG_USEC": "5000000"},
        {"NOTIFY_SOCKET": "@x", "WATCHDOG_USEC": "5000000", "WATCHDOG_PID": "1"},
        {"NOTIFY_SOCKET": "@x", "WATCHDOG_USEC": "0"},
        {"NOTIFY_SOCKET": "@x", "WATCHDOG_USEC": "soon"},
    ],
)
def test_agent_sends_no_keepalive_without_a_watchdog(environ: dict[str, str]) -> None:
    assert SystemdNotifier(environ).watchdog_timeout is None


def test_missing_service_manager_is_harmless(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    SystemdNotifier({"NOTIFY_SOCKET": str(tmp_path / "gone")}).ready()
    assert "cannot send READY=1" in caplog.text


@needs_systemd
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    assert ANALYZE is not None
    program = tmp_path / "coterie"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    unit = tmp_path / UNIT.name
    text = re.sub(r"(?m)^ExecStart=\S+", f"ExecStart={program}", UNIT.read_text())
    unit.write_text(text.replace("User=coterie", "User=daemon"))
    checked = subprocess.run(
        [ANALYZE, "verify", "--man=no", str(unit)], capture_output=True, text=True, check=False
    )
    complaints = [line for line in checked.stderr.splitlines() if UNIT.name in line]
    assert (checked.returncode, complaints) == (0, []), checked.stderr


@pytest.mark.parametrize("name", ["coterie.service", "coterie-host-agent.service"])
def test_unit_has_no_start_limit(name: str) -> None:
    unit_section, _, _ = UNIT.with_name(name).read_text("utf-8").partition("\n[Service]")
    assert "\nStartLimitIntervalSec=0\n" in unit_section
