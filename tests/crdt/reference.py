"""A naive reference model of all types: the full history, and what each replica has seen of it.

The model never discards anything. Every event affects one *leaf* (an element, an entry, or one
replica's part of a counter) and records its *past*: the events of that leaf that its author had
seen. A replica is the set of events it has seen. A delta carries everything its author has seen of
the changed leaves, and nothing else. A full state carries everything. An event is live if it has
been seen and is not in the past of any seen event.

A leaf is identified by the path to its value, which is empty for a standalone value, and by a name
within the value. A nested value thus has the same semantics as a standalone value.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Protocol

import msgpack

from coterie.crdt import Delta
from coterie.crdt.core.values import normalise

Call = tuple[Any, ...]
Path = tuple[tuple[str, str | bytes], ...]

REMOVE = ("remove",)


class Leaf(NamedTuple):
    """The leaf that an event changes."""

    path: Path
    name: str


class Event(NamedTuple):
    """A single update in the history."""

    author: str
    leaf: Leaf
    call: Call
    """The operation and its arguments. A write is `("put", timestamp, *payload)`."""
    past: frozenset[int]
    """The earlier events of the same leaf, as seen by the author."""


class History:
    """All events, and the subset seen by each replica."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.seen: dict[str, frozenset[int]] = defaultdict(frozenset)

    def record(self, replica: str, leaf: Leaf, *call: Any) -> None:
        self.events.append(Event(replica, leaf, call, self.seen_events(replica, [leaf])))
        self.seen[replica] |= {len(self.events) - 1}

    def seen_events(self, replica: str, leaves: Iterable[Leaf]) -> frozenset[int]:
        """Return the events of `leaves` seen by `replica`."""
        wanted = set(leaves)
        return frozenset(e for e in self.seen[replica] if self.events[e].leaf in wanted)

    def without_predecessors(self, seen: frozenset[int], successors: Iterable[int]) -> list[Event]:
        """Return the events in `seen` that are not in the past of any of `successors`, in order."""
        past = frozenset[int]().union(*(self.events[successor].past for successor in successors))
        return [self.events[e] for e in sorted(seen - past)]


@dataclass(frozen=True)
class View:
    """One value, as one replica sees it."""

    history: History
    replica: str
    path: Path = ()

    def within(self, *step: Any) -> View:
        return replace(self, path=(*self.path, step))

    def below(self) -> list[Leaf]:
        """Return the known leaves of this value, including nested leaves."""
        seen = {self.history.events[e].leaf for e in self.history.seen[self.replica]}
        return sorted((leaf for leaf in seen if leaf.path[: len(self.path)] == self.path), key=repr)

    def names(self) -> list[str]:
        """Return the names of this value's own known leaves."""
        return [leaf.name for leaf in self.below() if leaf.path == self.path]

    def record(self, name: str, *call: Any) -> str:
        self.history.record(self.replica, Leaf(self.path, name), *call)
        return name

    def live(self, name: str) -> list[Event]:
        """Return the writes not replaced or removed by any seen event."""
        seen = self.history.seen_events(self.replica, [Leaf(self.path, name)])
        return [e for e in self.history.without_predecessors(seen, seen) if e.call != REMOVE]

    def unremoved(self, name: str) -> list[Event]:
        """Return the writes that no removal has seen, for types whose writes accumulate."""
        seen = self.history.seen_events(self.replica, [Leaf(self.path, name)])
        removals = [e for e in seen if self.history.events[e].call == REMOVE]
        return [e for e in self.history.without_predecessors(seen, removals) if e.call != REMOVE]


class Semantics(Protocol):
    """The semantics of one CRDT type."""

    def change(
        self, view: View, call: Call, stamps: Sequence[int]
    ) -> list[str] | list[Leaf] | None:
        """Apply a change, and return the affected leaves, or None if the change must fail."""

    def is_visible(self, view: View, name: str) -> bool:
        """Return whether the leaf `name` is visible."""

    def read(self, view: View) -> Any:
        """Return the plain value."""


