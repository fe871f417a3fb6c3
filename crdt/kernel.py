"""The state of one replica, and the one join that all types share.

When one replica has a write that another lacks, either the other has not seen the write yet, or it
has seen and removed it. A causal context tells which. The state is a map `key -> live writes` (a
*leaf*: one element of a set, one entry of a map, one replica's part of a counter) with one causal
context, and each write has a dot. Two replicas join leaf by leaf:

* a write that both have stays;
* a write that only one has stays if the other has not seen its dot;
* otherwise the other has overwritten or removed it, and it goes.

So a removal leaves only its dot in the context. The join never reads a payload, which is why it is
associative; each type decides which of several concurrent writes a reader sees.

**A dot enters the context only with its whole effect**: its leaf, and the death of the dots that it
replaced. So a message has, for each of its keys, everything that its author has seen of that key.
Of that, the receiver adds to its context only the dots that belong to the key, and keeps the rest
for that leaf alone (`extra`) until its context has caught up. Without this rule, messages out of
order lose or resurrect data (`docs/architecture.md`).

**A change is worked out first and then happens as a whole.** It concerns several tables: the live
writes, the causal context, and in a store the log and the marks for sending and saving. If an
exception came between two of them (Ctrl-C can raise one anywhere), they would contradict each
other. So a kernel first works out a `Change` and touches nothing. Then it notes that as decided,
and does its steps. Each step can be repeated. After an exception all of them are done again; if a
second exception comes then, the next change of the value does them first.

**Terms.** The literature calls this a causal δ-CRDT: a *dot store* with a *causal context*.

    entries           the dot store: the live writes by key
    context           the causal context, of all keys
    extra             a causal context of one key, where it is ahead of `context`; in a fragment
                      that is `Mark.beyond`, made by `CausalContext.ahead_of`
    Mark.slots        dots without a live write that enter the receiver's context with their key
    closing()         all dots that do: `Mark.slots` and those of the live writes; they are *closed*
    residue()         the tombstones; `collect()` is garbage collection at causal stability

References: Almeida, Shoker, Baquero (2018), causal δ-CRDTs; Bieniusa et al. (2012), optimised
OR-sets.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Self

from .clock import HybridClock
from .context import NO_BASELINE, CausalContext, Dot, Span
from .expiry import Ends
from .fragment import (
    NO_MARK,
    NOTHING,
    Base,
    Entry,
    Event,
    Fragment,
    Mark,
    NewWrite,
    Payload,
    closing,
    dots,
    join_entries,
    join_fragments,
    renamed,
    union,
)
from .key_index import KeyOrder
from .keys import after_prefix
from .lanes import LaneWriter
from .paths import walk
from .range_sync import Comparison
from .schema import Kind

_FAST_UNTIL = 2**62
"""Up to this counter, which no replica reaches, a write need not ask whether the next exists."""

Single = tuple[bytes, Entry, int, Base]
"""One local write, as a store notes it: its key, the live writes after it, its counter, and the
context before it."""


def check_replica(name: object) -> str:
    """The name of a replica; `ValueError` unless it is a non-empty str that UTF-8 can encode."""
    if type(name) is not str or not name:
        raise ValueError(f"a replica's name is a non-empty str, not {name!r}")
    name.encode()  # a lone surrogate is a ValueError here, not later on the wire
    return name


class Change:
    """New contents for the tables of a kernel."""

    first = 0
    """The counter of the first local event; 0 for a join."""
    whole = False
    """Whether the local events are a batch."""
    batches: Sequence[Span] = ()
    """In a store, the batches that are new with this change."""
    base: Base | None = None
    """What the next local event can take for the context before it; None after a join."""
    comparison: Comparison | None = None
    """In a store, how far a comparison has come with this change."""
    floor: CausalContext | None = None
    """In a store, events that the log will never have."""

    def __init__(self, context: CausalContext, last: int | None = None) -> None:
        self.context = context
        """The causal context after the change."""
        self.last = last
        """The number of the replica's own events then; None if the context has it already."""
        self.leaves: dict[bytes, Entry] = {}
        self.extra: dict[bytes, CausalContext] = {}
        self.gone: list[bytes] = []
        """The keys without a live write after the change."""
        self.removals: dict[bytes, Entry] = {}
        """In a store, the removals that stay beside the live writes."""
        self.events: dict[bytes, list[Span]] = {}
        """In a store, each key that changes, with its new events."""


