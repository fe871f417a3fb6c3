"""The thread-safe views that `Guarded` returns."""

import pytest

from coterie.crdt import Guarded, HybridClock, LWWMap, ORMap, Store
from coterie.crdt.core.schema import TYPES
from coterie.crdt.store import read_copy
from coterie.crdt.store.guarded import SharedValueLock, ValueLock
from coterie.node.concurrency.node_lock import NodeLock, SharedNodeLock


def open_view(kind):
    return Guarded(SharedNodeLock()).open(Store("a", HybridClock()), "name", kind)


@pytest.mark.parametrize(
    ("protocol", "lock_type"), [(ValueLock, NodeLock), (SharedValueLock, SharedNodeLock)]
)
def test_lock_has_every_member_of_its_protocol(protocol, lock_type):
    members = {*protocol.__annotations__, *vars(protocol)}
    public = {name for name in members if not name.startswith("_")}
    assert public - set(dir(lock_type())) == set()


@pytest.mark.parametrize("kind", TYPES.values())
def test_view_passes_for_its_type(kind):
    view = open_view(kind)
    assert isinstance(view, kind)
    assert repr(view) == repr(kind("b"))
    assert type(view.fork("b")) is kind
    assert not hasattr(view, "__dict__")


def test_nested_view_is_thread_safe_too():
    view = open_view(ORMap)
    assert type(view.map("inner")) is type(view)


def test_large_read_uses_the_overrides_of_a_subclass(monkeypatch):
    class DoublingMap(LWWMap):
        def range(self, start=None, stop=None):
            return ((key, 2 * value) for key, value in super().range(start, stop))

    monkeypatch.setattr(read_copy, "MAX_DIRECT_READ_LEAVES", 1)
    view = open_view(DoublingMap)
    view.update(x=1, y=2)
    assert view.value == {"x": 2, "y": 4}
