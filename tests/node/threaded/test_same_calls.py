"""The three kinds of node have the same calls."""

import inspect

import pytest

from coterie import AsyncioNode, BlockingNode, Node
from coterie.crdt import NamedValues

WITHIN = {"subscribe_all", "also_tell"}
"""Calls for the agent, whose readers are trio's."""


def public(kind):
    return {name for name in dir(kind) if not name.startswith("_")} - {"START", "OWNER"}


@pytest.mark.parametrize("kind", [AsyncioNode, BlockingNode])
def test_every_call_of_a_node_is_there_with_the_same_arguments(kind):
    missing = public(Node) - public(kind) - WITHIN
    assert not missing
    for name in public(Node) - WITHIN:
        here, there = getattr(Node, name), getattr(kind, name)
        if not inspect.isfunction(here):
            assert isinstance(there, property) == isinstance(here, property), name
            continue
        wanted, found = (inspect.signature(each).parameters for each in (here, there))
        extra = set(found) - set(wanted)
        assert extra <= ({"timeout"} if kind is BlockingNode else set()), name
        for each, parameter in wanted.items():
            assert found[each].kind == parameter.kind, (name, each)
            assert found[each].default == parameter.default, (name, each)
        waits = inspect.iscoroutinefunction(here)
        assert inspect.iscoroutinefunction(there) == (waits and kind is AsyncioNode), name


def test_values_have_the_same_types():
    opened = {name for name in vars(NamedValues) if not name.startswith("_")}
    assert opened <= public(BlockingNode) & public(AsyncioNode)
