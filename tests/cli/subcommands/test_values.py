"""The CLI imports, edits, expires and erases the values of an embedded node truthfully."""

import json
import re
import subprocess
import sys
from secrets import token_hex

import pytest

from coterie import BlockingNode, Config
from coterie.agent import attach
from coterie.agent.client import AgentProblemError, Client
from coterie.cli.applications import find_socket
from coterie.cli.subcommands import map_import, values
from tests.cli.running import run, run_failing, run_ok
from tests.waiting import until


@pytest.fixture(scope="module")
def embedded(agent_packages):
    application = f"values-{token_hex(4)}"
    with BlockingNode(Config.local(application, max_value="1 KiB", max_key=100)) as node:
        attach(node)
        assert run("--application", application, "wait", "--for", "ready") == 0
        yield node, find_socket(application)


@pytest.fixture
def node(embedded, monkeypatch):
    node, address = embedded
    monkeypatch.setenv("COTERIE_AGENT", address)
    return node


def piped(text, *words):
    command = [sys.executable, "-m", "coterie", *words]
    return subprocess.run(command, input=text, capture_output=True, text=True, check=True)


@pytest.mark.parametrize("words", [["erase"], ["set", "discard"], ["set", "remove"]])
def test_integer_element_is_found_unless_the_string_exists(node, capsys, words):
    banned = node.set("banned")
    banned.update([42, "42", 7])
    run_ok(capsys, *words, "banned", "42")
    assert banned == {42, 7}
    run_ok(capsys, "set", "has", "banned", "42")
    run_ok(capsys, *words, "banned", "42")
    assert banned == {7}
    run_failing(capsys, 1, "set", "has", "banned", "07")


@pytest.mark.parametrize("words", ["typo", "typo --prefix", "users bob", "films bob"])
def test_erase_warns_if_nothing_matched(node, capsys, words):
    node.map("users")["ann"] = 1
    node.sharded("films").put("ann", 1)
    assert run("erase", *words.split()) == 0
    assert "this agent had no" in capsys.readouterr().err


def test_erase_refuses_an_integer_key_of_a_sharded_map(node, capsys):
    node.sharded("customers").put("42", 1)
    with pytest.raises(TypeError, match="int"):
        node.erase("customers", 42)
    run_ok(capsys, "erase", "customers", "42")


@pytest.mark.parametrize(
    ("kind", "last", "ttl"),
    [
        ("maps", {"z": "x" * 2000}, None),
        ("maps", {"z": "x" * 1020}, "1h"),
        ("maps", {"z" * 99: 1}, None),
        ("sets", {"z" * 99: 1}, None),
    ],
)
def test_refused_bulk_write_changes_nothing(embedded, kind, last, ttl):
    node, address = embedded
    entries = dict.fromkeys(map(str, range(300)), 1) | last
    body = json.dumps(entries if kind == "maps" else list(entries))
    with Client(address) as client, pytest.raises(AgentProblemError, match="limit"):
        client.request("PUT", "v1", kind, "bulk", body=body, query={"ttl": ttl})
    assert "bulk" not in node.names()


@pytest.mark.parametrize("value", [b"x", [float("inf")], {"a": {b"key": 1}}])
def test_output_of_get_can_be_stored_again(node, capsys, value):
    node.register("original").set(value)
    run_ok(capsys, "register", "set", "edited", run_ok(capsys, "register", "get", "original"))
    assert node.register("edited").value == value


def test_dash_stays_a_dash_with_a_warning(node):
    assert "--file -" in piped("1", "register", "set", "dash", "-").stderr
    assert node.register("dash").value == "-"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_values_are_read_from_files(node, capsys, tmp_path, encoding):
    file = tmp_path / "value.json"
    file.write_text('{\r\n"é": "\ufeff"}\r\n', encoding)
    run_ok(capsys, "map", "update", encoding, "--file", str(file))
    run_ok(capsys, "map", "put", encoding, "key", "--file", str(file))
    assert node.map(encoding) == {"é": "\ufeff", "key": {"é": "\ufeff"}}


@pytest.mark.parametrize(
    "value",
    ["oops", "NaN", "1e999", str(2**64), '"\\ud800"', pytest.param(str([1] * 2000), id="large")],
)
def test_invalid_file_names_the_line_and_changes_nothing(
    node, capsys, tmp_path, monkeypatch, value
):
    monkeypatch.setattr(map_import, "MAX_PART_ENTRIES", 1)
    file = tmp_path / "entries.json"
    file.write_text(f'{{\n"a": "NaN",\n"b": {value},\n"c": {{"b": 1}}}}')
    assert "line 3" in run_failing(capsys, 2, "map", "update", "invalid", "--file", str(file))
    assert "invalid" not in node.names()


