"""The `drop`, `erase` and `verify` subcommands and the `--ttl` option, against a real agent."""

from __future__ import annotations

import json

from coterie.cli.demo.cluster import Agent
from tests.agent.http.requests import ask
from tests.cli.running import failing, printed
from tests.node.waiting import until


def test_drop_deletes_name(agent, capsys):
    printed(capsys, "set", "add", "dropped", "x")
    assert printed(capsys, "drop", "dropped") == ""
    assert "there is nothing under 'dropped'" in failing(capsys, 1, "drop", "dropped")


def test_erase_removes_key_or_name(agent, capsys):
    printed(capsys, "map", "put", "people", "ann", "here")
    assert printed(capsys, "erase", "people", "ann") == "erased on all members\n"
    assert json.loads(printed(capsys, "map", "get", "people", "-o", "json")) == {"value": {}}
    assert json.loads(printed(capsys, "erase", "people", "-o", "json"))["complete"] is True
    printed(capsys, "counter", "increment", "erased")
    assert "which has no keys" in failing(capsys, 2, "erase", "erased", "k")


def test_verify_on_single_agent_repairs_nothing(agent, capsys):
    assert json.loads(printed(capsys, "verify", "-o", "json")) == {"repaired": {}}


def test_entries_and_elements_expire_after_ttl(agent: Agent, capsys):
    printed(capsys, "map", "put", "sessions", "s", "ann", "--ttl", "200ms")
    printed(capsys, "set", "add", "online", "ann", "--ttl", "200ms")
    until(lambda: printed(capsys, "set", "get", "online").strip() == "")
    until(lambda: ask(agent, "GET", "/v1/maps/sessions/s")[0] == 404)
    assert ask(agent, "PUT", "/v1/maps/sessions/s?ttl=never", '"ann"')[0] == 400
    assert ask(agent, "PUT", "/v1/maps/sessions?ttl=0", '{"s": 1}')[0] == 400
