"""A `frozendict` can stand wherever a `dict` can."""

from collections.abc import Mapping

import pytest

from coterie import BlockingNode, Config


@pytest.fixture(scope="module")
def node():
    with BlockingNode(Config(bind="127.0.0.1:0", data_dir=":memory:")) as node:
        yield node


def test_value_is_read_back_as_a_dict(node):
    node.map("values")["k"] = [frozendict(b=frozendict(c=1), a=2)]
    (read,) = node.map("values")["k"]
    assert (type(read), read) == (dict, {"a": 2, "b": {"c": 1}})


def test_maps_equal_a_frozendict_with_their_entries(node):
    node.map("flat")["a"] = 1
    node.ormap("nested").counter("a").increment()
    assert node.map("flat") == frozendict(a=1) == node.ormap("nested")
    assert node.map("flat") != frozendict(a=2)


@pytest.mark.parametrize("kind", [list[Mapping[str, int]], list[dict[str, int]]])
def test_typed_map_accepts_a_frozendict_as_a_mapping(node, kind):
    node.map("typed", type=kind)["k"] = [frozendict(a=1)]
    assert node.map("typed", type=kind)["k"] == [{"a": 1}]


def test_memoized_function_accepts_a_frozendict(node):
    calls = []

    @node.cache("calls").memoize(ttl=60)
    def record(options):
        calls.append(options)

    for number in (1, 1, 2):
        record(frozendict(a=number))
    assert calls == [{"a": 1}, {"a": 2}]
