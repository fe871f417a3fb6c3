"""`coterie watch NAME -- COMMAND` runs a command with the latest value."""

import json
import signal
import subprocess
import sys
from contextlib import contextmanager

import psutil
import pytest

from coterie.cli.subcommands.commands import run_command
from tests.cli.running import run_failing, run_ok
from tests.marks import unix_only
from tests.waiting import until

HANDLER = """
import pathlib, sys, time
print(sys.stdin.read(), end="", flush=True)
while pathlib.Path(sys.argv[1]).exists():
    time.sleep(0.02)
sys.exit(pathlib.Path(sys.argv[1]).with_name("fail").exists())
"""


@contextmanager
def watching(hold, *options):
    command = [sys.executable, "-P", "-m", "coterie", "watch", *options, "--"]
    command += [sys.executable, "-c", HANDLER, hold]
    with subprocess.Popen(command, stdout=subprocess.PIPE, encoding="utf-8") as process:
        try:
            yield lambda: json.loads(process.stdout.readline())
        finally:
            process.terminate()


@pytest.mark.slow
def test_burst_during_a_run_causes_one_more_run(agent, capsys, tmp_path):
    text = "$(touch marker); `x` ' \n ü"
    (hold := tmp_path / "hold").touch()
    (tmp_path / "fail").touch()
    with watching(hold, "mode") as next_value:
        assert next_value() is None
        for value in (*map(str, range(20)), text):
            run_ok(capsys, "register", "set", "mode", value, "--timeout=30")
        hold.unlink()
        assert next_value() == text


@pytest.mark.slow
def test_prefix_gives_an_object_of_names(agent, capsys, tmp_path):
    run_ok(capsys, "counter", "increment", "app/visits", "--timeout=30")
    with watching(tmp_path / "hold", "app/", "--prefix") as next_value:
        assert next_value() == {"app/visits": 1}


def test_missing_command_is_refused(capsys):
    assert "command not found" in run_failing(capsys, 2, "watch", "mode", "--", "no-such-program")


@pytest.mark.slow
def test_failed_run_is_repeated_without_a_change(agent, capsys, tmp_path):
    run_ok(capsys, "register", "set", "repeated", "1", "--timeout=30")
    (tmp_path / "fail").touch()
    with watching(tmp_path / "hold", "repeated") as next_value:
        assert [next_value(), next_value()] == [1, 1]


def has_ended(process):
    return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE


@pytest.mark.slow
@unix_only("signals")
@pytest.mark.parametrize("name", ["SIGKILL", "SIGHUP"])
def test_running_command_ends_with_the_watch(agent, name):
    command = [sys.executable, "-P", "-m", "coterie", "watch", "ending", "--", "sh", "-c"]
    # The input arrives once the watch supervises the command.
    script = "read value; echo $$; exec sleep 60"
    with subprocess.Popen([*command, script], stdout=subprocess.PIPE) as watch:
        running = psutil.Process(int(watch.stdout.readline()))
        watch.send_signal(signal.Signals[name])
    until(lambda: has_ended(running))


@unix_only("sh")
def test_process_that_a_finished_command_has_started_stays(tmp_path):
    assert run_command(["sh", "-c", f"sleep 60 & echo $! > '{tmp_path}/pid'"]) is None
    server = psutil.Process(int((tmp_path / "pid").read_text("utf-8")))
    with pytest.raises(psutil.TimeoutExpired):
        server.wait(0.2)
    assert not has_ended(server)
    server.kill()
