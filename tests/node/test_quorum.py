"""A node's quorum view, its subscription, and the `expected` setting."""

import json
from pathlib import Path
from typing import Any

import pytest
import trio

from coterie.node import ConfigError, Node, QuorumView
from coterie.node.configuration.config import Config
from coterie.node.configuration.settings import parse_expected
from coterie.node.data.subscriptions import QuorumReader
from tests.node.trio_nodes import config
from tests.waiting import eventually


async def test_quorum_reader_delivers_only_changed_states(autojump_clock: trio.abc.Clock) -> None:
    view = QuorumView("unknown", 1, 1)
    reader = QuorumReader(lambda: view)
    assert await anext(reader) == QuorumView("unknown", 1, 1)
    reader.notice()
    with trio.move_on_after(1) as scope:
        await anext(reader)
    # The state is the same as at the last read, so nothing is delivered.
    assert scope.cancelled_caught
    view = QuorumView("majority", 1, 1)
    reader.notice()
    assert await anext(reader) == view
    reader.close()
    with pytest.raises(StopAsyncIteration):
        await anext(reader)


@pytest.mark.slow
async def test_single_node_is_a_majority_unless_more_members_are_expected() -> None:
    async with Node(config("a")) as a, Node(config("b", expected=["b", "c", "d"])) as b:
        assert a.quorum.state == b.quorum.state == "unknown"
        seen = {"a": [], "b": []}  # type: dict[str, list[str]]
        with trio.fail_after(20):
            for node in (a, b):
                async for view in node.quorum_changes():
                    seen[node.name].append(view.state)
                    if view.state != "unknown":
                        break
        assert a.quorum == QuorumView("majority", 1, 1)
        assert b.quorum == QuorumView("minority", 1, 3)
        assert seen["a"] == ["unknown", "majority"]
        reader = a.quorum_changes()
        await anext(reader)
        await a.leave()
        assert [view async for view in reader] == []
    assert a.quorum.state == "unknown"


@pytest.mark.slow
@pytest.mark.needs_packages("starlette")
async def test_force_leave_of_a_remembered_member_applies_to_all_members(
    tmp_path: Path,
) -> None:
    """After a restart of the whole cluster, every member remembers the member that is missing."""
    from starlette.requests import Request

    from coterie.agent.http.members import MemberRoutes

    def settings(name: str, **more: Any) -> Config:
        return config(name, data_dir=tmp_path / name, **more)

    async with Node(settings("c")) as c:
        join = [str(c.address)]
        async with Node(settings("a", join=join)) as a, Node(settings("b", join=join)) as b:
            await eventually(lambda: len(a.members()) == len(b.members()) == 3)
    async with Node(settings("a")) as a, Node(settings("b", join=[str(a.address)])) as b:
        await eventually(lambda: len(a.members()) == len(b.members()) == 2)
        assert a.quorum.missing == b.quorum.missing == ("c",)
        await eventually(lambda: a.readiness.ready)
        response = await MemberRoutes(a).members(Request({"type": "http"}))
        listed = {each["name"]: each["state"] for each in json.loads(response.body)["members"]}
        assert listed == {"a": "alive", "b": "alive", "c": "failed"}
        a.force_leave("c")
        await eventually(lambda: a.quorum.missing == b.quorum.missing == ())
        with pytest.raises(ValueError, match="cannot force 'c' to leave"):
            b.force_leave("c")
    async with Node(settings("a")) as a, Node(settings("b", join=[str(a.address)])) as b:
        await eventually(lambda: len(a.members()) == len(b.members()) == 2)
        assert a.quorum.missing == b.quorum.missing == ()


@pytest.mark.parametrize("expected", [0, -1, True, 1.5, "5", [], ["", "a"], [1], 10**6, b"a"])
def test_invalid_expected_setting_is_rejected(expected: object) -> None:
    with pytest.raises(ConfigError, match="expected: "):
        Config(name="a", expected=expected)  # type: ignore[arg-type]


@pytest.mark.parametrize("text", ["-1", "0", "5.0", "1e3", "99999999999", ""])
def test_invalid_number_is_not_parsed_as_a_member_name(text: str) -> None:
    with pytest.raises(ConfigError, match="expected: "):
        Config(name="a", expected=parse_expected(text))


def test_expected_accepts_a_number_or_names() -> None:
    assert Config(name="a").expected is None
    assert Config(name="a", expected=3).expected == 3
    assert Config(name="a", expected=["b", "a", "b"]).expected == ("b", "a")
    assert parse_expected("3") == 3
    assert parse_expected("web-1, web-2") == ["web-1", "web-2"]
    assert parse_expected("4e, 5, nan") == ["4e", "5", "nan"]
    assert Config.load(environ={"COTERIE_EXPECTED": "4"}, name="a").expected == 4
    assert Config.load(environ={"COTERIE_EXPECTED": "a,b"}, name="a").expected == ("a", "b")
