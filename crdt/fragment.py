"""Fragments: the partial or full states that replicas exchange.

Fragments can be joined at any time, in any order, and any number of times. For each of its keys, a
fragment carries everything the sender knew about the key: the live writes and the causal context,
which is the set of dots seen for the key. A dot that is in the context but has no live write is
*dead*: its write was overwritten or removed.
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
"""The content of a write. The CRDT type defines its meaning. Never mutated in place."""

Write = tuple[int, str, int, Payload]
"""(timestamp, replica, counter, payload), so `write[1:3]` is the dot. The timestamp is 0 in types
that do not use timestamps. Writes are ordered by timestamp, then by replica.
"""

NewWrite = tuple[bytes, Payload, int]
"""A write that has not been assigned a dot yet: (key, payload, timestamp)."""

Entry = tuple[Write, ...]
"""The live writes of one key, greatest first. Multiple writes were made concurrently."""

EMPTY_CONTEXT = CausalContext()
"""The shared empty context. Must not be mutated."""


class KeyContext(NamedTuple):
    """The per-key causal context of a leaf in a fragment. See `kernel.py` for the terminology."""

    covered: tuple[Span, ...] = ()
    """Dead dots of this key whose full effect is contained in the fragment. The receiver may add
    them to its context.
    """
    beyond: CausalContext = EMPTY_CONTEXT
    """Dots seen for this key in addition to `Fragment.known`."""


NO_KEY_CONTEXT = KeyContext()


class Fragment(NamedTuple):
    """A set of leaves with their causal context.

    Its keys are the keys of `entries` and `key_contexts`.
    """

    entries: Mapping[bytes, Entry]
    """The live writes by key. A key without live writes appears only in `key_contexts`."""
    known: CausalContext = EMPTY_CONTEXT
    """The dots seen for every key in the fragment or, if `complete`, for every possible key. Must
    not be mutated.
    """
    key_contexts: Mapping[bytes, KeyContext] = {}  # Never mutated, so the default can be shared.
    complete: bool = False
    """Whether this is a full state, in which a key absent from `entries` has no live writes."""
    batches: Sequence[Span] = ()
    """Batches that the receiver must have in full once it has joined this fragment; see `batch.py`.
    A span of a single dot stands for all dots of its replica up to that dot.
    """

    def leaves(self) -> Iterator[tuple[bytes, Entry, KeyContext]]:
        """Yield each key with its live writes and its per-key context."""
        key_contexts = self.key_contexts
        for key, entry in self.entries.items():
            yield key, entry, key_contexts.get(key, NO_KEY_CONTEXT)
        for key, key_context in key_contexts.items():
            if key not in self.entries:
                yield key, (), key_context

    def covered_by_key(self) -> Iterator[tuple[bytes, list[Span]]]:
        """Yield each key with the dots that the receiver may add to its context."""
        for key, entry, key_context in self.leaves():
            yield key, covered_dots(entry, key_context)


class BaseContext:
    """A snapshot of the causal context that consecutive local updates share.

    Each update has seen `context` and all earlier updates of its own replica. A write therefore
    does not need to copy the context. A new snapshot is needed only after a join.
    """

    __slots__ = ("context", "encoded", "replica")

    def __init__(self, replica: str, context: CausalContext) -> None:
        self.replica = replica
        self.context = context
        """Must not be mutated."""
        self.encoded: tuple[int, bytes, list[int], int] | None = None
        """The codec's cached encoding of this context, reused for the deltas of later updates."""

    def has(self, entry: Entry) -> bool:
        """Return whether an update based on this context has seen all writes in `entry`."""
        return all(
            replica == self.replica or (replica, counter) in self.context
            for _, replica, counter, _ in entry
        )


LocalUpdate = tuple[Entry, int, BaseContext, Entry]
"""What is needed to build the delta of a local update: the key's new live writes, the update's
counter, the previous causal context, and the writes that the update replaced. The replaced writes
may be omitted if the context contains them. On a node it may not, because the context excludes the
baseline.
"""


def covered_dots(entry: Entry, key_context: KeyContext) -> list[Span]:
    """Return the dots that a receiver may add to its context after joining a leaf.

    These are `KeyContext.covered` and the dots of the live writes. The latter qualify because a
    leaf carries everything the sender knows about its key.
    """
    spans = [(replica, counter, counter) for _, replica, counter, _ in entry]
    spans += key_context.covered
    return spans


def dots(entry: Entry) -> CausalContext:
    """Return the dots of the writes in `entry`."""
    return CausalContext((replica, counter, counter) for _, replica, counter, _ in entry)


def possible_tombstones(leaves: Mapping[bytes, Entry]) -> Iterator[bytes]:
    """Return the keys whose greatest write is not a plain value, such as a delete or counter part.

    The loop runs in C, so it quickly finds the few tombstones among many leaves.
    """
    payloads = map(itemgetter(3), map(itemgetter(0), leaves.values()))
    return compress(leaves, map((ExtType, tuple).__contains__, map(type, payloads)))


def append_span(spans: list[Span], span: Span) -> None:
    """Append `span` to `spans`, coalescing if possible. It must not start before the last span."""
    replica, first, last = spans[-1]
    if replica == span[0] and last >= span[1] - 1:
        if last < span[2]:
            spans[-1] = replica, first, span[2]
    else:
        spans.append(span)


