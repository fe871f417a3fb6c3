"""The `presence`, `owner` and `leader` subcommands."""

import json
import signal
import subprocess
import sys

from coterie.cli.subcommands.messaging import format_stream_item
from tests.cli.running import run, run_failing, run_ok


def test_presence_entries_with_ttl_are_added_listed_and_removed(agent, capsys):
    add = "presence", "add", "lobby", "ann", '{"from": "phone"}', "--ttl", "1m"
    assert run_ok(capsys, *add) == run_ok(capsys, *add) == ""
    assert run_ok(capsys, *add[:4], "--ttl", "1m", "--id", "2") == ""
    assert run_ok(capsys, "presence", "list", "lobby") == (
        "ENTRY  MEMBER  DATA\n"
        'ann    solo    {"from": "phone"}\n'
        "ann    solo    -\n"
    )  # fmt: skip
    assert run_ok(capsys, "presence", "remove", "lobby", "ann") == ""
    found = json.loads(run_ok(capsys, "presence", "list", "lobby", "ann", "-o", "json"))
    assert found == {"entries": [{"entry": "ann", "member": "solo", "data": None}]}
    assert "'ann'" in run_failing(capsys, 1, "presence", "remove", "lobby", "ann")
    assert "'bob' is not present" in run_failing(capsys, 1, "presence", "list", "lobby", "bob")
    assert "ttl" in run_failing(capsys, 2, "presence", "add", "lobby", "ann", "--ttl", "soon")


def test_presence_entry_without_ttl_is_removed_when_command_exits(agent, capsys):
    coterie = [sys.executable, "-u", "-m", "coterie", "presence"]
    with subprocess.Popen([*coterie, "watch", "hall"], stdout=subprocess.PIPE, text=True) as watch:
        adding = [*coterie, "add", "hall", "ann\n", "-o", "json"]
        with subprocess.Popen(adding, stdout=subprocess.PIPE, text=True) as add:
            assert json.loads(add.stdout.readline())["kind"] == "added"
            assert watch.stdout.readline() == "arrived ann\\n\n"
            add.send_signal(signal.SIGINT)
            assert watch.stdout.readline() == "departed ann\\n\n"
            assert add.wait() == 130
        watch.kill()
    assert format_stream_item({"kind": "arrived", "topic": "t", "entry": 1}) == "arrived 1"


def test_owner_prints_owning_member(agent, capsys):
    assert run_ok(capsys, "owner", "device 17") == "solo\n"
    assert run_ok(capsys, "owner", "device 17", "-n", "3", "--zones", "zone") == "solo\n"
    assert run_ok(capsys, "owner", "device 17", "--mine") == ""
    assert json.loads(run_ok(capsys, "owner", "k", "-o", "json"))["owners"][0]["name"] == "solo"
    error = run_failing(capsys, 1, "owner", "k", "--where", "role=web", "--where", "zone~eu*")
    assert "no member is eligible to own 'k'" in error
    assert run("owner", "k", "--mine", "--weights", "absent") == 1
    assert "TAG=TEXT" in run_failing(capsys, 2, "owner", "k", "--where", "role")
    assert "must be a positive integer" in run_failing(capsys, 2, "owner", "k", "-n", "0")


def test_leader_prints_current_leader(agent, capsys):
    assert "no member leads 'job'" in run_failing(capsys, 1, "leader", "job")
    query = {"ttl": "1m", "timeout": "20s"}
    term = agent.client.request("PUT", "v1", "leaders", "job", "me", query=query)["term"]
    assert run_ok(capsys, "leader", "job") == "solo\n"
    assert json.loads(run_ok(capsys, "leader", "job", "-o", "json"))["term"] == term
    agent.client.request("DELETE", "v1", "leaders", "job", "me")
