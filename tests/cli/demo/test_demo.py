"""The demo: a successful run, error reporting, and cleanup of its agents."""

import fcntl
import os
import pty
import signal
import subprocess
import sys
import termios
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from coterie.cli.demo import scenario
from coterie.cli.demo.cluster import SHUTDOWN_TIMEOUT_SECONDS, DemoError
from coterie.cli.demo.workload import Expected, compare, installed_packages, readme_words, words
from tests.agent.clusters import Cluster
from tests.waiting import until


def test_demo_succeeds_and_prints_statistics() -> None:
    command = [sys.executable, "-P", "-m", "coterie", "demo"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=110, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    for shown in "n1 failed", "healed", "every agent has the expected data", "bytes received":
        assert shown in result.stdout


def test_demo_times_out_and_stops_its_agents(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clusters: list[Cluster] = []

    class RecordingCluster(Cluster):
        def close(self, *, keep_logs: bool) -> None:
            clusters.append(self)
            super().close(keep_logs=False)

    monkeypatch.setattr(scenario, "Cluster", RecordingCluster)
    monkeypatch.setattr(scenario, "DEMO_TIMEOUT_SECONDS", 0.0)
    with pytest.raises(DemoError, match="demo failed: timed out after"):
        scenario.run(keep=False)
    (cluster,) = clusters
    assert all(agent.pid is None for agent in cluster.agents)
    assert not cluster.directory.exists()


@pytest.mark.long
def test_demo_error_names_crashed_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    class ClusterWithoutLogs(Cluster):
        def close(self, *, keep_logs: bool) -> None:
            super().close(keep_logs=False)

    def load(self: scenario.Scenario) -> None:
        pid = self.agents[2].pid
        assert pid is not None
        os.kill(pid, signal.SIGABRT)
        self.wait_until("n3 has exited", lambda: self.agents[2].exit_code() is not None)
        self.agents[2].client.get("v1", "status")

    monkeypatch.setattr(scenario, "Cluster", ClusterWithoutLogs)
    monkeypatch.setattr(scenario.Scenario, "load", load)
    with pytest.raises(DemoError, match=r"demo failed: cannot reach .* \(n3 exited with -6\)"):
        scenario.run(keep=False)


@pytest.mark.parametrize(
    "signum", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.long)]
)
@pytest.mark.long
def test_interrupted_demo_cleans_up(tmp_path: Path, signum: int) -> None:
    command = [sys.executable, "-P", "-m", "coterie", "demo"]
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    # SIGINT is ignored when the tests run in the background, and the child would inherit that.
    with subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        text=True,
        env=environment,
        preexec_fn=partial(signal.signal, signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509
    ) as demo:
        assert demo.stdout is not None
        for line in demo.stdout:
            if "writing" in line:
                break
        assert agent_pids(tmp_path)
        demo.send_signal(signum)
        demo.stdout.read()
    assert demo.returncode == 130
    assert agent_pids(tmp_path) == []
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_agents_leave_when_demo_is_killed(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-P", "-m", "coterie", "demo"],
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"TMPDIR": str(tmp_path)},
    ) as demo:
        assert demo.stdout is not None
        for line in demo.stdout:
            if "writing" in line:
                break
        assert len(agent_pids(tmp_path)) == 5
        demo.kill()
    until(lambda: not agent_pids(tmp_path))
    for log in tmp_path.glob("*/*.log"):
        assert log.read_text().endswith(" left\n")


@pytest.mark.long
def test_demo_cleans_up_when_terminal_closes(tmp_path: Path) -> None:
    controller, terminal = pty.openpty()
    demo = subprocess.Popen(
        [sys.executable, "-P", "-m", "coterie", "demo"],
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        env=os.environ | {"TMPDIR": str(tmp_path)},
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),  # noqa: PLW1509
    )
    os.close(terminal)
    shown = b""
    while b"writing" not in shown:
        shown += os.read(controller, 65536)
    os.close(controller)
    demo.wait(30)
    assert agent_pids(tmp_path) == []
    assert list(tmp_path.iterdir()) == []


def test_second_signal_kills_agents_without_waiting(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-P", "-m", "coterie", "demo"],
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"TMPDIR": str(tmp_path)},
    ) as demo:
        until(lambda: len(agent_pids(tmp_path)) == 5)
        # Pause the agents, so that they cannot leave gracefully.
        for pid in agent_pids(tmp_path):
            os.kill(pid, signal.SIGSTOP)
        demo.terminate()

        def terminate_again() -> bool:
            demo.terminate()
            return demo.poll() is not None

        start_time = time.monotonic()
        until(terminate_again)
        assert time.monotonic() - start_time < SHUTDOWN_TIMEOUT_SECONDS
    assert demo.returncode == 128 + signal.SIGTERM
    assert agent_pids(tmp_path) == []
    assert list(tmp_path.iterdir()) == []


def agent_pids(directory: Path) -> list[int]:
    """Return the IDs of the processes whose command line mentions `directory`."""
    pids = []
    for process in Path("/proc").glob("[0-9]*"):
        # The process may exit during the scan.
        with suppress(OSError):
            command = (process / "cmdline").read_bytes().decode(errors="replace")
            if str(directory) in command:
                pids.append(int(process.name))
    return pids


@pytest.mark.parametrize(
    ("actual", "expected"),
    [
        ({"a": 1}, {"a": 2}),
        ({"a": 1}, {}),
        ({}, {"a": None, "b": 1}),
        (["a"], ["a", "b"]),
        (3, 4),
    ],
)
def test_compare_reports_difference(actual: Any, expected: Any) -> None:
    with pytest.raises(DemoError, match=r"^thing differs on n2 \(expected .*, got .*\)$"):
        compare("n2", "thing", actual, expected)
    compare("n2", "thing", expected, expected)


def test_expected_counters_sum_increments() -> None:
    expected = Expected(increments=[("a", 1), ("b", 5), ("a", -3)])
    assert expected.counters() == {"a": -2, "b": 5}


def test_words_are_lowercased() -> None:
    assert words("Don't panic: `make demo`, 2 times") == ["don't", "panic", "make", "demo", "times"]


def test_workload_has_data_with_and_without_dpkg(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "coterie" in readme_words()
    assert installed_packages()
    monkeypatch.setattr("shutil.which", lambda name: None)
    assert "trio" in installed_packages()
