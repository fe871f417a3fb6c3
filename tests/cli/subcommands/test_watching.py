"""`coterie watch NAME -- COMMAND` runs a command with the latest value."""

import json
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.cli.running import run_failing, run_ok

HANDLER = """
import pathlib, sys, time
print(sys.stdin.read(), end="", flush=True)
while pathlib.Path(sys.argv[1]).exists():
    time.sleep(0.02)
sys.exit(1)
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
