"""`coterie bench network` reports its rows, and leaves nothing behind."""

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from coterie.bench import namespaces, network
from coterie.bench.agents import wait_for
from coterie.bench.measure import UNFINISHED, Comparison
from coterie.cli.command import main
from coterie.node.errors import NodeError

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")


@pytest.fixture
def privileged():
    if missing := namespaces.missing_requirement():
        pytest.skip(f"needs {missing}")


def processes_using(directory):
    """Return the IDs of the processes whose TMPDIR is `directory`."""
    found = []
    for path in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):
            if f"TMPDIR={directory}".encode() in path.read_bytes().split(b"\0"):
                found.append(int(path.parent.name))
    return found


@contextmanager
def benchmark(*options):
    """Run the command in a subprocess, and yield the process and its temporary directory.

    In this process, `conftest.py` forks agents from a server that is outside the namespaces.
    """
    argv = [sys.executable, "-m", "coterie", "bench", "network", *options]
    # The path of a Unix socket below `tmp_path` could be too long.
    with TemporaryDirectory() as directory:
        environment = os.environ | {"TMPDIR": directory}
        with subprocess.Popen(argv, stdout=subprocess.PIPE, env=environment) as process:
            try:
                yield process, Path(directory)
            finally:
                process.kill()


@pytest.mark.usefixtures("privileged")
def test_new_member_is_compared_with_tcp_over_the_emulated_link():
    with benchmark("--only", "long link", "--scale", "0.001", "-o", "json") as (process, directory):
        seconds, traffic = json.loads(process.communicate(timeout=60)[0])["figures"]
        assert process.returncode == 0
        assert processes_using(directory) == []
        assert list(directory.iterdir()) == []
    assert seconds["what"] == "new member, 0.02 MB, 100 ms, 100 Mbit/s, 100 ms buffer: time"
    # These lower bounds hold on any host: one round trip, and one copy of the data.
    for figure, minimum in (seconds, 0.1), (traffic, 1.0):
        (tcp,) = figure["beside"]
        assert tcp["peer"] == "TCP"
        assert min(figure["value"], tcp["value"]) > minimum


@pytest.mark.usefixtures("privileged")
@pytest.mark.parametrize(
    "number",
    [signal.SIGINT, pytest.param(signal.SIGTERM, marks=[pytest.mark.long, pytest.mark.root])],
)
def test_signal_removes_processes_and_files(number):
    with benchmark("--only", "long link", "--scale", "0.01") as (process, directory):
        wait_for(lambda: any(directory.glob("*/*.sock")), "for the first agent")
        assert len(processes_using(directory)) >= 3
        process.send_signal(number)
        assert process.wait(30) == 128 + number
        assert not list(directory.iterdir())
        wait_for(lambda: not processes_using(directory), "for all processes to exit")


@pytest.fixture
def stalled(monkeypatch):
    """Make the import case wait for a condition that never holds."""
    monkeypatch.setattr(network, "BASE_TIMEOUT_SECONDS", 0.01)
    monkeypatch.setattr(network, "SCALED_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr(network.BulkImport, "run", lambda _, trial: trial.wait(bool, "nothing"))


@pytest.mark.usefixtures("stalled")
def test_missed_deadline_is_reported_in_the_table(capsys):
    assert main(["bench", "network", "--only", "import"]) == 0
    printed = capsys.readouterr()
    _, *rows = printed.out.splitlines()
    assert [row.count("did not finish") for row in rows] == [3, 3, 3]
    assert "did not finish: the deadline" in printed.err


@pytest.mark.usefixtures("stalled")
def test_missed_deadline_is_null_in_json(capsys):
    assert main(["bench", "network", "--only", "import", "-o", "json"]) == 0
    figures = json.loads(capsys.readouterr().out)["figures"]
    assert {(each["value"], each["low"], each["high"]) for each in figures} == {(None,) * 3}


@pytest.mark.parametrize("theirs", [0, UNFINISHED])
def test_comparison_has_no_ratio_to_zero_or_to_an_unfinished_run(theirs):
    assert Comparison.between("other", [1.0], [theirs]).ratio is None


def test_verification_rejects_wrong_data(monkeypatch):
    class Agent:
        name = "bench-1"

    trial = network.Trial(1.0, (), print)
    trial.members.append(network.Member(Agent(), ""))
    monkeypatch.setattr(trial, "request", lambda *_: {"value": {"a": 1, "b": 0}})
    trial.verify({"a": 1, "b": 0})
    with pytest.raises(NodeError, match=r"bench-1 .* 2 of 3 entries differ"):
        trial.verify({"a": 1, "b": 2, "c": 3})


@pytest.mark.parametrize(
    ("target", "replacement", "needed"),
    [
        ("os.geteuid", lambda: 1000, "root"),
        ("sys.platform", "darwin", "Linux"),
        ("shutil.which", lambda *_, **__: None, "iproute2"),
        ("coterie.bench.namespaces.TUN_PATH", "/nonexistent/tun", "/nonexistent/tun"),
    ],
)
def test_missing_requirement_leaves_only_the_loopback_case(
    request, monkeypatch, target, replacement, needed
):
    if target.endswith("TUN_PATH"):
        request.getfixturevalue("privileged")
    messages = []
    with monkeypatch.context() as patch:
        patch.setattr(target, replacement)
        cases = network.runnable_cases(messages.append, "", 1.0)
    assert list(cases) == ["import"]
    (message,) = messages
    assert message.startswith("skipping long link, small buffer, three members, busy writer: ")
    assert needed in message


def test_unknown_case_lists_the_available_cases(capsys):
    assert main(["bench", "network", "--only", "nonsense"]) == 0
    printed = capsys.readouterr()
    assert printed.out == ""
    assert "available cases: long link, " in printed.err


@pytest.mark.parametrize("scale", ["0", "-1", "nan", "inf", "11", "half"])
def test_invalid_scale_is_a_usage_error(scale, capsys):
    with pytest.raises(SystemExit) as exited:
        main(["bench", "network", f"--scale={scale}"])
    assert exited.value.code == 2
    assert f"invalid factor {scale!r}" in capsys.readouterr().err
