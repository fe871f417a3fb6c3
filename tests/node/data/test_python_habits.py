"""Maps and sets behave like `dict` and `set`, and objects are readable in a REPL."""

import copy
import operator
from collections.abc import MutableMapping, MutableSet
from dataclasses import replace
from enum import Enum, IntEnum, StrEnum
from types import MappingProxyType
from typing import NamedTuple

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

import coterie
from coterie import AsyncioNode, BlockingNode, Node
from coterie.crdt import CrdtError, Delta, LWWMap, ORSet, PNCounter
from coterie.crdt.store.store import INTERNAL
from coterie.gossip.coordination.ownership import _key_hash
from tests.node.trio_nodes import config


class Role(StrEnum):
    GUEST = "guest"


class Plan(str, Enum):  # noqa: UP042  # `str` returns "Plan.FREE" for this kind of enum.
    FREE = "free"


class Level(IntEnum):
    HIGH = 2


class Text(str):
    __slots__ = ()


class Pair(NamedTuple):
    role: str
    level: int


KEYS = ["guest", Role.GUEST, "free", Plan.FREE, "é", Text("é"), b"guest"]
keys = st.sampled_from(KEYS)
values = st.sampled_from([None, 2, Level.HIGH, Plan.FREE, [Role.GUEST], {Plan.FREE: 1, "a": 2}])
dicts = st.dictionaries(keys, values, max_size=3)
elements = st.sampled_from([*KEYS, 2, Level.HIGH, None, ("guest", 2), Pair(Role.GUEST, Level.HIGH)])
lists = st.lists(elements, max_size=4)


def one_of(names):
    return st.sampled_from(names.split())


def outcome(function, subject):
    try:
        result = function(subject)
    except (KeyError, TypeError) as error:
        return type(error)
    return "itself" if result is subject else None if isinstance(result, Delta) else result


class Machine(RuleBasedStateMachine):
    """Applies each operation to a replicated value and to a built-in collection."""

    def __init__(self, ours, model):
        super().__init__()
        self.ours, self.model = ours, model
        ours.clear()

    def check(self, function):
        assert outcome(function, self.ours) == outcome(function, self.model)

    def call(self, name, /, *args, **kwargs):
        self.check(operator.methodcaller(name, *args, **kwargs))

    def apply(self, name, other):
        function = getattr(operator, name)
        self.check(lambda subject: function(subject, subject if other is None else other))
        self.check(lambda subject: function(copy.copy(other), subject))

    @rule(name=one_of("clear copy"))
    def without_arguments(self, name):
        self.call(name)

    @invariant()
    def contents_are_equal(self):
        copy.copy(self.ours).clear()
        assert self.ours == self.model == self.ours == type(self.model)(self.ours)
        assert (len(self.ours), bool(self.ours)) == (len(self.model), bool(self.model))


class MapMachine(Machine):
    @rule(name=one_of("__getitem__ __delitem__ __contains__ get pop setdefault"), key=keys)
    def with_key(self, name, key):
        self.call(name, key)

    @rule(name=one_of("__setitem__ get pop setdefault"), key=keys, value=values)
    def with_value(self, name, key, value):
        self.call(name, key, value)

    @rule(entries=dicts, form=st.sampled_from([dict, dict.items, MappingProxyType]), value=values)
    def update(self, entries, form, value):
        self.call("update", form(entries))
        self.call("update", guest=value, self=value)

    @rule(name=one_of("eq ne or_ ior"), other=dicts | st.none())
    def with_operator(self, name, other):
        self.apply(name, other)

    @rule()
    def popitem(self):
        self.model = {key: self.model[key] for key in self.ours}
        self.check(lambda each: [*each.items(), *each.values(), *reversed(each)])
        self.call("popitem")


class SetMachine(Machine):
    @rule(name=one_of("add remove discard __contains__"), element=elements)
    def with_element(self, name, element):
        self.call(name, element)

    @rule(
        name=one_of("update intersection_update difference_update union intersection difference"),
        others=st.lists(lists, max_size=2),
    )
    def with_iterables(self, name, others):
        self.call(name, *others)

    @rule(
        name=one_of(
            "symmetric_difference symmetric_difference_update issubset issuperset isdisjoint"
        ),
        other=lists,
    )
    def with_iterator(self, name, other):
        self.check(lambda subject: getattr(subject, name)(iter(other)))

    @rule(
        name=one_of("eq ne lt le gt ge or_ and_ sub xor ior iand isub ixor"),
        other=lists.map(set) | lists.map(frozenset) | st.sampled_from([None, "text"]),
    )
    def with_operator(self, name, other):
        self.apply(name, other)

    @rule()
    def pop(self):
        if self.model:
            self.model.remove(self.ours.pop())
        else:
            self.call("pop")


MACHINES = {
    "standalone map": lambda node: MapMachine(LWWMap("a"), {}),
    "map": lambda node: MapMachine(node.map("m"), {}),
    "typed map": lambda node: MapMachine(node.map("m", type=object), {}),
    "standalone set": lambda node: SetMachine(ORSet("a"), set()),
    "set": lambda node: SetMachine(node.set("s"), set()),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MACHINES)
