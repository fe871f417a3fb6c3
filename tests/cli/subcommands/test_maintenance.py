"""The `drop`, `erase` and `verify` subcommands and the `--ttl` option, against a real agent."""

import json

from coterie.cli.demo.cluster import Agent
from tests.agent.http.calling import http_request
from tests.cli.running import run_failing, run_ok
from tests.waiting import until


def test_drop_deletes_name(agent, capsys):
    run_ok(capsys, "set", "add", "dropped", "x")
    assert run_ok(capsys, "drop", "dropped") == ""
    assert "there is nothing under 'dropped'" in run_failing(capsys, 1, "drop", "dropped")


def test_erase_removes_key_or_name(agent, capsys):
    run_ok(capsys, "map", "put", "people", "ann", "here")
    assert run_ok(capsys, "erase", "people", "ann") == "erased on all members\n"
    assert json.loads(run_ok(capsys, "map", "get", "people", "-o", "json")) == {"value": {}}
    run_ok(capsys, "map", "put", "people", "bob", "here")
    assert json.loads(run_ok(capsys, "erase", "people", "-o", "json"))["complete"] is True
    run_ok(capsys, "counter", "increment", "erased")
    assert "which has no keys" in run_failing(capsys, 2, "erase", "erased", "k")


def test_verify_on_single_agent_repairs_nothing(agent, capsys):
    assert json.loads(run_ok(capsys, "verify", "-o", "json")) == {"repaired": {}}


def test_entries_and_elements_expire_after_ttl(agent: Agent, capsys):
    run_ok(capsys, "map", "put", "sessions", "s", "ann", "--ttl", "200ms")
    run_ok(capsys, "set", "add", "online", "ann", "--ttl", "200ms")
    until(lambda: run_ok(capsys, "set", "get", "online").strip() == "")
    until(lambda: http_request(agent, "GET", "/v1/maps/sessions/s")[0] == 404)
    assert http_request(agent, "PUT", "/v1/maps/sessions/s?ttl=never", '"ann"')[0] == 400
    assert http_request(agent, "PUT", "/v1/maps/sessions?ttl=0", '{"s": 1}')[0] == 400