class Reference:
    """A model of all replicas of one value. `read` predicts what each real replica returns."""

    def __init__(self, semantics: Semantics) -> None:
        self.semantics = semantics
        self.history = History()

    def change(self, replica: str, call: Call, delta: Delta | None) -> frozenset[int] | None:
        """Apply a change, and return its delta, or None if the change must fail."""
        leaves = self.semantics.change(View(self.history, replica), call, _stamps(delta))
        if leaves is None:
            return None
        changed = [leaf if isinstance(leaf, Leaf) else Leaf((), leaf) for leaf in leaves]
        return self.history.seen_events(replica, changed)

    def deliver(self, replica: str, events: frozenset[int]) -> None:
        """Deliver the events of a delta or of an old full state to `replica`."""
        self.history.seen[replica] |= events

    def state(self, replica: str) -> frozenset[int]:
        """Return all events seen by `replica`."""
        return self.history.seen[replica]

    def merge(self, replica: str, other: str) -> None:
        """Merge the full state of `other` into `replica`."""
        self.deliver(replica, self.state(other))

    def read(self, replica: str) -> Any:
        """Return the plain value at `replica`."""
        return self.semantics.read(View(self.history, replica))


def _stamps(delta: Delta | None) -> list[int]:
    """Return the timestamps of a delta's writes. `test_clock.py` checks how they are chosen."""
    entries = delta.fragment().entries.values() if delta else ()
    by_counter = sorted((counter, stamp) for entry in entries for stamp, _, counter, _ in entry)
    return [stamp for _, stamp in by_counter]


class Counter:
    """Amounts accumulate. A reset removes the amounts it has seen, part by part."""

    def change(self, view: View, call: Call, stamps: Sequence[int]) -> list[str]:
        if call[0] == "reset":
            parts = [name for name in view.names() if self.is_visible(view, name)]
            return [view.record(name, *REMOVE) for name in parts]
        n = call[1] if call[0] == "increment" else -call[1]
        return [view.record(view.replica, "add", n)] if n else []

    def is_visible(self, view: View, name: str) -> bool:
        return bool(view.unremoved(name))

    def read(self, view: View) -> Any:
        return repr(sum(event.call[1] for name in view.names() for event in view.unremoved(name)))


class Bounded:
    """Increments create rights for their author, decrements spend them, and transfers move them."""

    def change(self, view: View, call: Call, stamps: Sequence[int]) -> list[str] | None:
        if call[0] == "transfer" and call[2] == view.replica:
            return []
        if call[0] != "increment" and call[1] > self.rights(view).get(view.replica, 0):
            return None
        return [view.record(view.replica, *call)]

    def is_visible(self, view: View, name: str) -> bool:
        return True

    def unremoved(self, view: View) -> list[Event]:
        return [event for name in view.names() for event in view.unremoved(name)]

    def rights(self, view: View) -> dict[str, int]:
        rights: dict[str, int] = defaultdict(int)
        for event in self.unremoved(view):
            kind, n, *to = event.call
            rights[event.author] += n if kind == "increment" else -n
            if to:
                rights[to[0]] += n
        return rights

    def read(self, view: View) -> Any:
        # The sum is negative if a decrement arrived before the increment that allowed it.
        sign = {"increment": 1, "decrement": -1, "transfer": 0}
        value = sum(sign[event.call[0]] * event.call[1] for event in self.unremoved(view))
        return max(0, value), max(0, self.rights(view).get(view.replica, 0))


class Set:
    """An element is present while at least one of its adds is live."""

    def change(self, view: View, call: Call, stamps: Sequence[int]) -> list[str] | None:
        present = [name for name in view.names() if self.is_visible(view, name)]
        if call[0] == "clear":
            return [view.record(name, *REMOVE) for name in present]
        name = repr(call[1])
        if call[0] == "add":
            return [view.record(name, "put")]
        if name in present:
            return [view.record(name, *REMOVE)]
        return None if call[0] == "remove" else []

    def is_visible(self, view: View, name: str) -> bool:
        return bool(view.live(name))

    def read(self, view: View) -> Any:
        return {name for name in view.names() if self.is_visible(view, name)}


class Flag(Set):
    """A set with at most one element."""

    def change(self, view: View, call: Call, stamps: Sequence[int]) -> list[str] | None:
        return super().change(view, ("add" if call[0] == "enable" else "discard", ""), stamps)

    def read(self, view: View) -> Any:
        return repr(bool(super().read(view)))


class MultiRegister(Set):
    """All live values, without duplicates."""

    def change(self, view: View, call: Call, stamps: Sequence[int]) -> list[str] | None:
        return [view.record("", "put", 0, normalise(call[1]))]

    def read(self, view: View) -> Any:
        live = {msgpack.packb(event.call[2]): event.call[2] for event in view.live("")}
        return repr([live[packed] for packed in sorted(live)])


