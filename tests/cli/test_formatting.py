"""What the command prints for people, and JSON in any locale."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from coterie.cli.demo.cluster import Agent
from coterie.cli.diagnosis import offline_checks as silence
from coterie.cli.output import BRIEF_MAX
from coterie.cli.subcommands.parser import Parser, parser
from tests.cli.running import Output, printed, run


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "cp1252", "utf-8"])
def test_json_is_printed_in_any_locale(agent: Agent, encoding: str) -> None:
    value = {"wo": "Café 中 👩‍🚀"}
    agent.client.request("PUT", "v1", "maps", "words", "ä", body=json.dumps(value))
    environment = os.environ | {"PYTHONIOENCODING": encoding, "PYTHONUTF8": "0"}

    def said(*words: str) -> str:
        command = [sys.executable, "-P", "-m", "coterie", "map", "get", "words", *words]
        done = subprocess.run(command, capture_output=True, env=environment, check=True)
        return done.stdout.decode("utf-8" if words else encoding)  # programs read UTF-8

    assert json.loads(said("ä")) == value
    assert json.loads(said("-o", "json"))["value"] == {"ä": value}
    assert len(said().splitlines()) == 2
    agent.client.request("DELETE", "v1", "names", "words")


def test_no_help_is_cut_and_no_action_lacks_it() -> None:
    top = parser("")
    for name, verb in top.verbs.items():
        for text in (each.help for each in _choices(verb)):
            assert text, f"an action of `coterie {name}` has no help"
        assert len(_choices(verb)) == len(verb.verbs)
    for listed in _choices(top):
        whole, shown = listed.help, re.split(r" \(|;|:", listed.help)[0]
        assert len(shown) <= BRIEF_MAX or len(whole) <= BRIEF_MAX, whole


def _choices(verb: Parser) -> list:
    """The verbs or actions in the help."""
    return (
        getattr(verb._subparsers, "_group_actions", [None])[0]._choices_actions
        if (verb._subparsers)
        else []
    )


def test_no_table_has_an_object(agent: Agent, capsys: Output, tmp_path: Path) -> None:
    assert "{" not in printed(capsys, "info")
    file = tmp_path / "agent.toml"
    file.write_text(
        'log_format = "JSON"\n[services.web]\nport = "80"\n[[services.web.check]]\nttl = "1m"\n'
        '[[services.web.check]]\nhttp = "http://127.0.0.1/"\nheader = {"X-Key" = "k"}\n'
    )
    table = printed(capsys, "config", "show", "--config", str(file))
    assert re.search(r'^services.web.check.2.http +"http://127.0.0.1/"', table, re.MULTILINE)
    assert not re.search(r"{\"", table)


def test_settings_are_shown_without_passwords(capsys: Output, tmp_path: Path) -> None:
    file = tmp_path / "agent.toml"
    file.write_text("""
[services.web]
check = [
  { http = "https://monitor:hunter2@web.example.org/health?token=hunter2&full=1" },
  { http = "http://127.0.0.1/", header = { Authorization = "Basic hunter2" } },
  { http = "http://127.0.0.1/", method = "POST", body = '{"password": "hunter2"}' },
  { command = "curl -u monitor:hunter2 http://127.0.0.1/" },
  { command = ["mysqladmin", "--password", "hunter2", "ping"] },
]
[checks.queue]
command = "redis-cli --token=hunter2 ping"
[on_query]
load = "env PGPASSWORD=hunter2 psql postgres://ann:hunter2@db/shop"
""")
    for form in ("table", "json"):
        shown = printed(capsys, "config", "show", "--config", str(file), "-o", form)
        assert "hunter2" not in shown
        for kept in ("web.example.org/health", "full=1", "mysqladmin", "ping", "db/shop"):
            assert kept in shown


def test_words_are_taken_in_any_letter_case(agent: Agent, capsys: Output) -> None:
    assert json.loads(printed(capsys, "members", "-o", "JSON", "--color", "Never"))["members"]
    assert printed(capsys, "wait", "--for", "Members=1") == ""
    assert printed(capsys, "counter", "increment", "words", "--acks", "All") == "1\n"
    assert printed(capsys, "counter", "delete", "words") == ""


def test_without_an_agent_the_doctor_names_only_addresses_for_commands(
    agent: Agent, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = agent.http.removeprefix("http://")
    monkeypatch.setattr(silence, "agents", lambda: iter([7]))
    others = [agent.gossip, "127.0.0.1:9"]
    monkeypatch.setattr(silence.Ports, "called", lambda *_: [*others, place])
    assert run("doctor", "--agent", "127.0.0.1:9") == 1
    said = capsys.readouterr().out
    assert f"agents of this machine listen at {place}; try: --agent {place}\n" in said
