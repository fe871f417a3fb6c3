"""The `sharded` and `shards` subcommands."""

import json
import re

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


def shard_figures(capsys):
    """Return the number after each label of `coterie shards`."""
    rows = re.findall(r"^ +(\S.*?) {2,}(\d+)", run_ok(capsys, "shards"), re.MULTILINE)
    return {label: int(number) for label, number in rows}


def test_shards_reports_replication_status(agent, capsys):
    status = json.loads(run_ok(capsys, "shards", "-o", "json"))
    assert (status["copies"], status["lacking"]) == (2, 0)
    figures = shard_figures(capsys)
    assert (figures["replication factor"], figures["under-replicated"]) == (2, 0)


def test_shards_shows_each_number_beside_its_label(capsys, monkeypatch):
    status = {"copies": 3, "lacking": 17, "held": 40, "entries": 500, "bytes": 600, "moving": 7}
    monkeypatch.setattr("coterie.cli.subcommands.sharded.read", lambda *_: status)
    assert shard_figures(capsys) == {
        "replication factor": 3,
        "under-replicated": 17,
        "stored completely": 40,
        "entries in these shards": 500,
        "size of these entries": 600,
        "being received or handed off": 7,
    }
