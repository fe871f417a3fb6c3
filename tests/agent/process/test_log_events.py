"""Every sentence that an agent logs has a name that stays, and the page lists all of them."""

import ast
import logging
import re
from functools import cache
from pathlib import Path

import pytest

from coterie.agent.command_handlers import missing
from coterie.agent.process.log_events import EVENTS, FORMER, OTHER, SENTENCES, event_of
from coterie.agent.process.log_stream import MISSING
from coterie.gossip import Address, Member, MemberEvent
from coterie.gossip.effects import NameConflict, Trouble
from coterie.node.config import Config
from coterie.node.warning_messages import WORDS, conflict, sentence

ROOT = Path(__file__).parents[3]
LEVELS = {"info", "warning", "error", "exception", "critical"}
MADE_ELSEWHERE = {"%s"}
"""Sentences that are whole already; the tests below make them."""


def told(template, *values):
    return event_of(logging.makeLogRecord({"msg": template, "args": values}))


@cache
def logged():
    """The sentences in the source, as (place, template)."""
    return [*sentences()]


def sentences():
    for path in sorted(
        path for house in ("node", "agent", "cli") for path in (ROOT / house).rglob("*.py")
    ):
        if "threaded" in path.parts:  # an agent has no such node
            continue
        tree = ast.parse(path.read_text("utf-8"))
        named = {}
        for node in ast.walk(tree):
            if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name):
                named.setdefault(node.targets[0].id, []).append(node.value)
        for node in ast.walk(tree):
            match node:
                case ast.Call(
                    func=ast.Attribute(value=ast.Name(id="log"), attr=level), args=[first, *_]
                ) if level in LEVELS:
                    for text in named.get(getattr(first, "id", None), [first]):
                        if isinstance(text, ast.Constant) and isinstance(text.value, str):
                            yield f"{path.relative_to(ROOT)}:{node.lineno}", text.value


def test_every_sentence_in_the_source_has_an_event():
    found = logged()
    assert len(found) > 40
    nameless = []
    for place, template in found:
        values = [7 if kind in "dg" else "x" for kind in re.findall("%([srdg])", template)]
        if template not in MADE_ELSEWHERE and told(template, *values)[0] == OTHER:
            nameless.append(f"{place}: {template!r} has no event in agent/process/log_events.py")
    assert not nameless, "\n".join(nameless)


def test_no_event_is_left_of_a_sentence_that_is_gone():
    source = {template for _, template in logged()}
    kinds = {f"{k.__name__}: %s at %s" for k in MemberEvent.__subclasses__()}
    assert {*EVENTS} <= source | kinds | {MISSING}
    assert not FORMER & {line.split()[0] for line in EVENTS.values()}


@pytest.mark.parametrize("kind", WORDS)
def test_a_trouble_has_an_event(kind):
    text = sentence(Trouble(kind, Address("10.0.0.9", 7847), "web-1"))
    event, values = told("%s", text)
    assert event == SENTENCES[WORDS[kind]]
    assert values == {
        name: value
        for name, mark, value in (
            ("address", "{at}", "10.0.0.9:7847"),
            ("member", "{member}", "web-1"),
        )
        if mark in WORDS[kind]
    }


def test_other_sentences_that_are_made_elsewhere():
    config = Config(on_query={"load": "/nowhere/load --all"})
    assert told("%s", missing(config)[0])[0] == "command.missing"
    for text in ("SIGTERM", "SIGINT before the start was complete", "the terminal was closed"):
        assert told("%s", text) == ("agent.signalled", {})
    assert told("%s", "/readyz is 200: no other member answered") == ("agent.ready", {})
    assert told("a sentence of another library: %s", "x") == (OTHER, {})


def test_a_name_conflict():
    member = Member("web-1", "ab", Address("10.0.0.5", 7847), "alive", 0, {}, None)
    event = NameConflict(member, Address("10.0.0.9", 7847))
    values = {"member": "web-1", "address": "10.0.0.5:7847", "rival": "10.0.0.9:7847"}
    assert told("%s", conflict(event)) == ("name.conflict", values)


def test_the_page_lists_the_events_and_their_values():
    text = (ROOT / "docs" / "diagnosing.md").read_text("utf-8")
    _, _, table = text.partition("| event | values |")
    rows = dict(re.findall(r"^\| `([a-z_.]+)` \|(.*?)\|", table, re.MULTILINE))
    expected = {OTHER: set()}
    for line in EVENTS.values():
        event, *names = line.split()
        expected.setdefault(event, set()).update(names)
    for text, event in SENTENCES.items():
        names = {"address" if name == "at" else name for name in re.findall(r"{(\w+)}", text)}
        expected.setdefault(event, set()).update(names - {"rest"})
    assert {event: {*re.findall(r"`(\w+)`", values)} for event, values in rows.items()} == expected
