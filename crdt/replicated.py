"""The base class of the replicated types, and the deltas that their changes return.

A type is a facade of a kernel: it decides the key and the payload of a change, and how a reader
sees concurrent payloads. It has no merge of its own. A standalone value owns its kernel; a value of
a node or within a map is the same facade over those keys of a larger kernel that start with a
prefix.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from typing import Any, Self, TypeGuard

from .clock import HybridClock
from .codec import decode, encode, encode_write
from .context import CausalContext
from .errors import CrdtError
from .expiry import end_of
from .fragment import Entry, Event, Fragment, Mark, NewWrite, Payload, dots, join_fragments
from .kernel import Kernel
from .keys import after_prefix
from .mutation_lock import Door, changes
from .paths import require_type
from .schema import TYPES, Leaves
from .values import Timed

NOTHING_SEEN: Entry = ()
"""Stands for the leaf of a value of which none was seen."""


class Replicated(Leaves, ABC):
    """A value that replicas change independently and that merges without conflict.

    `replica` is the name under which this copy makes its changes: not empty, and unique among all
    copies that are changed. `clock` gives their time stamps.

    A change happens as a whole or not at all, also when an exception such as KeyboardInterrupt
    comes in the middle. Several threads may change one value at the same time, and no change is
    lost. A thread that reads meanwhile can see a part of a change, or get a RuntimeError. What a
    signal handler changes in the middle of another change happens after that.
    """

    __slots__ = ("_door", "_kernel", "_prefix", "_root", "_seen", "_witness")
    _door: Door | None
    """None if the caller already lets in one change at a time."""

    def __init_subclass__(cls) -> None:
        """Enter a new type into `TYPES`. A subclass without a `KIND` of its own is not new: it has
        the bytes of the type that it extends.
        """
        if "KIND" not in vars(cls):
            return
        if not 0 < cls.KIND < 256:  # 0 is a store's, and a path has one byte for it
            raise TypeError(f"{cls.__name__}.KIND is a number from 1 to 255, not {cls.KIND}")
        known = TYPES.get(cls.KIND, cls)
        if (known.__module__, known.__qualname__) != (cls.__module__, cls.__qualname__):
            raise TypeError(
                f"{cls.__name__}.KIND is {cls.KIND}, which is the number of {known.__name__};"
                f" free is {min({*range(1, 256)} - {*TYPES})}"
            )
        TYPES[cls.KIND] = cls

    def __init__(self, replica: str, *, clock: HybridClock | None = None) -> None:
        if clock is not None and not isinstance(clock, HybridClock):
            raise TypeError(f"the clock is a HybridClock, not {type(clock).__name__}")
        self._kernel = Kernel(replica, clock or HybridClock(), type(self))
        self._prefix = b""
        self._root = self.KIND, 0
        self._door = Door()
        self.forget()

    @classmethod
    def over(cls, kernel: Kernel, prefix: bytes, root: tuple[int, int]) -> Self:
        """A live view of the keys of `kernel` that start with `prefix`, for code that is within a
        step of the kernel's owner: it has no door.

        Its deltas are deltas of the outermost value, given by `root`: the kind of that value, and
        the length of its prefix.
        """
        view = cls.__new__(cls)
        view._kernel = kernel
        view._prefix = prefix
        view._root = root
        view._door = None
        view.forget()
        return view

    def forget(self) -> None:
        """Forget what is known of the keys: this is a view of another kernel now."""
        self._witness, self._seen = b"", NOTHING_SEEN

    def stands(self) -> bool:
        """Whether the leaf that was last seen is visible: then the name of this value still has its
        type, and need not be opened again. This looks at one place, so that no step is needed.
        """
        entry = self._kernel.entries.get(self._witness)
        if entry is None or entry is not self._seen:
            if not self._kernel.shown(self._witness):
                return False
            self._seen = self._kernel.entries.get(self._witness, NOTHING_SEEN)
        return True

    def stands_anew(self) -> bool:
        """The same of any other leaf."""
        first = self._kernel.order.first(self._prefix, self._prefix)
        if first is not None:
            self._witness = first
        return first is not None

    @property
    @abstractmethod
    def value(self) -> Any:
        """The plain value, as a copy."""

    # The operations of every value.

    @property
    def replica(self) -> str:
        """The name under which this copy makes its changes."""
        return self._kernel.replica

    @property
    def clock(self) -> HybridClock:
        """The clock that gives the time stamps of changes made here."""
        return self._kernel.clock

    @property
    def context(self) -> CausalContext:
        """The causal context, as a copy: the events that this replica has seen."""
        return self._kernel.context.copy()

    @changes(answer=False)
    def merge(self, other: Self | Delta) -> bool:
        """Join another value of this type, or a delta of one; True when anything changed.

        `CrdtError` for another type. Also for a value of a node or within a map, which cannot be
        merged alone: merge the node's or the outermost value instead.
        """
        if isinstance(other, Delta):
            if other.kind != self.KIND:
                raise CrdtError(f"a delta of {other.type_name} cannot be merged into {self.NAME}")
            fragments = other.parts
        elif self._is_like(other):
            fragments = (other.state(),)
        else:
            raise CrdtError(f"{type(other).__name__} cannot be merged into {self.NAME}")
        self._standalone("merge into")
        changed = False
        for fragment in fragments:
            changed |= self._join(fragment)
        return changed

    def _is_like(self, other: object) -> TypeGuard[Replicated]:
        return isinstance(other, Replicated) and other.KIND == self.KIND

    def state(self) -> Fragment:
        """The whole state, which another value of this type can join."""
        return self._kernel.state(self._prefix)

    def _join(self, fragment: Fragment) -> bool:
        changed = self._kernel.join(fragment)
        if changed and (self.STAMPED or self.INSIDE):
            self.clock.observe(stamps(fragment))
        return changed

    def _standalone(self, what: str) -> None:
        if self._prefix:
            # The kernel may know the same dots under another key, or for another value.
            raise CrdtError(f"a value of a node or of a map is part of it: {what} the whole")

    def to_bytes(self) -> bytes:
        """The encoded state; equal states have equal bytes."""
        return encode(self.KIND, self._kernel.state(self._prefix))

    @classmethod
    def from_bytes(cls, data: bytes, replica: str, *, clock: HybridClock | None = None) -> Self:
        """The value that `to_bytes` encoded, as a new replica; `CrdtError` for any other bytes.

        `replica` may be a name used before only if the bytes have all changes made under it. New
        changes would otherwise reuse the dots of the missing ones, and other replicas ignore them.
        """
        _, fragment = decode(data, {cls.KIND: cls})
        if not fragment.complete:
            raise CrdtError("these bytes hold a delta, not a whole state")
        twin = cls(replica, clock=clock)
        twin._join(fragment)
        return twin

    def fork(self, replica: str, *, clock: HybridClock | None = None) -> Self:
        """A clone with another replica name; without `clock` it shares this value's clock."""
        twin = type(self)(replica, clock=clock or self.clock)
        twin._kernel.join(self.state())
        return twin

    @property
    def residue(self) -> int:
        """The number of tombstones: invisible leaves that the join still needs. These are deleted
        entries, parts of counters that were reset or deleted, and keys whose removal arrived before
        earlier events.
        """
        return len(self._kernel.residue(self._prefix))

    @changes(answer=0)
    def collect(self, stable: CausalContext) -> int:
        """Garbage collection: drop the tombstones of events in `stable`; returns their number.

        `stable` has to be causally stable: every replica has seen these events, and also every
        event that was made without having seen them. When all replicas are in the same state and no
        delta is under way, the `context` of any replica is stable. After one replica has collected,
        every other has to collect before the two merge whole states again. Collecting too early
        brings deleted entries back.
        """
        self._standalone("collect")
        return self._kernel.collect(stable)

    def __eq__(self, other: object) -> bool:
        if not self._is_like(other):
            return NotImplemented
        return self.to_bytes() == other.to_bytes()  # not payloads: a NaN differs from itself

    __hash__ = None  # type: ignore[assignment]  # it is mutable

    def __repr__(self) -> str:
        try:
            return f"{type(self).__name__}({self.value!r})"
        except RecursionError:
            return f"<{type(self).__name__}, nested deeper than can be shown>"

    # For the methods of the types.

    def _ending(self, full: bytes, data: bytes, ttl: float) -> Timed:
        """The payload of the next write under `full`, which lasts that many seconds. `TypeError` or
        `ValueError` for a time that cannot be carried.
        """
        end = end_of(ttl, self.clock)
        self._kernel.will_end(full, end)
        return Timed.of(end, data)

    def _write(self, full: bytes, payload: Payload, stamp: int = 0) -> Delta:
        """The delta of a new write under `full`, a key with its prefix."""
        if self._prefix:
            self._require_type(full)
        kernel = self._kernel
        kind, cut = self._root
        return Delta(kind, (), full[cut:], kernel.write(full, payload, stamp))

    def _require_type(self, key: bytes) -> None:
        """`CrdtError` when the name of this value, or of one that contains it, has another type now
        than when it was opened.

        That cannot be while a leaf of this value is visible, such as the one written last; so most
        writes need only one look-up.
        """
        for present in (self._witness, key):
            entry = self._kernel.entries.get(present)
            if entry is not None and self.visible(entry):
                return
        require_type(self._kernel.order, key, self._kernel.schema.INSIDE)
        self._witness = key

    def _change(
        self, writes: Sequence[NewWrite], removals: Sequence[bytes] = (), *, whole: bool = False
    ) -> Delta:
        """The one delta of several new writes, each `(key, payload, stamp)`, and removals. The keys
        are those with the prefix. With `whole`, the members of a cluster see all of it or nothing.
        """
        kind, cut = self._root
        if not writes and not removals:
            return Delta(kind, (Fragment({}),))
        if self._prefix:
            for key, _, _ in writes[:1]:  # the first one makes the type certain for all
                self._require_type(key)
        fragment = self._kernel.change(writes, removals, whole=whole)
        if cut:
            entries = {key[cut:]: entry for key, entry in fragment.entries.items()}
            marks = {key[cut:]: mark for key, mark in fragment.marks.items()}
            fragment = Fragment(entries, fragment.known, marks)
        return Delta(kind, (fragment,))

    def _entry(self, key: bytes) -> Entry:
        """The live writes of a key; empty when there are none."""
        return self._kernel.entries.get(self._prefix + key, ())

    def _keys(self) -> Iterator[bytes]:
        """The visible keys in order, as a snapshot."""
        cut = len(self._prefix)
        keys = self._kernel.order.listed(self._prefix, after_prefix(self._prefix))
        return iter([key[cut:] for key in keys])


