"""A habit from another library raises an `AttributeError` that names coterie's call."""

import asyncio
import copy
import inspect
import pickle
import re
import rlcompleter
import sys
from abc import ABC, ABCMeta
from dataclasses import dataclass
from typing import Protocol, runtime_checkable
from unittest import mock

import pytest
import trio

from coterie import AsyncioNode, BlockingNode, Config, Node
from coterie.crdt import BoundedCounter, GCounter, LWWMap, ORMap, ORSet, PNCounter
from coterie.crdt.core.foreign_names import FOREIGN_NAMES
from coterie.node import TypedMap
from coterie.sim import Faults
from coterie.sim.app import SimulatedCluster, run
from tests.node.threaded_nodes import config

kinds = pytest.mark.parametrize("kind", FOREIGN_NAMES)


def hints(kind):
    return {name: hint for names, hint in FOREIGN_NAMES[kind].items() for name in names.split()}


@pytest.fixture(scope="module")
def subjects():
    """Objects of each kind in `FOREIGN_NAMES`."""

    async def simulate():
        async with SimulatedCluster(nodes=1) as cluster:
            return cluster

    with BlockingNode(config("a")) as node:
        nodes = [node, Node(config("b")), AsyncioNode(config("c"))]
        yield {
            "node": nodes,
            "services": [each.services for each in nodes],
            "Config": [node.config],
            "map": [LWWMap("a"), node.map("map"), TypedMap(LWWMap("a"), "typed", None)],
            "sharded map": [node.sharded("sharded")],
            "ormap": [ORMap("a"), node.ormap("ormap")],
            "set": [ORSet("a"), node.set("set"), node.ormap("ormap").set("key")],
            "counter": [PNCounter("a"), GCounter("a"), BoundedCounter("a"), node.counter("hits")],
            "cluster": [run(simulate).value],
        }


@kinds
def test_error_ends_with_the_hint(subjects, kind, capsys):
    for subject in subjects[kind]:
        for owner in (subject, type(subject)):
            for name, hint in hints(kind).items():
                with pytest.raises(AttributeError) as caught:
                    getattr(owner, name)
                assert (caught.type, caught.value.name) == (AttributeError, name)
                # Python adds its own suggestion only when it prints the error.
                sys.__excepthook__(caught.type, caught.value.with_traceback(None), None)
                assert capsys.readouterr().err.endswith(f"no attribute {name!r}; try: {hint}\n")


@pytest.mark.parametrize(
    ("kind", "calls"),
    [
        ("node", "get:register incr:counter hset:map sadd:set delete:drop exists:names zadd:map"),
        ("node", "publish:broadcast subscribe:broadcasts pipeline:batch counters:ormap dict:map"),
        ("node", "wait_for_members:min_members wait_until:wait_ready on:events on_join:events"),
        ("node", "lock:leadership queue:broker list:map rate_limiter:limiter sharded_map:sharded"),
        ("services", "get:healthy"),
        ("Config", "from_env:load from_file:load from_dict:load"),
        ("map", "set:put increment:ormap watch:watch on_change:watch to_dict:value"),
        ("sharded map", "set:put increment:ormap most_common:ormap exists:get watch:map"),
        ("counter", "decr:decrement"),
        ("map", "hdel:pop"),
        ("counter", "inc:increment add:increment update:ormap most_common:ormap"),
        ("cluster", "isolate:partition kill:crash wait_until:until clock_skew:skew sleep:trio"),
    ],
)
def test_common_guess_names_the_right_call(subjects, kind, calls):
    for guess, call in (pair.split(":") for pair in calls.split()):
        with pytest.raises(AttributeError, match=rf"; try: .*\b{call}\b"):
            getattr(subjects[kind][0], guess)


@kinds
def test_hints_name_only_what_exists(subjects, kind):
    classes = {"Config": Config, "Faults": Faults}
    roots = {kind.split()[0]: each[0] for kind, each in subjects.items()}
    roots |= {"trio": trio, "asyncio": asyncio}
    accessors = ("register", "map", "ormap", "counter")
    for hint in hints(kind).values():
        for root, chain in re.findall(r"([A-Za-z]+)((?:\.\w+(?:\([^()]*\))?)+)", hint):
            target = roots[root]
            for name, arguments in re.findall(r"\.(\w+)(?:\(([^()]*)\))?", chain):
                target = getattr(target, name)
                if keywords := re.findall(r"(\w+)=", arguments):
                    inspect.signature(target).bind_partial(**dict.fromkeys(keywords))
                if name in accessors:
                    target = target(f"some {name}")
        for name, keyword in re.findall(r"\b(Config|Faults)\((\w+)=", hint):
            assert keyword in inspect.signature(classes[name]).parameters


