"""Timestamps in the output of streaming subcommands, in a pipe and on a terminal."""

import json
import os
import pty
import re
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest

from tests.cli.running import run_ok

COMMAND = [sys.executable, "-P", "-m", "coterie", "presence", "watch", "online"]
WITH_TIME = r"[0-9]{4}-[0-9]{2}-[0-9]{2} [0-9]{2}:[0-9]{2}:[0-9]{2}\.[0-9]{3} arrived ann\r?\n"


@pytest.fixture
def entry(agent, capsys):
    """Add a presence entry, so that the stream has an item to send immediately."""
    run_ok(capsys, "presence", "add", "online", "ann", "--ttl", "1m", "--timeout=30")


def first_line(*options, open_pipe=os.pipe):
    """Return the first line that `presence watch` prints."""
    reader, writer = open_pipe()
    with subprocess.Popen([*COMMAND, *options], stdout=writer) as process, open(reader) as lines:
        os.close(writer)
        try:
            return lines.readline()
        finally:
            process.terminate()


def test_piped_output_has_timestamps_only_on_request(entry):
    assert first_line() == "arrived ann\n"
    assert re.fullmatch(WITH_TIME, first_line("--timestamps"))


def test_terminal_output_has_timestamps(entry):
    assert re.fullmatch(WITH_TIME, first_line(open_pipe=pty.openpty))


def test_json_output_has_utc_timestamp(entry):
    content = json.loads(first_line("-o", "json"))
    time = datetime.fromisoformat(content.pop("time"))
    assert time.utcoffset() == timedelta(0)
    assert abs(datetime.now(UTC) - time) < timedelta(minutes=1)
    assert content == {"kind": "arrived", "topic": "online", "entry": "ann"}
