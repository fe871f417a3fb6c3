"""`node.tags`: changes are atomic, and consecutive changes are sent together."""

from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import trio

from coterie.gossip import MemberUpdated
from coterie.node import Config, ConfigError, Node, NodeClosed
from coterie.node.concurrency.node_lock import NodeLock
from coterie.node.operations.tags import Tags
from tests.node.trio_nodes import config
from tests.waiting import eventually


class FakeRuntime:
    """Records the tags that are written, in place of a real runtime."""

    def __init__(self) -> None:
        self.written: list[dict[str, str]] = [{"role": "web"}]
        self.lock = NodeLock()
        self.tags = Tags(lambda: self)

    def started_peer(self) -> Any:
        return SimpleNamespace(tags=self.written[-1])

    def active_peer(self) -> Any:
        return self

    def now(self) -> int:
        return 0

    def mark_changed(self) -> None:
        pass

    def set_tags(self, tags: dict[str, str], now: int) -> None:
        self.written.append(dict(tags))


def test_tags_behave_as_a_mutable_mapping() -> None:
    runtime = FakeRuntime()
    tags = runtime.tags
    assert (dict(tags), len(tags), tags["role"]) == ({"role": "web"}, 1, "web")
    tags["zone"] = "a"
    del tags["role"]
    assert tags == {"zone": "a"}
    assert repr(tags) == "Tags({'zone': 'a'})"
    assert tags.pop("zone") == "a"
    tags.clear()
    assert not tags


def test_update_is_a_single_write() -> None:
    runtime = FakeRuntime()
    runtime.tags.update({"a": "1"}, b="2")
    runtime.tags.update([("c", "3")])
    assert runtime.written[1:] == [
        {"role": "web", "a": "1", "b": "2"},
        {"role": "web", "a": "1", "b": "2", "c": "3"},
    ]


@pytest.mark.parametrize(
    "bad",
    [
        {"n": 1},
        {"": "x"},
        {"k": "v" * 4096},
        {"k": "\ud800"},
        dict.fromkeys(map(str, range(257)), ""),
    ],
)
def test_invalid_tags_change_nothing(bad: dict[str, Any]) -> None:
    runtime = FakeRuntime()
    with pytest.raises(ConfigError) as caught:
        runtime.tags.update({"good": "x"} | bad)
    assert caught.value.field == "tags"
    assert len(runtime.written) == 1
    with pytest.raises(ConfigError):
        Config(name="a", tags=bad)


def test_deleting_a_missing_tag_raises_key_error() -> None:
    with pytest.raises(KeyError):
        del FakeRuntime().tags["nothing"]


async def test_consecutive_changes_reach_other_members_as_a_single_event() -> None:
    async with (
        Node(config("a", tags={"role": "web"})) as a,
        Node(config("b", join=[str(a.address)])) as b,
    ):
        await eventually(lambda: len(a.members()) == len(b.members()) == 2)
        events = b.events()
        before = next(each.incarnation for each in a.members() if each.name == "a")
        a.tags.update(role="db")
        a.tags["zone"] = "x"
        assert a.tags == {"role": "db", "zone": "x"}
        with trio.fail_after(5):
            event = await anext(aiter(events))
        assert isinstance(event, MemberUpdated)
        assert dict(event.member.tags) == {"role": "db", "zone": "x"}
        assert event.member.incarnation == before + 1
    with pytest.raises(NodeClosed):
        a.tags["zone"] = "y"


async def test_tags_cannot_be_set_before_startup() -> None:
    with pytest.raises(NodeClosed):
        Node(config("a")).tags["a"] = "b"


async def test_tags_of_four_kibibytes_reach_other_members() -> None:
    large = {f"key {number}": "v" * 400 for number in range(10)}
    async with Node(config("a", tags=large)) as a, Node(config("b", join=[str(a.address)])) as b:
        await eventually(lambda: [dict(member.tags) for member in b.members()] == [large, {}])
        b.tags.update(large)
        await eventually(lambda: [dict(member.tags) for member in a.members()] == [large, large])


async def test_patch_restores_the_tags_even_if_the_tested_code_assigns_others() -> None:
    async with Node(config("a", tags={"role": "real"})) as node:
        with mock.patch.object(node, "tags", {"role": "fake"}):
            node.tags = {"role": "draining"}
        assert node.tags == {"role": "real"}
