"""Sorting, colors, and escaping of control characters in the output."""

import io
import json
import sys

import pytest

from coterie.cli import output
from coterie.cli.demo.cluster import Agent
from coterie.cli.output import natural_sort_key
from tests.cli.running import Output, run, run_ok


def test_natural_sort_orders_numbers_by_value() -> None:
    assert sorted(["web-10", "web-2", "db", "10", "9"], key=natural_sort_key) == [
        *("9", "10", "db", "web-2", "web-10")
    ]


def test_control_characters_in_tags_are_escaped(agent: Agent, capsys: Output) -> None:
    """Any member can set its own tags, so they must not inject escape sequences."""
    run_ok(capsys, "tags", "set", "role=\x1b[2Jweb\nroot", "c1=\x9b2J")
    for arguments in ("members",), ("tags", "get"):
        table = run_ok(capsys, *arguments)
        assert r"\x1b[2Jweb\nroot" in table
        assert all(line.isprintable() for line in table.splitlines())
    assert len(run_ok(capsys, "members").splitlines()) == 2
    tags = json.loads(run_ok(capsys, "members", "-o", "json"))["members"][0]["tags"]
    assert tags == {"role": "\x1b[2Jweb\nroot", "c1": "\x9b2J"}
    run_ok(capsys, "tags", "delete", "role", "c1")


class Terminal(io.StringIO):
    """A text buffer that claims to be a terminal."""

    def isatty(self):
        return True


def test_states_and_errors_are_colored_when_color_is_enabled(agent, capsys, monkeypatch):
    plain = run_ok(capsys, "members")
    assert plain.splitlines()[1].split()[2] == "alive"
    assert run_ok(capsys, "--color", "always", "members") == plain.replace(
        "alive", "\x1b[32malive\x1b[0m"
    )
    monkeypatch.setattr(output, "color_mode", "auto")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setattr(sys, "stderr", Terminal())
    assert run("why", "x") == 1
    assert sys.stderr.getvalue() == "\x1b[31mcoterie:\x1b[0m there is no member 'x'\n"


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"TERM": "xterm"}, True),
        ({"TERM": "xterm", "NO_COLOR": ""}, True),
        ({"TERM": "xterm", "NO_COLOR": "0"}, False),
        ({"TERM": "dumb"}, False),
    ],
)
def test_color_depends_on_term_and_no_color(variables, expected, monkeypatch):
    monkeypatch.setattr(output, "color_mode", "auto")
    monkeypatch.delenv("NO_COLOR", raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert output.has_color(Terminal()) is expected
    assert not output.has_color(io.StringIO())
    assert not output.has_color(None)


def test_control_characters_in_data_are_escaped_only_on_terminal(agent, capsys, monkeypatch):
    run_ok(capsys, "set", "add", "notes", "\x1b[2J")
    assert run_ok(capsys, "set", "get", "notes") == "\x1b[2J\n"
    monkeypatch.setattr(sys, "stdout", Terminal())
    assert run("set", "get", "notes") == 0
    assert sys.stdout.getvalue() == "\\x1b[2J\n"
