"""The subcommands for counters, sets, maps and the other data types."""

import json
import re
from argparse import ArgumentTypeError

import pytest

from coterie.agent.client import Client
from coterie.cli.demo.cluster import Agent
from coterie.cli.subcommands.values import parse_value
from tests.cli.running import Output, run, run_failing, run_ok
from tests.typed_values import EXAMPLES, REFUSED


def test_counter_increments_and_decrements(agent: Agent, capsys: Output) -> None:
    assert run_ok(capsys, "counter", "get", "visits") == "0\n"
    assert run_ok(capsys, "counter", "increment", "visits", "5") == "5\n"
    assert run_ok(capsys, "counter", "increment", "visits") == "6\n"
    assert run_ok(capsys, "counter", "decrement", "visits", "8") == "-2\n"
    assert json.loads(run_ok(capsys, "counter", "get", "visits", "-o", "json")) == {"value": -2}


def test_set_adds_and_removes_elements(agent: Agent, capsys: Output) -> None:
    assert run_ok(capsys, "set", "get", "online") == ""
    assert run_ok(capsys, "set", "add", "online", "alice") == ""
    assert run_ok(capsys, "set", "add", "online", "a/b c") == ""
    assert run_ok(capsys, "set", "get", "online").splitlines() == ["a/b c", "alice"]
    assert run_ok(capsys, "set", "remove", "online", "a/b c") == ""
    assert json.loads(run_ok(capsys, "set", "get", "online", "-o", "json")) == {"value": ["alice"]}
    assert "'bob' is not in the set" in run_failing(capsys, 1, "set", "remove", "online", "bob")


def test_reset_discard_and_clear_actions_work(agent: Agent, capsys: Output) -> None:
    assert run_ok(capsys, "counter", "increment", "to reset", "5") == "5\n"
    assert run_ok(capsys, "counter", "reset", "to reset") == "0\n"
    run_ok(capsys, "set", "add", "to clear", "a")
    run_ok(capsys, "set", "discard", "to clear", "absent")
    assert json.loads(run_ok(capsys, "set", "discard", "to clear", "b", "-o", "json")) == {
        "value": ["a"]
    }
    run_ok(capsys, "set", "clear", "to clear")
    assert run_ok(capsys, "set", "get", "to clear").strip() == ""