def add_spans(spans_by_key: dict[bytes, list[Span]], key: bytes, spans: list[Span]) -> None:
    """Add `spans` to the spans stored under `key`. This is idempotent."""
    existing = spans_by_key.get(key)
    if not existing:
        spans_by_key[key] = [*spans]
    elif len(spans) == 1 and existing[-1][0] == spans[0][0] and existing[-1][1] <= spans[0][1]:
        # The common case is a later update by the same replica. Alternating writes to two keys
        # leave a gap each time, so the cost must not grow with the number of gaps.
        append_span(existing, spans[0])
    else:
        spans_by_key[key] = [*CausalContext((*existing, *spans)).spans()]


def is_seen(entry: Entry, known: CausalContext, ahead: CausalContext = EMPTY_CONTEXT) -> bool:
    """Return whether the dot of every write in `entry` is in `known` or in `ahead`."""
    return all(
        (replica, counter) in known or (replica, counter) in ahead
        for _, replica, counter, _ in entry
    )


def join_entries(
    mine: Entry, seen: CausalContext, ahead: CausalContext, theirs: Entry, known: CausalContext
) -> Entry:
    """Join two versions of a key's live writes.

    A write survives if both sides have it, or if the side without it has not seen its dot. The
    local side has seen `seen` and `ahead`; the remote side has seen `known`. Returns `mine` itself
    if nothing changes.
    """
    if mine == theirs:
        return mine
    their_dots = [write[1:3] for write in theirs]
    my_dots = [write[1:3] for write in mine]
    kept = [w for w in mine if w[1:3] in their_dots or w[1:3] not in known]
    fresh = [
        w for w in theirs if w[1:3] not in my_dots and w[1:3] not in seen and w[1:3] not in ahead
    ]
    if not fresh and len(kept) == len(mine):
        return mine
    if not kept and len(fresh) == len(theirs):
        return theirs
    return tuple(sorted(kept + fresh, reverse=True))


def join_fragments(fragments: Iterable[Fragment]) -> Fragment:
    """Join `fragments` into one. Their order does not matter, and none may be a full state.

    A dot covered by a fragment belongs to exactly one key, so it counts as seen for all keys.
    """
    entries: dict[bytes, Entry] = {}
    dots_by_key: dict[bytes, CausalContext] = {}
    # Most keys share a context, so `known` maps each key to an index into this list.
    contexts: list[CausalContext] = []
    known: dict[bytes, int] = {}
    for fragment in fragments:
        shared = len(contexts)
        contexts.append(fragment.known)
        for key, entry, key_context in fragment.leaves():
            index, spans = shared, covered_dots(entry, key_context)
            if key_context.beyond:
                index = len(contexts)
                contexts.append(union(fragment.known, key_context.beyond))
            if key in known:
                mine = contexts[known[key]]
                entries[key] = join_entries(
                    entries[key], mine, EMPTY_CONTEXT, entry, contexts[index]
                )
                contexts.append(union(mine, contexts[index]))
                index = len(contexts) - 1
            else:
                entries[key] = entry
            known[key] = index
            seen = dots_by_key.setdefault(key, CausalContext())
            for span in spans:
                seen.add_span(*span)
    # The canonical form stores the common context once, and for each key only the dots beyond it.
    all_covered = union(*dots_by_key.values())
    widened = {index: union(contexts[index], all_covered) for index in sorted(set(known.values()))}
    common = next(iter(widened.values()), EMPTY_CONTEXT)
    for context in widened.values():
        if context != common:
            common = common.common(context)
    rest = {index: context.ahead_of(common) for index, context in widened.items()}
    key_contexts: dict[bytes, KeyContext] = {}
    for key, entry in entries.items():
        beyond = rest[known[key]]
        covered = tuple(dots_by_key[key].beyond(dots(entry)))
        if covered or beyond or not entry:
            key_contexts[key] = KeyContext(covered, beyond)
    return Fragment({key: entry for key, entry in entries.items() if entry}, common, key_contexts)


def union(*contexts: CausalContext) -> CausalContext:
    """Return the union of `contexts` as a new context."""
    joined = contexts[0].copy() if contexts else CausalContext()
    for context in contexts[1:]:
        joined.merge(context)
    return joined


def with_scoped_replicas(fragment: Fragment, section: bytes) -> Fragment:
    """Return `fragment` with its replica names made unique to one `section` of the kernel.

    The order of the names is preserved, because it breaks ties between equal timestamps.
    """
    suffix = "\0" + blake2b(section, digest_size=6).hexdigest()

    def spans(context: CausalContext) -> CausalContext:
        return CausalContext(
            (replica + suffix, low, high) for replica, low, high in context.spans()
        )

    entries = {
        key: tuple(
            (stamp, name + suffix, counter, payload) for stamp, name, counter, payload in entry
        )
        for key, entry in fragment.entries.items()
    }
    key_contexts = {
        key: KeyContext(beyond=spans(key_context.beyond))
        for key, key_context in fragment.key_contexts.items()
    }
    return Fragment(entries, spans(fragment.known), key_contexts, fragment.complete)