class Register(Set):
    """The value of the live write with the greatest (timestamp, author)."""

    def change(self, view: View, call: Call, stamps: Sequence[int]) -> list[str] | None:
        return [_record_write(view, "", *stamps, normalise(call[1]))]

    def read(self, view: View) -> Any:
        return repr(_winner(view, "").call[2]) if view.live("") else "None"


class LastWriterMap(Set):
    """One register per key. A delete is a write without a value."""

    def change(self, view: View, call: Call, stamps: Sequence[int]) -> list[str] | None:
        if call[0] == "update":
            writes = list(call[1].items())
        elif call[0] == "delete":
            if not self.is_visible(view, repr(call[1])):
                return None
            writes = [call[1:]]
        else:
            writes = [call[1:]]
        return [
            _record_write(view, repr(key), stamp, *((key, normalise(value[0])) if value else ()))
            for (key, *value), stamp in zip(writes, stamps, strict=True)
        ]

    def is_visible(self, view: View, name: str) -> bool:
        return bool(view.live(name)) and len(_winner(view, name).call) > 2

    def read(self, view: View) -> Any:
        winners = [_winner(view, name).call[2:] for name in super().read(view)]
        return repr(dict(sorted(winners, key=lambda item: key_order(item[0]))))


def _record_write(view: View, name: str, stamp: int, *payload: Any) -> str:
    """Record a write, and assert that its timestamp is later than the writes it replaces.

    Deletes are exempt, because they may have been garbage-collected along with their timestamps.
    """
    assert all(stamp > event.call[1] for event in view.live(name) if len(event.call) > 2)
    return view.record(name, "put", stamp, *payload)


def _winner(view: View, name: str) -> Event:
    return max(view.live(name), key=lambda event: (event.call[1], event.author))


def key_order(key: str | bytes) -> tuple[bool, Any]:
    """Return a sort key that orders strings by code point, followed by bytes."""
    return isinstance(key, bytes), key


class Nested:
    """A key exists with a given type while some leaf below it is visible."""

    def change(self, view: View, call: Call, stamps: Sequence[int]) -> list[Leaf] | None:
        *steps, last_call = call
        for accessor, key in steps:
            found = self.types(view, key)
            if found and accessor not in found:
                return None
            view = view.within(accessor, key)
        if last_call[0] == "delete":
            return self.delete(view, last_call[1])
        accessor, _ = view.path[-1]
        leaves = ACCESSORS[accessor].change(view, last_call, stamps)
        return None if leaves is None else [Leaf(view.path, str(name)) for name in leaves]

    def delete(self, view: View, key: str | bytes) -> list[Leaf] | None:
        depth = len(view.path)
        leaves = [leaf for leaf in self.visible_leaves(view) if leaf.path[depth][1] == key]
        for leaf in leaves:
            view.history.record(view.replica, leaf, *REMOVE)
        return leaves or None

    def visible_leaves(self, view: View) -> list[Leaf]:
        """Return the visible leaves below `view`."""
        return [
            leaf for leaf in view.below() if _is_visible(replace(view, path=leaf.path), leaf.name)
        ]

    def types(self, view: View, key: str | bytes) -> set[str]:
        """Return the types with which `key` exists."""
        steps = {leaf.path[len(view.path)] for leaf in self.visible_leaves(view)}
        return {accessor for accessor, name in steps if name == key}

    def is_visible(self, view: View, name: str) -> bool:
        raise AssertionError("a map has no leaf of its own")

    def read(self, view: View) -> Any:
        keys = {leaf.path[len(view.path)][1] for leaf in self.visible_leaves(view)}
        return [
            (repr(key), {kind: self._inside(view, kind, key) for kind in self.types(view, key)})
            for key in sorted(keys, key=key_order)
        ]

    def _inside(self, view: View, accessor: str, key: str | bytes) -> Any:
        return ACCESSORS[accessor].read(view.within(accessor, key))


def _is_visible(view: View, name: str) -> bool:
    return ACCESSORS[view.path[-1][0]].is_visible(view, name)


ACCESSORS: dict[str, Semantics] = {
    "counter": Counter(),
    "flag": Flag(),
    "register": Register(),
    "mvregister": MultiRegister(),
    "set": Set(),
    "map": Nested(),
}
"""Listed in order of precedence for a key that has several types."""
