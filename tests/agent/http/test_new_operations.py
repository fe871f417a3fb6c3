"""An operation that is added as `docs/internals/extending.md` describes works everywhere."""

import json

import pytest
import trio

from coterie.agent.client import AgentProblemError
from coterie.agent.http.operations import TTL, TYPES, Operation
from coterie.agent.http.requests.schemas import fields, only_fields
from coterie.cli.subcommands.parser import build_parser
from coterie.crdt import LWWMap, PNCounter
from coterie.crdt.core.values import Value
from coterie.node.data.typed_values import TypedMap, converter_for, forward_methods
from tests.agent.http.served import served

NEW_OPERATIONS = {
    "counter": [
        Operation("double", "POST /double", description="Double the value."),
        Operation("scale", "POST /scale", only_fields(factor=int)),
    ],
    "map": [
        Operation("touch", "POST /{key:text}/touch", query=TTL, description="Set a new TTL."),
        Operation("ends_at", "GET /{key:text}/end", response=fields(value=float), prints=True),
    ],
}


def scale(counter, factor=2):
    return counter.increment(counter.value * (factor - 1))


def touch(entries, key, ttl):
    return entries.put(key, entries[key], ttl)


async def test_operation_needs_only_a_method_and_a_table_row(monkeypatch, capsys):
    for name, added in NEW_OPERATIONS.items():
        extended = TYPES[name]._replace(operations=[*TYPES[name].operations, *added])
        monkeypatch.setitem(TYPES, name, extended)
    monkeypatch.setattr(PNCounter, "double", scale, raising=False)
    monkeypatch.setattr(PNCounter, "scale", scale, raising=False)
    monkeypatch.setattr(LWWMap, "touch", touch, raising=False)
    assert "double the value" in build_parser("counter").subcommands["counter"].format_help()

    def use(agent):
        def run(command):
            capsys.readouterr()
            words = command.split()
            parser = build_parser(words[0])
            args = parser.parse_args(["--agent", agent, "--timeout", "60", "-o", "json", *words])
            assert args.run(args) == 0
            return json.loads(capsys.readouterr().out)["value"]

        assert run("counter increment n 3") == 3
        assert run("counter double n") == 6
        assert run("counter scale n 10") == 60
        run("map put m a/b 1")
        assert run("map ends_at m a/b") is None
        assert run("map touch m a/b --ttl 1h") == {"a/b": 1}
        assert run("map ends_at m a/b") > 0
        with pytest.raises(AgentProblemError, match="'absent' is not in the map"):
            run("map touch m absent --ttl 1h")

    async with served() as agent:
        await trio.to_thread.run_sync(use, agent)


def test_typed_view_forwards_a_method_without_values():
    class Map(LWWMap):
        touch = touch

    @forward_methods(Map, "_map")
    class View(TypedMap):
        pass

    view = View(Map("a"), "m", converter_for(int))
    view["key"] = 1
    view.touch("key", ttl=60)
    assert view.ends_at("key") is not None


def test_typed_view_must_define_a_method_with_values():
    class Map(LWWMap):
        def swap(self, key, value: Value): ...

    with pytest.raises(TypeError, match=r"TypedMap must define swap\(\)"):
        forward_methods(Map, "_map")(TypedMap)
