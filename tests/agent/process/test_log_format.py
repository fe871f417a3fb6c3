"""The log as JSON: one object a line, whatever is in it."""

import json
import logging
import re
import subprocess
import sys

from coterie.agent.process.log_format import EVENTS_KEPT, JsonFormat, RecentEvents, TextFormat
from coterie.node.log_events import log_event


def record(template, *values, level=logging.INFO, error=None, event="other"):
    info = error and (type(error), error, error.__traceback__)
    extra = log_event(*event.split())
    return logging.root.makeRecord("coterie", level, "", 0, template, values, info, extra=extra)


def failure():
    try:
        raise ValueError("a secret of the user")
    except ValueError as error:
        return error


def test_an_event_is_an_object_with_its_name_and_values():
    form, event = (
        JsonFormat(),
        record(
            "MemberFailed: %s at %s",
            'a "b"\n\u2028é',
            "[::1]:7847",
            event="member.failed member address",
        ),
    )
    line = form.format(event)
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


def test_numbers_stay_numbers_and_a_traceback_is_in_the_same_line():
    form = JsonFormat()
    content = json.loads(
        form.format(
            record("HTTP is not answered; trying again in %g s", 10.0, event="http.failed seconds")
        )
    )
    assert content["seconds"] == 10.0
    event = record("an error in the agent has closed a connection", error=failure())
    line = form.format(event)
    assert "\n" not in line
    assert json.loads(line)["exception"].splitlines()[-1] == "ValueError: a secret of the user"


def test_text_is_as_it_was():
    event = record("leaving")
    event.created, event.msecs = 1_800_000_000.25, 250
    assert TextFormat().format(event) == "2027-01-15T08:00:00.250Z INFO leaving"


def test_the_latest_events_are_kept():
    recent = RecentEvents()
    for number in range(EVENTS_KEPT + 1):
        recent.handle(
            record(
                "%d events about %r were dropped",
                number,
                "t",
                event="broadcast.dropped count topic",
            )
        )
    recent.handle(
        record(
            "HTTP clients have to wait: %s",
            "no room",
            level=logging.WARNING,
            event="http.full reason",
        )
    )
    kept = recent.since(0)
    assert len(kept) == EVENTS_KEPT
    assert kept[0].values == {"count": 2, "topic": "t"}
    assert [past.event for past in recent.since(0, logging.WARNING)] == ["http.full"]
    assert recent.since(kept[-1].time + 1) == []


def test_an_event_whose_values_do_not_fit_raises_nothing():
    recent = RecentEvents()
    recent.handle(record("%d of %d", "x"))
    recent.handle(record("MemberFailed: %s at %s", "one"))
    kept = recent.since(0)
    assert [(past.event, past.message) for past in kept] == [
        ("other", "%d of %d"),
        ("other", "MemberFailed: %s at %s"),
    ]


def test_of_an_exception_its_type_and_place_are_kept_and_nothing_that_it_holds():
    recent = RecentEvents()
    recent.handle(record("%s" * 2, "x" * 9000, "", error=failure()))
    (past,) = recent.since(0)
    assert len(past.message) < 9000
    assert past.error == "ValueError"
    assert re.fullmatch(r".*/test_log_format\.py:\d+ failure", past.places[-1])
    assert "a secret" not in repr(past)


def test_an_error_that_ends_an_agent_is_one_line():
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