@kinds
def test_introspection_finds_no_foreign_name(subjects, kind):
    names = hints(kind).keys()
    for subject in subjects[kind]:
        for owner in (subject, type(subject)):
            completer = rlcompleter.Completer({"it": owner})
            offered = {re.split(r"\W", match)[1] for match in completer.attr_matches("it.")}
            assert offered
            assert not names & {*offered, *dir(owner)}
            for name in names:
                assert not hasattr(owner, name)
                assert inspect.getattr_static(owner, name, None) is None
        assert not names & dict(inspect.getmembers(type(subject))).keys()
    cls = type(subjects[kind][0])
    for double in (mock.Mock(spec=cls), mock.create_autospec(cls, instance=True)):
        assert not [name for name in names if hasattr(double, name)]


def test_protocol_does_not_match_a_foreign_name():
    @runtime_checkable
    class Settable(Protocol):
        def set(self): ...

    assert not isinstance(LWWMap("a"), Settable)
    assert not issubclass(LWWMap, Settable)


def test_values_and_settings_can_be_pickled_and_copied():
    entries = LWWMap("a")
    entries["key"] = 1
    for original in (entries, ORSet("a"), PNCounter("a"), config("a")):
        assert pickle.loads(pickle.dumps(original)) == copy.deepcopy(original) == original


def test_application_can_assign_a_foreign_name():
    node = BlockingNode(config("a"))
    with mock.patch.object(node, "get", 1, create=True):
        assert node.get == 1
    assert not hasattr(node, "get")
    node.lock = 2
    assert node.lock == 2


def test_subclass_or_mixin_can_define_a_foreign_name():
    class Mixin:
        def set(self):
            return self

        @property
        def ttl(self):
            raise AttributeError("from the mixin")

    class Extended(LWWMap, Mixin):
        def watch(self):
            return hasattr(super(), "watch")

        def __getattr__(self, name):
            return name if name == "hget" else object.__getattribute__(self, name)

    @dataclass(frozen=True, kw_only=True, slots=True)
    class Extra(Config):
        from_env: bool = True

    entries = Extended("a")
    assert entries.set() is entries
    assert Extended.set is Mixin.set
    assert entries.watch() is False
    assert entries.hget == "hget"
    with pytest.raises(AttributeError, match=r"^from the mixin$"):
        _ = entries.ttl
    assert Extra(name="a").from_env is True


def test_property_of_a_mixin_can_be_overridden_later():
    class Peers:
        peers = property(lambda _: "real")

    class FakePeers(Peers):
        peers = property(lambda _: "fake")

    class Application(BlockingNode, Peers):
        pass

    class Tested(Application, FakePeers):
        pass

    assert Tested(config("a")).peers == "fake"


def test_subclass_can_have_any_metaclass():
    class Closable(Protocol):
        def close(self): ...

    class Service(BlockingNode, Closable):
        pass

    class AbstractConfig(Config, ABC):
        pass

    assert (type(Config), type(LWWMap), type(Node)) == (type, ABCMeta, ABCMeta)
    with pytest.raises(AttributeError, match=r"Config\.load"):
        AbstractConfig.from_env()
    with pytest.raises(AttributeError, match="leadership"):
        Service(config("a")).lock("name")


@kinds
def test_hints_leave_attribute_lookup_to_the_interpreter(subjects, kind):
    for subject in subjects[kind]:
        assert not hasattr(type(subject), "__getattr__")
        assert not inspect.isfunction(type(subject).__getattribute__)


@pytest.mark.parametrize(("cls", "name"), [(BlockingNode, "lock"), (LWWMap, "ttl")])
def test_assignment_reaches_the_setter_of_a_mixin(cls, name):
    assigned = []
    mixin = type("Mixin", (), {name: property(fset=lambda _, value: assigned.append(value))})

    class Extended(cls, mixin):
        pass

    setattr(object.__new__(Extended), name, 1)
    assert assigned == [1]