@pytest.mark.needs_packages("pydantic")
def test_value_behaves_like_the_builtin_collection(node, name):
    node.map("a neighbor")["k"] = node.map("z neighbor")["k"] = 1
    assert isinstance(MACHINES[name](node).ours, MutableMapping if "map" in name else MutableSet)
    limits = settings(max_examples=100, stateful_step_count=12, deadline=None)
    run_state_machine_as_test(lambda: MACHINES[name](node), settings=limits)


def test_set_operations_keep_equal_numbers_of_different_types_apart():
    numbers = ORSet("a")
    numbers.update([1, 1.0, True])
    assert len(numbers) == 3
    numbers -= {1.0, object()}
    numbers &= {True}
    assert repr([*numbers]) == "[True]"
    assert numbers == {True: 0}.keys()
    assert numbers != {1}
    assert not numbers <= {1}


def test_replicas_compare_their_states_and_merge_bulk_deltas():
    a, b, unrelated = ORSet("a"), ORSet("b"), ORSet("c")
    b.merge(a.update("abcd"))
    b.merge(a.symmetric_difference_update("de"))
    b.merge(a.intersection_update("abe"))
    b.merge(a.difference_update("a"))
    unrelated.update("be")
    assert a == b == {"b", "e"} == unrelated != a


def test_invalid_bulk_change_writes_nothing(node):
    for change in node.set("s").update, node.set("s").symmetric_difference_update:
        with pytest.raises(TypeError):
            change(["valid", object()])
    with pytest.raises(TypeError, match="an entry or a lifetime"):
        node.map("m").update(size=1, ttl=60)
    assert not node.names()


def test_argument_of_update_may_use_the_node(node):
    node.map("source").update(a=1, b=2)
    node.map("m").update(node.map("source").popitem() for _ in range(2))
    node.set("s").update(node.map("m").pop(key) for key in "ab")
    assert node.set("s") == {1, 2}


def test_ormap_reads_like_a_dict(node):
    visits = node.ormap("visits")
    visits.counter("de").increment()
    visits.map("en").set("roles").update([Role.GUEST])
    assert visits == dict(visits) == dict(visits.items()) == {"de": 1, "en": {"roles": {"guest"}}}
    assert visits.get("d") is visits.get(1) is None


def test_enum_members_are_stored_as_their_values(node):
    node.map(Plan.FREE)[Plan.FREE] = {Plan.FREE: [Level.HIGH]}
    assert repr(node.map("free").value) == "{'free': {'free': [2]}}"
    node.sharded(Plan.FREE).put(Plan.FREE, Plan.FREE)
    assert repr([*node.sharded("free").items()]) == "[('free', 'free')]"
    assert _key_hash(Plan.FREE) == _key_hash("free")
    with pytest.raises(CrdtError, match="reserved"):
        node.map(Text(f"{INTERNAL}x"))


@pytest.mark.needs_packages("pydantic")
def test_model_in_a_plain_map_suggests_a_type(node):
    from tests.node.data.models import Flag

    with pytest.raises(TypeError, match="type=Flag"):
        node.map("m")["k"] = Flag(percent=1)


@pytest.mark.needs_packages("pydantic")
def test_repr_names_nodes_and_sharded_maps(node):
    from tests.node.data.models import Flag

    assert repr(node) == f"<BlockingNode 'a' at {node.address}, running>"
    for cls in Node, AsyncioNode, BlockingNode:
        new = cls(config("b"))
        assert repr(new) == f"<{cls.__name__} 'b', new>"
        assert repr(new.sharded("flags", type=Flag)).endswith("ShardedMap 'flags' of Flag>")


def test_completion_offers_only_current_names(node):
    assert {"Config", "BlockingNode"} <= {*dir(coterie)}
    assert {"increment", "forget", "stands"} & {*dir(node.counter("c"))} == {"increment"}


def test_members_and_instances_compare_and_hash_without_round_trip_times():
    with BlockingNode(config("a", tags={"role": "web"})) as node:
        node.services.register("web", port=80, meta={"version": "1"})
        [member] = node.members()
        [instance] = node.services.healthy("web")
    slower = replace(member, rtt=0.5)
    assert {member} == {slower}
    assert {instance} == {replace(instance, member=slower)}
    assert len({member, replace(member, tags={}), replace(member, state="suspect")}) == 3
    assert len({instance, replace(instance, meta={})}) == 2


def test_assignment_to_an_ormap_explains_the_alternative():
    with BlockingNode(config("a")) as node, pytest.raises(TypeError, match=r"try: call register"):
        node.ormap("carts")["ann"] = 1


def test_result_of_a_write_refuses_a_comparison_with_a_number():
    delta = PNCounter("a").increment()
    for compare in (lambda: delta == 1, lambda: delta != 1.0, lambda: delta in (0, 1)):
        with pytest.raises(TypeError, match=r"read `\.value`"):
            compare()
    assert delta not in (None, True, "1")
