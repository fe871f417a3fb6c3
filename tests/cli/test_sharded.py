"""The `sharded` and `shards` subcommands."""

import json

from tests.cli.running import failing, printed


def test_sharded_entries_are_put_read_listed_and_deleted(agent, capsys):
    assert printed(capsys, "sharded", "put", "c", "k", '{"a": 1}') == ""
    assert json.loads(printed(capsys, "sharded", "get", "c", "k")) == {"a": 1}
    assert printed(capsys, "sharded", "put", "c", "text", "a b") == ""
    assert printed(capsys, "sharded", "get", "c", "text", "--raw") == "a b\n"
    assert printed(capsys, "sharded", "delete", "c", "text") == ""
    assert "k" in printed(capsys, "sharded", "list", "c")
    assert printed(capsys, "sharded", "delete", "c", "k") == ""
    assert json.loads(printed(capsys, "sharded", "list", "c", "-o", "json")) == {"value": {}}
    assert "'k' is not in the map" in failing(capsys, 1, "sharded", "get", "c", "k")


def test_shards_reports_replication_status(agent, capsys):
    assert json.loads(printed(capsys, "shards", "-o", "json"))["copies"] == 2
    assert "lacking" in printed(capsys, "shards")