def test_set_mutations_fetch_elements_only_for_json_output(
    agent: Agent, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    response_sizes: list[int] = []
    content = Client._parse_response

    def record_size(client: Client, status: int, text: bytes) -> dict[str, object]:
        response_sizes.append(len(text))
        return content(client, status, text)

    monkeypatch.setattr(Client, "_parse_response", record_size)
    for words in ("add", "x"), ("remove", "x"), ("add", "y"), ("discard", "y"), ("clear",):
        run_ok(capsys, "set", words[0], "large", *words[1:])
    assert response_sizes == [0] * 5
    assert json.loads(run_ok(capsys, "set", "add", "large", "z", "-o", "json"))["value"] == ["z"]


def test_map_puts_gets_and_deletes_keys(agent: Agent, capsys: Output) -> None:
    assert run_ok(capsys, "map", "put", "config", "theme", '"dark"') == ""
    assert run_ok(capsys, "map", "put", "config", "sizes", "[1, -2.5]") == ""
    assert run_ok(capsys, "map", "get", "config", "theme") == '"dark"\n'
    table = run_ok(capsys, "map", "get", "config").splitlines()
    assert table == ["KEY    VALUE", "sizes  [1, -2.5]", 'theme  "dark"']
    shown = json.loads(run_ok(capsys, "map", "get", "config", "--prefix", "t", "-o", "json"))
    assert shown == {"value": {"theme": "dark"}}
    assert run_ok(capsys, "map", "delete", "config", "theme") == ""
    run_failing(capsys, 1, "map", "get", "config", "theme")
    run_failing(capsys, 1, "map", "delete", "config", "theme")


def test_map_updates_several_keys_and_clears(agent: Agent, capsys: Output) -> None:
    assert run_ok(capsys, "map", "update", "many", '{"a": 1, "b": [2]}') == ""
    assert json.loads(run_ok(capsys, "map", "get", "many", "-o", "json"))["value"] == {
        "a": 1,
        "b": [2],
    }
    assert "an object of keys" in run_failing(capsys, 2, "map", "update", "many", "text")
    assert run_ok(capsys, "map", "clear", "many") == ""
    assert run_ok(capsys, "map", "get", "many") == "KEY  VALUE\n"


def test_has_delete_and_reset_reflect_absent_values(agent: Agent, capsys: Output) -> None:
    run_ok(capsys, "set", "add", "there", "a/b", "c")
    assert run_ok(capsys, "set", "has", "there", "a/b") == ""
    run_failing(capsys, 1, "set", "has", "there", "a")
    run_ok(capsys, "counter", "increment", "gone", "3")
    assert run_ok(capsys, "counter", "delete", "gone") == ""
    run_failing(capsys, 1, "counter", "delete", "gone")
    run_ok(capsys, "ormap", "increment", "nested", "ann", "milk", "3")
    assert run_ok(capsys, "ormap", "reset", "nested", "ann", "milk") == ""
    run_failing(capsys, 1, "ormap", "get", "nested", "ann", "milk")


@pytest.mark.parametrize("word", REFUSED)
def test_value_that_starts_like_json_must_be_json(word: str) -> None:
    with pytest.raises(ArgumentTypeError, match="not valid JSON"):
        parse_value(word)


@pytest.mark.parametrize(("word", "value"), EXAMPLES, ids=lambda each: repr(each)[:24])
def test_value_is_string_unless_it_round_trips_as_json(word: str, value: object) -> None:
    parsed = json.loads(parse_value(word))
    assert (parsed, type(parsed)) == (value, type(value))


def test_version_number_is_stored_as_string(agent: Agent, capsys: Output) -> None:
    run_ok(capsys, "map", "put", "typed texts", "version", "1.10")
    assert run_ok(capsys, "map", "get", "typed texts", "version") == '"1.10"\n'


@pytest.mark.parametrize("word", ["[draft] notes", '"dark', "{a: 1}", "[" * 100_000])
def test_malformed_json_value_is_rejected(capsys: Output, word: str) -> None:
    assert "is not valid JSON" in run_failing(capsys, 2, "map", "put", "config", "theme", word)


def test_unsupported_values_exit_with_2(agent: Agent, capsys: Output) -> None:
    run_failing(capsys, 2, "map", "put", "config", "big", str(2**64))
    run_failing(capsys, 2, "map", "put", "config", "big", "[1e400]")
    run_failing(capsys, 2, "map", "put", "config", "big", '"\\ud800"')
    run_failing(capsys, 2, "counter", "increment", "huge", str(2**63))
    run_failing(capsys, 2, "counter", "increment", "huge", "--acks", "-1")
    assert run_ok(capsys, "counter", "get", "huge") == "0\n"


def test_type_mismatch_exits_with_4(agent: Agent, capsys: Output) -> None:
    run_ok(capsys, "set", "add", "typed", "x")
    run_failing(capsys, 4, "counter", "get", "typed")


def test_ack_timeout_exits_with_4_but_keeps_write(diskless: Agent, capsys: Output) -> None:
    run_ok(capsys, "counter", "increment", "acked", "--acks", "1")
    line = run_failing(
        capsys, 4, "counter", "increment", "acked", "--acks", "2", "--timeout", "50ms"
    )
    assert "1 of 2" in line
    assert run_ok(capsys, "counter", "get", "acked") == "2\n"


def test_every_data_type_has_a_subcommand(agent, capsys: Output) -> None:
    assert run_ok(capsys, "gcounter", "increment", "cli-g", "3") == "3\n"
    assert run_ok(capsys, "bounded", "increment", "cli-b", "3") == "3\n"
    assert run_ok(capsys, "bounded", "decrement", "cli-b") == "2\n"
    assert "rights to 2" in run_failing(capsys, 1, "bounded", "decrement", "cli-b", "5")
    assert run_ok(capsys, "bounded", "transfer", "cli-b", "1", "solo") == ""
    assert run_ok(capsys, "flag", "enable", "cli-f") == ""
    assert run_ok(capsys, "flag", "get", "cli-f") == "true\n"
    for subcommand, shown in ("register", '"tea"\n'), ("mvregister", '["tea"]\n'):
        assert run_ok(capsys, subcommand, "set", f"cli-{subcommand}", "tea") == ""
        assert run_ok(capsys, subcommand, "get", f"cli-{subcommand}") == shown
    names = run_ok(capsys, "names", "cli-")
    assert [line.split()[1] for line in names.splitlines()[1:]] == [
        "bounded", "flag", "gcounter", "mvregister", "register",
    ]  # fmt: skip
    assert run_ok(capsys, "flag", "delete", "cli-f") == ""
    run_failing(capsys, 1, "flag", "delete", "cli-f")


def test_ormap_updates_nested_values_by_key_path(agent, capsys: Output) -> None:
    for action, key, value in (
        ("increment", "milk", "2"),
        ("increment", "milk", "-1"),
        ("flag", "paid", "true"),
        ("register", "note", "3"),
        ("mvregister", "drink", "tea"),
        ("add", "tags", "3"),
    ):
        assert run_ok(capsys, "ormap", action, "cart", "ann", key, value) == ""
    shown = run_ok(capsys, "ormap", "get", "cart", "ann")
    expected = {"drink": ["tea"], "milk": 1, "note": 3, "paid": True, "tags": ["3"]}
    assert json.loads(shown) == expected
    assert run_ok(capsys, "ormap", "delete", "cart", "ann") == ""
    assert run_ok(capsys, "ormap", "get", "cart") == "{}\n"


def test_raw_option_prints_strings_unquoted(agent: Agent, capsys: Output) -> None:
    for put, get in (
        ("map put raw version", "map get raw version"),
        ("register set raw-version", "register get raw-version"),
    ):
        run_ok(capsys, *put.split(), "1.10")
        assert run_ok(capsys, *get.split()) == '"1.10"\n'
        assert run_ok(capsys, *get.split(), "--raw") == "1.10\n"
        run_ok(capsys, *put.split(), "[1]")
        assert run_ok(capsys, *get.split(), "--raw") == "[1]\n"


def test_flag_is_tested_by_the_exit_status(agent, capsys):
    assert run("flag", "test", "tested") == 1
    run_ok(capsys, "flag", "enable", "tested")
    assert run_ok(capsys, "flag", "test", "tested") == ""


@pytest.mark.parametrize("path", ["register", "map key", "sharded key"])
def test_default_stands_only_for_an_absent_value(agent, capsys, path):
    kind, *key = path.split()
    get = kind, "get", f"default {kind}", *key, "--default", "7"
    assert run_ok(capsys, *get) == "7\n"
    run_ok(capsys, kind, "put" if key else "set", f"default {kind}", *key, "null")
    assert run_ok(capsys, *get) == "null\n"


def test_default_hides_no_error(agent, capsys):
    run_ok(capsys, "counter", "increment", "not a register")
    run_failing(capsys, 4, "register", "get", "not a register", "--default", "7")


def test_export_with_a_ttl_is_marked_and_refused(agent, capsys, tmp_path):
    run_ok(capsys, "map", "put", "leases", "ann", "1", "--ttl", "1h")
    export = run_ok(capsys, "map", "get", "leases", "-o", "json")
    assert json.loads(export) == {"value": {"ann": 1}, "has_ttls": True}
    (file := tmp_path / "export").write_text(export)
    assert "restore --only" in run_failing(capsys, 2, "map", "update", "new", "--file", str(file))


def test_own_field_base64_stays_a_field(agent, capsys):
    run_ok(capsys, "register", "set", "logo", '{"base64": "AA=="}')
    assert json.loads(run_ok(capsys, "register", "get", "logo")) == {"base64": "AA=="}


def test_set_in_an_ormap_keeps_equal_elements_apart(agent, capsys):
    for element in ("1", "true"):
        run_ok(capsys, "ormap", "add", "mixed", "set", element)
    for path in (["mixed"], ["mixed", "set"]):
        assert {"1", "true"} == set(re.findall("1|true", run_ok(capsys, "ormap", "get", *path)))


def test_bounded_counter_lists_its_shares_and_refuses_a_negative_sale(agent, capsys):
    run_ok(capsys, "bounded", "increment", "cli-stock", "7")
    assert "negative" in run_failing(capsys, 2, "bounded", "decrement", "cli-stock", "-5")
    assert json.loads(run_ok(capsys, "bounded", "shares", "cli-stock")) == {"solo": 7}


def test_restore_that_falls_short_fails_unless_it_reports(agent, capsys, tmp_path):
    run_ok(capsys, "bounded", "increment", "cli-saved", "7")
    run_ok(capsys, "register", "set", "cli-price", "3")
    assert run("backup", str(tmp_path / "backup")) == 0
    capsys.readouterr()
    run_ok(capsys, "bounded", "decrement", "cli-saved")
    run_ok(capsys, "register", "set", "cli-price", "0")
    names = "--only", "cli-saved", "--only", "cli-price"
    restore = "restore", str(tmp_path / "backup"), "--rollback", *names
    assert "nothing was changed" in run_failing(capsys, 4, *restore)
    assert run_ok(capsys, "register", "get", "cli-price") == "0\n"
    assert run(*restore, "--report") == 0
    assert "the value is 6 instead of 7" in capsys.readouterr().err
    assert run_ok(capsys, "register", "get", "cli-price") == "3\n"