def stamps(fragment: Fragment) -> list[int]:
    """The time stamps of the writes in a fragment."""
    return [write[0] for entry in fragment.entries.values() for write in entry]


PARTS = 64
"""The number of fragments that a delta keeps unjoined; more when one of them has more leaves than
that. A join passes over all leaves, and so its cost is spread over many calls.
"""


class Delta:
    """A small state that carries a change. Replicas can merge deltas in any order, any number of
    times.

    A delta has the causal context of its author, so it can be merged before the changes that it
    follows, or without them. That takes some twenty bytes for each replica that ever wrote. A node
    leaves out what all members have seen for long: a value outside its cluster that has missed such
    changes merges the whole value once.
    """

    __slots__ = ("_event", "_key", "_parts", "kind")

    def __init__(
        self,
        kind: int,
        parts: tuple[Fragment, ...],
        key: bytes = b"",
        event: Event | None = None,
    ) -> None:
        """Made of fragments, or of one local event of `key`, whose fragment is built on first use:
        many deltas are never sent.
        """
        self.kind = kind
        self._parts = parts
        self._key = key
        self._event = event

    @property
    def parts(self) -> tuple[Fragment, ...]:
        """The fragments, to be joined one after the other."""
        if self._event is not None:
            key, (entry, counter, base, replaced) = self._key, self._event
            known = base.context.copy()
            known.add_span(base.replica, min(known.last(base.replica) + 1, counter), counter)
            known.merge(dots(replaced))
            marks = {} if entry else {key: Mark(((base.replica, counter, counter),))}
            self._parts = (Fragment({key: entry} if entry else {}, known, marks),)
            self._event = None
        return self._parts

    @property
    def type_name(self) -> str:
        """The name of the type that was changed."""
        name: str = TYPES[self.kind].NAME
        return name

    def join(self, other: Delta) -> Delta:
        """One delta with both changes. `CrdtError` for a delta of another type."""
        if type(other) is not Delta or other.kind != self.kind:
            raise CrdtError(f"only another delta of {self.type_name} can be joined to this one")
        parts = self.parts + other.parts
        leaves = (len(part.entries) + len(part.marks) for part in parts)
        if len(parts) > PARTS and len(parts) > max(leaves):
            parts = (join_fragments(parts),)
        return Delta(self.kind, parts)

    def fragment(self) -> Fragment:
        """The delta as one canonical fragment."""
        if len(self.parts) != 1:
            self._parts = (join_fragments(self._parts),)
        return self.parts[0]

    def to_bytes(self) -> bytes:
        """The encoded delta; equal deltas have equal bytes."""
        if self._event is not None and self._event[0]:
            *_, base, replaced = self._event
            if not replaced or base.has(replaced):
                return encode_write(self.kind, self._key, self._event)
        return encode(self.kind, self.fragment())

    @staticmethod
    def from_bytes(data: bytes) -> Delta:
        """The delta that `to_bytes` encoded; `CrdtError` for any other bytes."""
        kind, fragment = decode(data, TYPES)
        if fragment.complete:
            raise CrdtError("these bytes hold a whole state, not a delta")
        return Delta(kind, (fragment,))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Delta) and self.to_bytes() == other.to_bytes()

    __hash__ = None  # type: ignore[assignment]  # equal deltas may differ in their parts

    def __repr__(self) -> str:
        return f"<Delta of {self.type_name}, {sum(1 for _ in self.fragment().leaves())} leaves>"
