"""Tests for the text and JSON log formats and the buffer of recent events."""

import json
import logging
import re
import subprocess
import sys

from coterie.agent.process.log_format import (
    MAX_RECENT_EVENTS,
    JsonFormatter,
    RecentEvents,
    TextFormatter,
)
from coterie.node.logs.events import log_event


def record(template, *values, level=logging.INFO, error=None, event="other"):
    info = error and (type(error), error, error.__traceback__)
    extra = log_event(*event.split())
    return logging.root.makeRecord("coterie", level, "", 0, template, values, info, extra=extra)


def failure():
    try:
        raise ValueError("a secret of the user")
    except ValueError as error:
        return error


def test_json_line_has_event_name_and_fields():
    event = record(
        "MemberFailed: %s at %s",
        'a "b"\n\u2028é',
        "[::1]:7847",
        event="member.failed member address",
    )
    line = JsonFormatter().format(event)
    content = json.loads(line)
    assert "\n" not in line
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", content.pop("time"))
    assert content == {
        "level": "INFO",
        "event": "member.failed",
        "message": 'MemberFailed: a "b"\n\u2028é at [::1]:7847',
        "member": 'a "b"\n\u2028é',
        "address": "[::1]:7847",
    }


def test_json_line_keeps_numbers_and_includes_traceback():
    formatter = JsonFormatter()
    content = json.loads(
        formatter.format(
            record("the HTTP server failed; retrying in %g s", 10.0, event="http.failed seconds")
        )
    )
    assert content["seconds"] == 10.0
    event = record("closed a connection after an internal error", error=failure())
    line = formatter.format(event)
    assert "\n" not in line
    assert json.loads(line)["exception"].splitlines()[-1] == "ValueError: a secret of the user"


def test_text_line_has_time_level_and_message():
    event = record("leaving")
    event.created, event.msecs = 1_800_000_000.25, 250
    assert TextFormatter().format(event) == "2027-01-15T08:00:00.250Z INFO leaving"


def test_recent_events_retains_newest_events():
    recent = RecentEvents()
    for number in range(MAX_RECENT_EVENTS + 1):
        recent.handle(
            record(
                "dropped %d events on topic %r",
                number,
                "t",
                event="broadcast.dropped count topic",
            )
        )
    recent.handle(
        record(
            "cannot accept HTTP connections: %s",
            "too many open files",
            level=logging.WARNING,
            event="http.full reason",
        )
    )
    events = recent.since(0)
    assert len(events) == MAX_RECENT_EVENTS
    assert events[0].values == {"count": 2, "topic": "t"}
    assert [logged.event for logged in recent.since(0, logging.WARNING)] == ["http.full"]
    assert recent.since(events[-1].time + 1) == []


def test_recent_events_tolerates_mismatched_format_arguments():
    recent = RecentEvents()
    recent.handle(record("%d of %d", "x"))
    recent.handle(record("MemberFailed: %s at %s", "one"))
    events = recent.since(0)
    assert [(logged.event, logged.message) for logged in events] == [
        ("other", "%d of %d"),
        ("other", "MemberFailed: %s at %s"),
    ]


def test_recent_events_retains_only_exception_type_and_stack():
    recent = RecentEvents()
    recent.handle(record("%s" * 2, "x" * 9000, "", error=failure()))
    (logged,) = recent.since(0)
    assert len(logged.message) < 9000
    assert logged.error == "ValueError"
    assert re.fullmatch(r".*/test_log_format\.py:\d+ failure", logged.stack[-1])
    assert "a secret" not in repr(logged)


def test_crash_is_logged_as_one_json_line():
    program = """
from coterie.agent.daemon import log_to_stderr
log_to_stderr("json")
raise ValueError("two\\nlines")
"""
    command = [sys.executable, "-P", "-c", program]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    content = json.loads(done.stderr)
    assert content["event"] == "agent.crashed"
    assert content["exception"].endswith("ValueError: two\nlines")
