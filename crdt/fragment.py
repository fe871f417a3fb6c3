"""Fragments: parts of a state, or all of it, as replicas exchange them.

A fragment can be joined at any time, in any order, any number of times. For each of its keys it has
everything that its author knew: the live writes, and the causal context, which is the set of dots
seen for that key. A dot in the context without a live write is dead: overwritten or removed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from itertools import compress
from operator import itemgetter
from typing import Any, NamedTuple

from msgpack import ExtType

from .context import CausalContext, Span

Payload = Any
"""The content of a write, whose meaning is the type's; plain data, and never changed in place."""

Write = tuple[int, str, int, Payload]
"""A write: (time stamp, replica, counter, payload), with its dot in the middle. The time stamp is 0
in types without one. Writes are ordered by time stamp, then replica.
"""

NewWrite = tuple[bytes, Payload, int]
"""A write that has no dot yet: (key, payload, time stamp)."""

Entry = tuple[Write, ...]
"""The live writes of one key, the greatest first: one, or several that were concurrent."""

NOTHING = CausalContext()
"""The empty context, shared and never changed."""


class Mark(NamedTuple):
    """The part of a leaf that is not in its live writes; `kernel.py` has the literature's terms."""

    slots: tuple[Span, ...] = ()
    """Dead dots of this key whose whole effect the fragment contains, so that the receiver may add
    them to its context.
    """
    beyond: CausalContext = NOTHING
    """Dots seen for this key in addition to `Fragment.known`."""


NO_MARK = Mark()


class Fragment(NamedTuple):
    """Leaves and their causal context. Its keys are those of `entries` and of `marks`."""

    entries: Mapping[bytes, Entry]
    """The live writes by key; a key without any is in `marks` alone."""
    known: CausalContext = NOTHING
    """The dots seen for each key of the fragment; when `complete`, for every key there is. Never
    changed.
    """
    marks: Mapping[bytes, Mark] = {}  # never changed, so the default can be shared
    complete: bool = False
    """Whether this is a whole state: then a key that is not in `entries` has no live write."""
    batches: Sequence[Span] = ()
    """The batches of which the receiver needs all events, here or from before: `batch.py`. One with
    a single event stands for all events of its replica up to that.
    """

    def leaves(self) -> Iterator[tuple[bytes, Entry, Mark]]:
        """Every key with its live writes and its mark."""
        marks = self.marks
        for key, entry in self.entries.items():
            yield key, entry, marks.get(key, NO_MARK)
        for key, mark in marks.items():
            if key not in self.entries:
                yield key, (), mark

    def events(self) -> Iterator[tuple[bytes, list[Span]]]:
        """Every key with the dots that the receiver may add to its context."""
        for key, entry, mark in self.leaves():
            yield key, closing(entry, mark)


class Base:
    """The causal context of a replica's recent local events, shared by all of them.

    Each event has seen `context` and all earlier events of its own replica. So a write copies no
    context; a new `Base` is made only after a join.
    """

    __slots__ = ("context", "encoded", "replica")

    def __init__(self, replica: str, context: CausalContext) -> None:
        self.replica = replica
        self.context = context
        """Never changed."""
        self.encoded: tuple[int, bytes, list[int], int] | None = None
        """What the codec encoded of this context, kept for the deltas of further events."""

    def has(self, entry: Entry) -> bool:
        """Whether an event that follows has seen all these writes by this context."""
        return all(
            replica == self.replica or (replica, counter) in self.context
            for _, replica, counter, _ in entry
        )


Event = tuple[Entry, int, Base, Entry]
"""A local event, from which its delta is made: the live writes after it, its counter, the causal
context before it, and the live writes that it replaced. These may be left out where the context has
them; that of a node lacks what is in its baseline.
"""


def closing(entry: Entry, mark: Mark) -> list[Span]:
    """The dots that a receiver may add to its context after joining this leaf: those of the live
    writes, because the leaf has everything known of its key, and `Mark.slots`.
    """
    spans = [(replica, counter, counter) for _, replica, counter, _ in entry]
    spans += mark.slots
    return spans


def dots(entry: Entry) -> CausalContext:
    """The dots of live writes."""
    return CausalContext((replica, counter, counter) for _, replica, counter, _ in entry)


def maybe_dead(leaves: Mapping[bytes, Entry]) -> Iterator[bytes]:
    """The keys whose latest write is no plain value, but a delete or the part of a counter. This
    finds the few tombstones among many leaves in C.
    """
    payloads = map(itemgetter(3), map(itemgetter(0), leaves.values()))
    return compress(leaves, map((ExtType, tuple).__contains__, map(type, payloads)))


