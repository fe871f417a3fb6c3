"""A mutator that calls a mutator runs it at once, whereas an interruption is deferred."""

import signal
from functools import partial

import pytest

from coterie.crdt import LWWMap
from coterie.crdt.core.mutation_lock import MutationLock, value_mutator
from coterie.node.concurrency.node_lock import NodeLock


class ExtendedMap(LWWMap):
    @value_mutator()
    def touch(self, key, ttl):
        return self.put(key, self[key], ttl)

    @value_mutator()
    def rename(self, key, *new_keys):
        self["spare"] = self.pop(key)
        return [self.update({new_key: self["spare"]}) for new_key in new_keys]

    @value_mutator()
    def keys_after(self, interrupt):
        interrupt()
        return list(self)

    def on_signal(self, *_):
        self.put("late", 1)


@pytest.fixture(params=[MutationLock, NodeLock])
def entries(request):
    entries = ExtendedMap("a")
    entries._lock = request.param()
    entries["key"] = 1
    return entries


def test_nested_call_returns_its_delta_and_raises_its_error(entries):
    other = LWWMap("b")
    other.merge(entries.touch("key", 60))
    assert other.ends_at("key") is not None
    with pytest.raises(ValueError, match="ttl"):
        entries.touch("key", -1)


def test_nested_call_works_through_operators_helpers_and_comprehensions(entries):
    other = LWWMap("b")
    for delta in entries.rename("key", "x", "y"):
        other.merge(delta)
    assert other.value == {"x": 1, "y": 1}


def test_signal_handler_is_deferred_even_if_it_is_a_method_of_the_value(entries):
    previous = signal.signal(signal.SIGINT, entries.on_signal)
    try:
        assert entries.keys_after(partial(signal.raise_signal, signal.SIGINT)) == ["key"]
    finally:
        signal.signal(signal.SIGINT, previous)
    assert list(entries) == ["key", "late"]


def test_finalizer_is_deferred_even_if_it_has_no_frame(entries):
    class Garbage:
        __del__ = staticmethod(partial(entries.put, "late", 1))

    assert entries.keys_after(Garbage) == ["key"]
    assert list(entries) == ["key", "late"]
