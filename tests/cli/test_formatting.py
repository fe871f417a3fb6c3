"""Formatting of help text and tables, and JSON output in different locales."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from coterie.cli.demo.cluster import Agent
from coterie.cli.diagnosis import offline_checks
from coterie.cli.output import MAX_HELP_SUMMARY_CHARS
from coterie.cli.subcommands.argparse_internals import subcommand_help_entries
from coterie.cli.subcommands.parser import build_parser
from tests.cli.running import Output, run, run_ok
from tests.ports import reserve_port


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "cp1252", "utf-8"])
def test_json_output_is_valid_in_any_locale(agent: Agent, encoding: str) -> None:
    value = {"wo": "Café 中 👩‍🚀"}
    agent.client.request("PUT", "v1", "maps", "words", "ä", body=json.dumps(value))
    environment = os.environ | {"PYTHONIOENCODING": encoding, "PYTHONUTF8": "0"}

    def map_get(*words: str) -> str:
        command = [sys.executable, "-P", "-m", "coterie", "map", "get", "words", *words]
        result = subprocess.run(command, capture_output=True, env=environment, check=True)
        # JSON consumers decode UTF-8, while tables use the locale's encoding.
        return result.stdout.decode("utf-8" if words else encoding)

    assert json.loads(map_get("ä")) == value
    assert json.loads(map_get("-o", "json"))["value"] == {"ä": value}
    assert len(map_get().splitlines()) == 2
    agent.client.request("DELETE", "v1", "names", "words")


def test_every_action_has_help_and_summaries_fit_one_line() -> None:
    root = build_parser("")
    for name, parser in root.subcommands.items():
        for text in (each.help for each in subcommand_help_entries(parser)):
            assert text, f"an action of `coterie {name}` has no help"
        assert len(subcommand_help_entries(parser)) == len(parser.subcommands)
    for entry in subcommand_help_entries(root):
        full, shown = entry.help, re.split(r" \(|;|:", entry.help)[0]
        assert len(shown) <= MAX_HELP_SUMMARY_CHARS or len(full) <= MAX_HELP_SUMMARY_CHARS, full


def test_tables_flatten_nested_objects(agent: Agent, capsys: Output, tmp_path: Path) -> None:
    assert "{" not in run_ok(capsys, "info")
    file = tmp_path / "agent.toml"
    file.write_text(
        'log_format = "JSON"\n[services.web]\nport = "80"\n[[services.web.check]]\nttl = "1m"\n'
        '[[services.web.check]]\nhttp = "http://127.0.0.1/"\nheader = {"X-Key" = "k"}\n'
    )
    table = run_ok(capsys, "config", "show", "--config", str(file))
    assert re.search(r'^services.web.check.2.http +"http://127.0.0.1/"', table, re.MULTILINE)
    assert not re.search(r"{\"", table)


def test_config_show_redacts_passwords(capsys: Output, tmp_path: Path) -> None:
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
        shown = run_ok(capsys, "config", "show", "--config", str(file), "-o", form)
        assert "hunter2" not in shown
        for kept in ("web.example.org/health", "full=1", "mysqladmin", "ping", "db/shop"):
            assert kept in shown


def test_keyword_values_are_case_insensitive(agent: Agent, capsys: Output) -> None:
    assert json.loads(run_ok(capsys, "members", "-o", "JSON", "--color", "Never"))["members"]
    assert run_ok(capsys, "wait", "--for", "Members=1") == ""
    assert run_ok(capsys, "counter", "increment", "words", "--acks", "All") == "1\n"
    assert run_ok(capsys, "counter", "delete", "words") == ""


def test_offline_doctor_lists_only_http_api_addresses(
    agent: Agent, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = agent.http.removeprefix("http://")
    monkeypatch.setattr(offline_checks, "local_agent_pids", lambda: iter([7]))
    unused = f"127.0.0.1:{reserve_port()}"
    others = [agent.gossip, unused]
    monkeypatch.setattr(offline_checks.Ports, "listen_addresses", lambda *_: [*others, address])
    assert run("doctor", "--agent", unused) == 1
    out = capsys.readouterr().out
    assert f"agents on this host are listening on {address}; try: pass --agent {address}\n" in out