def append(spans: list[Span], event: Span) -> None:
    """Add events that do not begin before the last of these spans."""
    replica, first, last = spans[-1]
    if replica == event[0] and last >= event[1] - 1:
        if last < event[2]:
            spans[-1] = replica, first, event[2]
    else:
        spans.append(event)


def add(events: dict[bytes, list[Span]], key: bytes, spans: list[Span]) -> None:
    """Add spans to those of a key; adding them again changes nothing."""
    held = events.get(key)
    if not held:
        events[key] = [*spans]
    elif len(spans) == 1 and held[-1][0] == spans[0][0] and held[-1][1] <= spans[0][1]:
        # The usual case: a later event of the same replica. A program that writes to two keys in
        # turn leaves gaps, so this must not take longer with each of them.
        append(held, spans[0])
    else:
        events[key] = [*CausalContext((*held, *spans)).spans()]


def is_seen(entry: Entry, known: CausalContext, ahead: CausalContext = NOTHING) -> bool:
    """Whether the dots of live writes are all in one of two contexts."""
    return all((name, at) in known or (name, at) in ahead for _, name, at, _ in entry)


def join_entries(
    mine: Entry, seen: CausalContext, ahead: CausalContext, theirs: Entry, known: CausalContext
) -> Entry:
    """The live writes of one key after a join: those that both sides have, and those of one side
    that the other has not seen. This side has seen the dots in `seen` and in `ahead`, the other
    those in `known`.
    """
    if mine == theirs:
        return mine
    shared = [write[1:3] for write in theirs]
    held = [write[1:3] for write in mine]
    kept = [w for w in mine if w[1:3] in shared or w[1:3] not in known]
    fresh = [w for w in theirs if w[1:3] not in held and w[1:3] not in seen and w[1:3] not in ahead]
    if not fresh and len(kept) == len(mine):
        return mine
    if not kept and len(fresh) == len(theirs):
        return theirs
    return tuple(sorted(kept + fresh, reverse=True))


def join_fragments(fragments: Iterable[Fragment]) -> Fragment:
    """The join of several fragments in any order, none of which is a whole state.

    A dot that one of them closes belongs to that key alone, so it counts as seen for all keys.
    """
    entries: dict[bytes, Entry] = {}
    events: dict[bytes, CausalContext] = {}
    contexts: list[CausalContext] = []  # most keys share theirs
    known: dict[bytes, int] = {}
    for fragment in fragments:
        shared = len(contexts)
        contexts.append(fragment.known)
        for key, entry, mark in fragment.leaves():
            at, spans = shared, closing(entry, mark)
            if mark.beyond:
                at = len(contexts)
                contexts.append(union(fragment.known, mark.beyond))
            if key in known:
                mine = contexts[known[key]]
                entries[key] = join_entries(entries[key], mine, NOTHING, entry, contexts[at])
                contexts.append(union(mine, contexts[at]))
                at = len(contexts) - 1
            else:
                entries[key] = entry
            known[key] = at
            seen = events.setdefault(key, CausalContext())
            for span in spans:
                seen.add_span(*span)
    # The canonical form has the common context once, and for each key only the dots beyond it.
    closed = union(*events.values())
    wide = {at: union(contexts[at], closed) for at in sorted(set(known.values()))}
    common = next(iter(wide.values()), NOTHING)
    for context in wide.values():
        if context != common:
            common = common.common(context)
    rest = {at: context.ahead_of(common) for at, context in wide.items()}
    marks: dict[bytes, Mark] = {}
    for key, entry in entries.items():
        beyond = rest[known[key]]
        slots = tuple(events[key].beyond(dots(entry)))
        if slots or beyond or not entry:
            marks[key] = Mark(slots, beyond)
    return Fragment({key: entry for key, entry in entries.items() if entry}, common, marks)


def union(*contexts: CausalContext) -> CausalContext:
    """The union of contexts, as a copy."""
    joined = contexts[0].copy() if contexts else CausalContext()
    for context in contexts[1:]:
        joined.merge(context)
    return joined


def renamed(fragment: Fragment, section: bytes) -> Fragment:
    """The same fragment with replica names that are unique to one section of the kernel. The order
    of the names stays, because it decides between writes with equal time stamps.
    """
    tail = "\0" + blake2b(section, digest_size=6).hexdigest()

    def spans(context: CausalContext) -> CausalContext:
        return CausalContext((replica + tail, low, high) for replica, low, high in context.spans())

    entries = {
        key: tuple(
            (stamp, name + tail, counter, payload) for stamp, name, counter, payload in entry
        )
        for key, entry in fragment.entries.items()
    }
    marks = {key: Mark(beyond=spans(mark.beyond)) for key, mark in fragment.marks.items()}
    return Fragment(entries, spans(fragment.known), marks, fragment.complete)