@pytest.mark.parametrize(
    "entries", [{"value": {"a": 1}}, {str(number): "x" * 800 for number in range(6000)}]
)
def test_pipeline_copies_a_map(node, capsys, entries):
    source = f"source of {len(entries)}"
    node.map(source).update(entries)
    text = run_ok(capsys, "map", "get", source, "-o", "json")
    assert piped(text, "map", "update", f"{source}, copied", "--file", "-").stderr == ""
    assert node.map(f"{source}, copied") == entries


def test_import_shows_progress_on_a_terminal(node, capsys, tmp_path, monkeypatch):
    monkeypatch.setattr(map_import, "is_terminal", lambda _: True)
    (tmp_path / "file").write_text('{"a": 1, "b": 2}')
    assert run("map", "update", "progress", "--file", str(tmp_path / "file")) == 0
    assert capsys.readouterr().err.endswith("2 of 2 entries written\n")


def test_counter_expires(node, embedded, capsys):
    run_failing(capsys, 1, "expire", "hits", "1h")
    node.counter("hits").increment()
    run_failing(capsys, 2, "expire", "hits", "0")
    with Client(embedded[1]) as client:
        headers = {"Idempotency-Key": "expiry"}
        client.request("POST", "v1", "names", "hits", "expire", body='{"ttl": 90}', headers=headers)
    assert 0 < node.ttl("hits") < 91
    run_ok(capsys, "expire", "hits", "never")
    assert node.ttl("hits") is None
    run_ok(capsys, "expire", "hits", "100ms")
    until(lambda: node.counter("hits").value == 0)


def test_deep_file_is_refused_at_any_depth(node, capsys, tmp_path):
    """At one depth, the file can still be parsed, but its value cannot be encoded."""
    file = tmp_path / "deep.json"
    limit = sys.getrecursionlimit()
    for depth in range(limit - 100, limit):
        file.write_text('{"a": ' + "[" * depth + "]" * depth + "}")
        run_failing(capsys, 2, "map", "update", "deep", "--file", str(file))


def test_lack_of_memory_is_reported_in_one_line(capsys, monkeypatch):
    def read(*_):
        raise MemoryError

    monkeypatch.setattr(values.JsonFile, "_read", read)
    assert "out of memory" in run_failing(capsys, 4, "map", "update", "large", "--file", "-")


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("laod", "'laod' (no member has a working handler)"),
        ("load --where role=wbe", "no member matches"),
        ("load --node nobody", "no member matches"),
    ],
)
def test_query_without_answers_gives_a_reason(node, capsys, words, reason):
    node.answer("load", lambda _: 1)
    assert run("query", *words.split()) == 1
    assert reason in capsys.readouterr().err


@pytest.mark.parametrize("words", ["map update m", "map put m k", "register set r"])
@pytest.mark.parametrize("text", ['{"a": 1}\n{"b": 2}\n', "[1]\r\n\r\n[2]", '"a"\n"b"', "1\n2"])
def test_json_lines_file_gets_its_format_and_a_remedy(node, capsys, tmp_path, words, text):
    (tmp_path / "file").write_bytes(text.encode())
    message = run_failing(capsys, 2, *words.split(), "--file", str(tmp_path / "file"))
    assert "JSON Lines" in message
    assert "try: merge objects with `jq -s add`" in message


@pytest.mark.parametrize("words", ["register set r", "ormap register o k", "event deploy --json"])
def test_json_lines_argument_gets_its_format_and_a_remedy(node, capsys, words):
    message = run_failing(capsys, 2, *words.split(), '{"a": 1}\n{"b": 2}')
    assert "JSON Lines" in message
    assert "jq -s" in message


@pytest.mark.parametrize("text", ['{"a": 1}\n}', '{"a": 1},\n{"b": 2}', "2027-01-03", '{"a":\n{'])
def test_other_invalid_json_is_not_called_json_lines(node, capsys, tmp_path, text):
    (tmp_path / "file").write_text(text)
    message = run_failing(capsys, 2, "register", "set", "r", "--file", str(tmp_path / "file"))
    assert "invalid JSON: " in message
    assert "JSON Lines" not in message


def test_import_with_invalid_base64_names_its_key(agent, capsys, tmp_path):
    content = '{\n"good": 1,\n"photo": [{"base64": "?", "$coterie": true}]\n}'
    (tmp_path / "entries.json").write_text(content, "utf-8")
    file = str(tmp_path / "entries.json")
    assert re.search(
        "line 3.*photo", run_failing(capsys, 2, "map", "update", "b64", "--file", file)
    )
