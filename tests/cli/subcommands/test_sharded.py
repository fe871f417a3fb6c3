"""The `sharded` and `shards` subcommands."""

import json

from tests.cli.running import run_failing, run_ok


def test_sharded_entries_are_put_read_listed_and_deleted(agent, capsys):
    assert run_ok(capsys, "sharded", "put", "c", "k", '{"a": 1}') == ""
    assert json.loads(run_ok(capsys, "sharded", "get", "c", "k")) == {"a": 1}
    assert run_ok(capsys, "sharded", "put", "c", "text", "a b") == ""
    assert run_ok(capsys, "sharded", "get", "c", "text", "--raw") == "a b\n"
    assert run_ok(capsys, "sharded", "delete", "c", "text") == ""
    assert "k" in run_ok(capsys, "sharded", "list", "c")
    assert run_ok(capsys, "sharded", "delete", "c", "k") == ""
    assert json.loads(run_ok(capsys, "sharded", "list", "c", "-o", "json")) == {"value": {}}
    assert "'k' is not in the map" in run_failing(capsys, 1, "sharded", "get", "c", "k")


def test_shards_reports_replication_status(agent, capsys):
    assert json.loads(run_ok(capsys, "shards", "-o", "json"))["copies"] == 2
    assert "under-replicated" in run_ok(capsys, "shards")