class Kernel:
    """The state of one replica: leaves and their causal context."""

    def __init__(self, replica: str, clock: HybridClock, schema: Kind) -> None:
        self.replica = check_replica(replica)
        self.clock = clock
        self.schema = schema
        self.context = CausalContext()
        self.entries: dict[bytes, Entry] = {}
        self.extra: dict[bytes, CausalContext] = {}
        self.ends = Ends(self.entries, clock, self._hidden_by_time)
        self.order = KeyOrder(self.shown, self.entries.keys, self._steps, self.ends.hide)
        self.replica_of: Callable[[str], str] = lambda name: name
        """The replica that users mean by a name: in a cluster, they know members."""
        self.lanes: LaneWriter | None = None
        """In a cluster, the lane in which this replica increments counters."""
        self.joined = 0
        """Changes with each join: only then do the leaves of other replicas grow."""
        self._joins = 0
        self._base: Base | None = None
        self._last = 0
        """The number of this replica's events; it counts while there is a `_base`."""
        self._unfinished: Change | Single | None = None
        """The change that is decided and perhaps half done."""
        self._plan: Change
        """In a draft, what the join would change."""

    # Local events.

    def write(self, key: bytes, payload: Payload, stamp: int = 0) -> Event:
        """A local write: a new event that replaces all live writes of `key`."""
        base = self._base
        if base is None or self._unfinished is not None or key in self.extra:
            return self._write(key, payload, stamp)
        counter = self._last + 1
        entry, order = ((stamp, self.replica, counter, payload),), self.order
        try:
            # Whatever line an exception comes at, the change is whole: an event alone is a removal
            # of nothing.
            self.context._vector[self.replica] = self._last = counter
            self.entries[key] = entry
            if order.noted is not None:
                order.noted[key] = None
        except BaseException:
            order.note(key)
            raise
        return entry, counter, base, ()

    def _write(self, key: bytes, payload: Payload, stamp: int) -> Event:
        """The same for a kernel in any state."""
        self._admit([(key, payload, stamp)])
        self.settle()
        replaced = self.entries.get(key, ())
        before = base = self._base or Base(self.replica, self.context.above())
        if ahead := self.ahead(key):
            before = Base(self.replica, union(base.context, ahead))
        change, counter, _ = self._next(1, base)
        change.leaves[key] = entry = ((stamp, self.replica, counter, payload),)
        self._make(change)
        return entry, counter, before, replaced

    def change(
        self, writes: Sequence[NewWrite], removals: Sequence[bytes], *, whole: bool = False
    ) -> Fragment:
        """Several local events at once: writes, each `(key, payload, stamp)`, and removals; no key
        comes twice. Returns what others have to join. With `whole`, they are a batch: `batch.py`.

        `OutOfRange`, and nothing changes, when a counter would exceed `MAX_COUNTER`.
        """
        self._admit(writes)
        self.settle()
        replica = self.replica
        change, first, known = self._next(len(writes) + len(removals), self._base)
        written = change.leaves
        for counter, (key, payload, stamp) in enumerate(writes, first):
            written[key] = ((stamp, replica, counter, payload),)
        if known.baseline is not NO_BASELINE:
            known = known.above()
            for key in (*written, *removals):
                known.merge(dots(self.entries.get(key, ())))
        removed: dict[bytes, Mark] = {}
        for counter, key in enumerate(removals, first + len(writes)):
            removed[key] = Mark(((replica, counter, counter),))
        change.gone, change.whole = [*removed], whole
        self._make(change)
        fragment = Fragment(written, known, removed)
        if self.extra:
            marks = {
                key: Mark(mark.slots, self.ahead(key).ahead_of(self.context))
                for key, _, mark in fragment.leaves()
            }
            fragment = join_fragments((fragment._replace(marks=marks),))
        return fragment

    def removal(self, keys: Iterable[bytes]) -> tuple[list[NewWrite], list[bytes]]:
        """The writes and removals by which nothing is left of these keys."""
        writes: list[NewWrite] = []
        removals: list[bytes] = []
        for key in keys:
            instead = self.schema.leaf_type(key).taken_back(self.entries[key])
            if instead is None:
                removals.append(key)
            else:
                writes.append((key, instead, 0))
        return writes, removals

    def _admit(self, writes: Sequence[NewWrite]) -> None:
        """Raise an error when the owner refuses local changes. Only a store does."""

    def _next(self, events: int, base: Base | None) -> tuple[Change, int, CausalContext]:
        """A change with the next local events, the counter of the first of them, and the context
        after them.
        """
        replica, known = self.replica, self.context.copy()
        first = known.advance(replica, events)
        last = known._vector.get(replica, 0)
        change = Change(self.context, last)
        change.first = first
        if replica not in known._early and last < _FAST_UNTIL:
            change.base = base
        else:
            change.context = known.copy()
        return change, first, known

    # Changes happen as a whole.

    def settle(self) -> None:
        """Finish a change that exceptions have interrupted, if there is one."""
        unfinished = self._unfinished
        if unfinished is not None:
            change = unfinished if isinstance(unfinished, Change) else self._as_change(*unfinished)
            self._apply(change)
            self._unfinished = None
            self._tell(change)

    def _as_change(self, key: bytes, entry: Entry, counter: int, base: Base) -> Change:
        """One write as a change."""
        change = Change(self.context, counter)
        change.first, change.base, change.leaves = counter, base, {key: entry}
        return change

    def _make(self, change: Change) -> None:
        """Make a change happen, which was worked out in the state of now."""
        try:
            self._unfinished = change
            self._apply(change)
            self._tell(change)
            self._unfinished = None
        except BaseException:
            self.settle()
            raise

    def _apply(self, change: Change) -> None:
        """The steps of a change; each can be repeated."""
        leaves, gone, vector = change.leaves, change.gone, change.context._vector
        self.order.change(self.entries, leaves, gone)
        self.extra.update(change.extra)
        if change.last:
            vector[self.replica] = change.last
        elif change.last == 0:  # its first events were undone
            vector.pop(self.replica, None)
        self.context = change.context
        if self.ends.at or not change.first:
            self.ends.follow(leaves, gone)
        if not change.first:
            self.joined += 1
        self._last, self._base = vector.get(self.replica, 0), change.base

    def _tell(self, change: Change) -> None:
        """Tell of a change that has happened. Only a store has listeners."""

    # Joining fragments of other replicas.

    def join(self, fragment: Fragment) -> bool:
        """Join a fragment; True when anything changed."""
        draft = self._draft()
        if not fragment.complete:
            changed = draft._join_leaves(fragment)
        elif self.context or self.extra:
            changed = draft._join_complete(fragment)
        else:
            changed = draft._adopt(fragment)
        self._accept(draft)
        self._joins += 1
        if self._joins >= len(self.extra):  # so that a join pays little for the scan
            self.prune()
        return changed

    def _draft(self) -> Self:
        """A twin that shares its tables with this kernel, to work out a join: it has a context of
        its own, and notes everything else in its `_plan`.
        """
        self.settle()
        draft = object.__new__(type(self))
        vars(draft).update(vars(self))
        draft.context = self.context.copy()
        draft._plan = Change(draft.context)
        return draft

    def _accept(self, draft: Self) -> None:
        """Let happen what a draft has worked out."""
        draft._plan.context = draft.context
        self._make(draft._plan)

    def _closed(self, key: bytes, spans: list[Span]) -> None:
        """In a draft: a key changes, and these dots of it enter the context; a store logs them."""

    def _join_leaves(self, fragment: Fragment) -> bool:
        changed = False
        for key, entry, mark in fragment.leaves():
            grown = self._join_leaf(key, entry, mark, fragment.known)
            add = self.context.add_span
            fresh = [span for span in closing(entry, mark) if add(*span)]
            if grown or fresh:
                self._closed(key, fresh)
                changed = True
        news = not self.context.covers(fragment.known)
        known = fragment.known if news else NOTHING
        for key, _, mark in fragment.leaves() if news or fragment.marks else ():
            if self._learn(key, union(known, mark.beyond) if mark.beyond else known):
                self._closed(key, [])
                changed = True
        return changed

    def _join_complete(self, fragment: Fragment) -> bool:
        changed = False
        entries, marks = fragment.entries, fragment.marks
        for key in [key for key in self.entries if key not in entries]:
            changed |= self._join_leaf(key, (), marks.get(key, NO_MARK), fragment.known)
        for key, entry in entries.items():
            if self.entries.get(key) != entry:
                mark = marks.get(key, NO_MARK)
                changed |= self._join_leaf(key, entry, mark, fragment.known)
        changed |= self.context.merge(fragment.known)
        for key, mark in marks.items():
            changed |= self._learn(key, mark.beyond)
        return changed

    def _adopt(self, fragment: Fragment) -> bool:
        """Join a whole state into an empty one: take it over as it is."""
        plan, self.context = self._plan, fragment.known.copy()
        plan.leaves = dict(fragment.entries)
        for key, (_, ahead) in fragment.marks.items():
            if not self.context.covers(ahead):
                plan.extra[key] = ahead
        return bool(self.context or plan.extra)

    def _join_leaf(self, key: bytes, theirs: Entry, mark: Mark, known: CausalContext) -> bool:
        """Join the live writes of one key; True when they changed."""
        mine = self._held(key)
        if mark.beyond:
            known = union(known, mark.beyond)
        entry = join_entries(mine, self.context, self.ahead(key), theirs, known)
        if entry is mine or not (entry or mine):
            return False
        self._hold(key, entry)
        return True

    def _held(self, key: bytes) -> Entry:
        """The writes of a key as the join needs them; a store adds its removals."""
        return self.entries.get(key, ())

    def _hold(self, key: bytes, entry: Entry) -> None:
        """In a draft: a key has these writes from now on."""
        if entry:
            self._plan.leaves[key] = entry
        else:
            self._plan.gone.append(key)

    def _learn(self, key: bytes, known: CausalContext) -> bool:
        """Keep a message's context of a key in `extra` where it is ahead of ours; True when the
        message knew dots that are new here.

        The kept context may include dots of ours. Without them it would take one range for each gap
        of our context, for each key, instead of one object that many keys share.
        """
        mine = self.extra.get(key)
        rest = known if mine is None else CausalContext(known.beyond(mine))
        news = not self.context.covers(rest)
        if news:
            wider = known if mine is None or known.covers(mine) else union(mine, known)
            self._plan.extra[key] = wider
        return news

    def prune(self, keys: Iterable[bytes] | None = None) -> None:
        """Drop the extra contexts with which the context has caught up: of these keys, or all."""
        if keys is None:
            self._joins = 0
            keys = list(self.extra)
        latest, covered = None, False
        for key in keys:
            extra = self.extra.get(key)
            if extra is None:
                continue
            if extra is not latest:  # the keys of one message share theirs
                latest, covered = extra, self.context.covers(extra)
            if covered:
                self._forget(key)
        if not self.extra:
            self.extra = {}  # an emptied one keeps its memory

    def _forget(self, key: bytes) -> None:
        """Drop the extra context of a key."""
        self.extra.pop(key, None)

    # Reading.

    def keys(self, prefix: bytes = b"") -> Iterator[bytes]:
        """The visible keys that start with `prefix`, in order."""
        return self.order.range(prefix, after_prefix(prefix))

    def count(self, prefix: bytes = b"") -> int:
        """The number of visible keys that start with `prefix`, in logarithmic time."""
        return self.order.count(prefix)

    def shown(self, key: bytes) -> bool:
        """Whether a reader sees the leaf under this key."""
        entry = self.entries.get(key)
        return entry is not None and self.schema.leaf_type(key).visible(entry)

    def will_end(self, key: bytes, end: int) -> None:
        """The next write of this key ends then. To be called before the write, so that an exception
        between the two does no harm.
        """
        self.ends.expect(key, end)

    def _hidden_by_time(self, key: bytes) -> None:
        """A write of this key has ended, so a reader may see less."""
        self.order.note(key)

    def _steps(self, key: bytes) -> Iterator[tuple[int, int, int]]:
        start = 0
        for step in walk(key, self.schema.INSIDE):
            yield start, step.end - 1, step.end
            start = step.end

    def ahead(self, key: bytes) -> CausalContext:
        """The dots seen for one key in addition to the context."""
        return self.extra.get(key, NOTHING)

    def known(self, key: bytes) -> CausalContext:
        """The causal context of one key, as a copy."""
        return union(self.context, self.ahead(key))

    def state(self, prefix: bytes = b"") -> Fragment:
        """The whole state of the keys under `prefix`, without the prefix. It shares this kernel's
        data, so it is valid until the next change here.

        A nested value that is exported alone gets new replica names. It has the context of the
        whole kernel, so with the old names its context would cover the dots of sibling values, and
        a join with one of these would take their writes for removed.
        """
        cut = len(prefix)
        entries = self.entries
        if prefix:
            entries = {k[cut:]: entry for k, entry in entries.items() if k.startswith(prefix)}
        marks = {}
        for key, extra in self.extra.items():
            if key.startswith(prefix) and (ahead := extra.ahead_of(self.context)):
                marks[key[cut:]] = Mark(beyond=ahead)
        state = Fragment(entries, self.context, marks, complete=True)
        return renamed(state, prefix) if prefix else state

    # Tombstones: invisible leaves that the join still needs.

    def residue(self, prefix: bytes = b"") -> list[bytes]:
        """The keys of the tombstones: deleted entries, counters that were reset or deleted, and
        keys with an extra context alone, whose removal arrived before earlier events.
        """
        self.ends.hide()
        known = [
            key
            for key, extra in self.extra.items()
            if key not in self.entries and not self.context.covers(extra)
        ]
        return [
            key for key in (*self.entries, *known) if key.startswith(prefix) and not self.shown(key)
        ]

    def collect(self, stable: CausalContext) -> int:
        """Drop the tombstones whose dots are all in `stable`; returns their number."""
        self.settle()
        self.prune()
        dropped = [
            key
            for key in self.residue()
            if stable.covers(union(dots(self.entries.get(key, ())), self.ahead(key)))
        ]
        for key in dropped:
            self._forget(key)
            self.entries.pop(key, None)
            self.ends.hidden.pop(key, None)
        return len(dropped)

    def check(self) -> None:
        """Assert the invariants: no leaf is empty, the context has every live dot, each dot lives
        under one key, and contexts are canonical.
        """
        self.context.check()
        holders: dict[Dot, bytes] = {}
        for key, entry in self.entries.items():
            assert entry, f"an empty leaf at {key!r}"
            assert list(entry) == sorted(entry, reverse=True), f"writes out of order at {key!r}"
            for _, replica, counter, _ in entry:
                dot = replica, counter
                assert dot in self.context or dot in self.ahead(key), (
                    f"{dot} at {key!r} was never seen"
                )
                assert holders.setdefault(dot, key) == key, (
                    f"{dot} lives at {holders[dot]!r} and at {key!r}"
                )
        for extra in self.extra.values():
            extra.check()
            assert extra, "an empty extra context"
