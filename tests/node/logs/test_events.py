"""Every log call of an agent names its event, and the manual lists all events and their fields."""

import ast
import logging
import re
from pathlib import Path

import pytest

from coterie.agent.command_handlers import missing_command_warnings
from coterie.gossip import Address, Member
from coterie.gossip.effects import NameConflict, OperatorWarning
from coterie.node.configuration.config import Config
from coterie.node.diagnosis.warning_messages import (
    WARNING_TEMPLATES,
    format_name_conflict,
    format_warning,
)
from coterie.node.logs.events import OTHER, event_of, log_event

ROOT = Path(__file__).parents[3]
LEVELS = {"info", "warning", "error", "exception", "critical", "log"}


@pytest.fixture(scope="module")
def calls():
    """Return every call in the code that an agent or its workers run, with its location."""
    packages = "node", "agent", "cli", "adapters/host_agent"
    paths = [path for name in packages for path in (ROOT / name).rglob("*.py")]
    return [
        (f"{path.relative_to(ROOT)}:{node.lineno}", node)
        for path in sorted(paths)
        if "threaded" not in path.parts or path.name == "framework_versions.py"
        for node in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(node, ast.Call)
    ]


def event_with(extra, *arguments):
    return event_of(logging.makeLogRecord({"args": arguments, **extra}))


def test_every_log_call_names_its_event_and_one_field_per_argument(calls):
    checked = 0
    for location, call in calls:
        match call.func:
            case ast.Attribute(value=ast.Name(id="log"), attr=level) if level in LEVELS:
                extra = {keyword.arg: keyword.value for keyword in call.keywords}.get("extra")
                assert extra is not None, f"{location} names no event"
                if isinstance(extra, ast.Call) and len(extra.args) > 1:
                    assert len(extra.args) == len(call.args), location
                checked += 1
    assert checked > 80


def test_event_name_does_not_depend_on_message():
    extra = log_event("log.gap", "count", "path", member=Path("a"))
    assert event_with(extra, 7, Path("b")) == ("log.gap", {"count": 7, "path": "b", "member": "a"})
    assert event_with({"msg": "leaving"}) == (OTHER, {})


@pytest.mark.parametrize("kind", WARNING_TEMPLATES)
def test_warning_fields_match_its_message(kind):
    text, extra = format_warning(OperatorWarning(kind, Address("10.0.0.9", 7847), "web-1"))
    expected = {"address": "10.0.0.9:7847", "member": "web-1"}
    assert event_with(extra)[1] == {name: each for name, each in expected.items() if each in text}


def test_missing_command_warning_has_event_name():
    (message,) = missing_command_warnings(Config(on_query={"load": "/nowhere/load --all"}))
    assert event_with(message.extra)[0] == "command.missing"


def test_name_conflict_event_has_both_addresses():
    member = Member("web-1", "ab", Address("10.0.0.5", 7847), "alive", 0, {}, None)
    message = format_name_conflict(NameConflict(member, Address("10.0.0.9", 7847)))
    values = {"member": "web-1", "address": "10.0.0.5:7847", "rival": "10.0.0.9:7847"}
    assert event_with(message.extra) == ("name.conflict", values)


def test_manual_lists_all_events_and_fields(calls):
    text = (ROOT / "docs" / "reference" / "log-events.md").read_text("utf-8")
    _, _, table = text.partition("| Event | Fields |")
    rows = dict(re.findall(r"^\| `([a-z_.]+)` \|(.*?)\|", table, re.MULTILINE))
    expected = {OTHER: set()}
    for _, call in calls:
        match call:
            case ast.Call(func=ast.Name(id="log_event"), args=[ast.Constant(value=name), *fields]):
                names = [*(each.value for each in fields), *(each.arg for each in call.keywords)]
                expected.setdefault(name, set()).update(names)
    for kind in WARNING_TEMPLATES:
        name, fields = event_with(
            format_warning(OperatorWarning(kind, Address("::1", 1), "a")).extra
        )
        expected.setdefault(name, set()).update(fields)
    assert {event: {*re.findall(r"`(\w+)`", values)} for event, values in rows.items()} == expected
