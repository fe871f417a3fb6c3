"""Application code may call mutators freely, and only a call that interrupts one is deferred."""

import ast
import inspect
import signal
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from coterie.crdt import CrdtError, Guarded, HybridClock, LWWMap, ORMap, ORSet, PNCounter, Store
from coterie.crdt.core.mutation_lock import MutationLock, value_mutator
from coterie.crdt.core.schema import TYPES
from coterie.node.concurrency.node_lock import NodeLock, SharedNodeLock


class AuditedMap(LWWMap):
    """A subclass as an application would write it, with the public methods only."""

    def put(self, key, value, ttl=None):
        delta = super().put(key, value, ttl)
        return delta.join(super().put("writes", self.pop("writes", 0) + 1))

    def rename(self, key, new_key):
        self.setdefault(new_key, self.pop(key))
        self |= {"renamed": key}


class InterruptedMap(LWWMap):
    @value_mutator()
    def keys_after(self, interrupt):
        interrupt()
        return list(self)

    def on_signal(self, *_):
        self.put("late", 1)


@pytest.fixture(params=[MutationLock, NodeLock])
def create(request):
    def create(kind, **options):
        value = kind("a", **options)
        value._lock = request.param()
        return value

    return create


def test_override_gets_the_deltas_and_errors_of_the_mutators_that_it_calls(create):
    entries, other = create(AuditedMap), LWWMap("b")
    entries["x"] = 1
    other.merge(entries.put("y", 2))
    assert other.value == {"y": 2, "writes": 2}
    with pytest.raises(ValueError, match="ttl"):
        entries.put("z", 3, ttl=-1)
    entries.rename("x", "z")
    assert entries.value == {"y": 2, "z": 1, "renamed": "x", "writes": 2}


def test_override_works_under_the_lock_of_a_threaded_node():
    entries = Guarded(SharedNodeLock()).open(Store("a", HybridClock()), "m", AuditedMap)
    entries["x"] = 1
    entries.rename("x", "y")
    assert entries.value == {"y": 1, "renamed": "x", "writes": 1}


def test_iterable_may_change_the_map_that_consumes_it(create):
    entries = create(LWWMap)

    def pairs():
        yield "x", entries.setdefault("spare", 1)
        yield "y", entries.pop("spare")

    entries.update(pairs())
    assert entries.value == {"x": 1, "y": 1}


def test_iterable_may_change_the_set_and_the_map_around_it(create):
    outer = create(ORMap)
    tags = outer.map("inner").set("tags")

    def elements():
        outer.counter("calls").increment()
        tags.add("spare")
        yield tags.pop() + str(outer["calls"])

    tags.update(elements())
    tags |= {"x", "y"}
    tags ^= {"x"}
    assert outer.value == {"calls": 1, "inner": {"tags": {"spare1", "y"}}}


def test_change_by_a_callback_inside_a_mutator_is_deferred_or_rejected():
    callbacks = []

    def now():
        while callbacks:
            callbacks.pop()()
        return 1

    entries = LWWMap("a", clock=HybridClock(now))
    callbacks.append(partial(entries.put, "key", "inner"))
    entries["key"] = "outer"
    assert entries.value == {"key": "inner"}
    callbacks.append(partial(entries.pop, "key"))
    with pytest.raises(CrdtError, match="interrupted"):
        entries["other"] = 1
    assert entries.value == {"key": "inner"}


def test_threads_that_call_an_override_wait_for_each_other():
    class DoubleCounter(PNCounter):
        def increment(self, n=1):
            return super().increment(n).join(super().increment(n))

    counter, other = DoubleCounter("a"), PNCounter("b")
    previous = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as pool:
            for delta in pool.map(counter.increment, [1] * 500):
                other.merge(delta)
    finally:
        sys.setswitchinterval(previous)
    assert counter.value == other.value == 1000


def test_signal_handler_is_deferred_even_if_it_is_a_method_of_the_value(create):
    entries = create(InterruptedMap)
    previous = signal.signal(signal.SIGINT, entries.on_signal)
    try:
        assert entries.keys_after(partial(signal.raise_signal, signal.SIGINT)) == []
    finally:
        signal.signal(signal.SIGINT, previous)
    assert list(entries) == ["late"]


@pytest.mark.parametrize("method", ["put", "__setitem__"])
def test_finalizer_is_deferred_even_if_it_is_a_method_of_the_value(create, method):
    entries = create(InterruptedMap)

    class Garbage:
        __del__ = staticmethod(partial(getattr(entries, method), "late", 1))

    assert entries.keys_after(Garbage) == []
    assert list(entries) == ["late"]


def members_used_by(kind, name):
    """Return the members of `kind` that the member `name` uses, directly or through others."""
    used, pending = set(), [name]
    while pending:
        member = getattr(kind, pending.pop(), None)
        function = getattr(member, "fget", member)
        if inspect.isfunction(function):
            for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(function)))):
                match node:
                    case ast.Attribute(ast.Name("self"), attribute) if attribute not in used:
                        used.add(attribute)
                        pending.append(attribute)
                    case ast.Subscript(ast.Name("self"), ctx=ast.Store() | ast.Del()):
                        used.add("__setitem__")
    return used


def nested_mutations(kind):
    """Return the calls that would be deferred, because a mutator of `kind` makes them."""
    mutators = {name for name in dir(kind) if hasattr(getattr(kind, name), "if_reentrant")}
    return {
        (name, callee)
        for name in mutators
        for callee in members_used_by(kind, name) & {*mutators, "__setitem__"}
    }


@pytest.mark.parametrize("kind", TYPES.values())
def test_no_mutator_calls_another_mutator(kind):
    assert not nested_mutations(kind), "move the shared code to an undecorated method"


def test_nested_mutation_is_found_behind_a_helper():
    class Tags(ORSet):
        @value_mutator()
        def add_two(self):
            return self.update([1, 2])

    assert nested_mutations(Tags) == {("add_two", "_add_keys"), ("add_two", "_check_write")}
