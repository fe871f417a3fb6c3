"""`coterie lead NAME -- COMMAND` runs the command only while the agent is the leader."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import psutil
import pytest

from tests.agent.clusters import ready_agents
from tests.cli.running import run_failing
from tests.waiting import until

LEAD = [sys.executable, "-m", "coterie", "lead"]


@contextmanager
def leading(*arguments, agent=None):
    """Start `coterie lead`, and yield the process once the command has printed its first line."""
    environment = os.environ | ({"COTERIE_AGENT": agent.http} if agent else {})
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([*LEAD, *arguments], env=environment, **pipes) as process:
        try:
            process.first_line = process.stdout.readline()
            yield process
        finally:
            process.kill()


def script(text):
    return ["--", "sh", "-c", text]


def is_running(pid):
    """Return whether the process `pid` exists and is not a zombie."""
    try:
        return psutil.Process(int(pid)).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_lead_passes_arguments_and_term_and_returns_exit_code(agent):
    text = 'echo "$COTERIE_TERM" "$COTERIE_AGENT" "$@"; exit 7'
    with leading("job", *script(text), "sh", "--", "-o") as first:
        assert first.wait() == 7
    with leading("job", *script(text), "sh") as second:
        assert second.wait() == 7
    one, two = first.first_line.split(), second.first_line.split()
    assert one[1:] == [agent.http, "--", "-o"]
    assert one[0] < two[0]
    assert one[0].endswith("/solo")


def test_lead_reports_missing_or_invalid_command(agent, capsys):
    assert "no command given" in run_failing(capsys, 2, "lead", "job")
    assert "put the command after --" in run_failing(capsys, 2, "lead", "job", "./report.sh")
    assert "unrecognized arguments: ./run" in run_failing(capsys, 2, "lead", "job", "./run")
    assert "needs the names" in run_failing(capsys, 2, "lead", "job", "--majority", "--", "true")
    with leading("job", "--", "./absent") as process:
        assert process.wait() == 127
        assert "cannot run ./absent" in process.stderr.read()


def test_lead_runs_one_process_group_at_a_time(agent):
    with leading("job", *script("sleep 1000 & echo $!")) as first:
        orphan_pid = int(first.first_line)
        assert first.wait() == 0
        assert not is_running(orphan_pid)
        with leading("job", *script("echo; exec sleep 1000")) as second:
            with leading("--timeout", "100ms", "job", "--", "true") as late:
                assert late.wait() == 1
                assert "another member is the leader of 'job'" in late.stderr.read()
            second.terminate()
            assert second.wait() == 128 + signal.SIGTERM


def test_lead_forwards_signals(agent):
    text = "trap 'echo usr' USR1; trap 'exit 5' TERM; echo; while :; do sleep 0.05; done"
    with leading("job", *script(text)) as process:
        process.send_signal(signal.SIGUSR1)
        assert process.stdout.readline() == "usr\n"
        process.terminate()
        assert process.wait() == 5
    with leading("job", *script("sleep 1000 & echo; wait; exit 6")) as process:
        process.send_signal(signal.SIGINT)
        assert process.wait() in (6, 128 + signal.SIGINT)


def test_command_is_stopped_when_lead_is_killed(agent):
    text = "trap 'echo usr' USR1; echo $$; while :; do sleep 0.05; done"
    with leading("job", *script(text)) as process:
        process.send_signal(signal.SIGUSR1)
        assert process.stdout.readline() == "usr\n"
        process.kill()
        until(lambda: not is_running(int(process.first_line)))


@pytest.fixture
def agents():
    with ready_agents(["one", "two"]) as agents:
        yield agents


def test_process_group_is_stopped_when_leadership_is_lost(agents):
    one, two = agents
    text = "trap 'echo over; exit 4' TERM; (trap '' TERM; echo $$; sleep 1000) & wait"
    with leading("--kill-after", "200ms", "job", *script(text), agent=one) as process:
        group_id = os.getpgid(int(process.first_line))
        one.kill()
        with leading("job", *script("echo $COTERIE_TERM"), agent=two) as successor:
            assert successor.wait() == 0
            assert successor.first_line.endswith("/two\n")
        assert process.wait() == 4
        assert process.stdout.read() == "over\n"
        assert "lost leadership of 'job': cannot reach" in process.stderr.read()
        with pytest.raises(ProcessLookupError):
            os.killpg(group_id, 0)
