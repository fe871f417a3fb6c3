"""Hashes of the leaves of a store, by which replicas compare them.

Leaves are hashed one by one, when they have changed, and their hashes are combined by XOR. A
`Comparer` takes over what differs: `comparison.py` says why that is exact.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from heapq import merge
from itertools import islice

from sortedcontainers import SortedSet

from .codec import pack_small
from .context import MAX_COUNTER, CausalContext, Dot
from .expiry import is_over, lasting
from .fragment import NO_MARK, Entry, Fragment, Write, dots, is_seen, union
from .kernel import Kernel
from .range_sync import Comparison, Range, RangeContext
from .replicated import stamps
from .values import ENDING, REMOVED, pack

SIZE_BITS = 32
SIZES = 2**SIZE_BITS - 1

HASH_BITS = 128
"""The size of the hash of a leaf."""


FEW_HERE = 1024
"""The most keys of a replica that knows little beside another one: a newcomer."""

HASHED_AT_ONCE = 500
"""The most leaves that one `advance` hashes: milliseconds."""


class LeafHashes:
    """The hashes of one store."""

    def __init__(
        self, kernel: Kernel, removals: Mapping[bytes, Entry], work: Callable[[], None]
    ) -> None:
        """`work` is called before another replica is told of something."""
        self._kernel = kernel
        self.removals = removals
        self._work = work
        self.changed: dict[bytes, None] = {}
        """The keys whose leaves have to be hashed."""
        self.hidden: SortedSet[bytes] = SortedSet()
        """The keys of leaves that no reader sees, and of which another replica has to be told."""
        self._hashes: dict[bytes, int] = {}
        self._joined = 0
        self._tag = _tag(0)
        self._ending: dict[bytes, int] = {}
        """The sizes of the writes with an end, by key: they are not hashed."""
        self.size = 0
        """About how many bytes all keys and values have, encoded."""

    def combined(self) -> int:
        """The hashes of all visible leaves, combined. It costs as much as changed since the last
        call; with many leaves, `advance` does most of that before, in steps.
        """
        self.hash_leaves(len(self.changed))
        return self._joined

    def tag(self) -> bytes:
        """Two bytes that tell whether the visible leaves are equal; zeros until all are hashed, for
        which each call does a step.
        """
        if self.changed:
            if self.advance():
                return bytes(2)
            self.hash_leaves(len(self.changed))
        return self._tag

    def advance(self) -> bool:
        """Hash `HASHED_AT_ONCE` leaves, if the next digest would hash more than that; whether it
        did.
        """
        if len(self.changed) <= HASHED_AT_ONCE:
            return False
        self.hash_leaves(HASHED_AT_ONCE)
        return True

    def prepare(self) -> bool:
        """Hash and sort some leaves, if a comparison would have to do that with many at once;
        whether it did.
        """
        hashed, ordered = self.advance(), self._kernel.order.advance()
        return hashed or ordered

    def measure(self) -> int:
        """The `size`, with the latest changes, unless these are many."""
        self.hash_leaves(HASHED_AT_ONCE)
        return self.size

    def hash_anew(self) -> None:
        """Hash all leaves again, in steps, in case the memory has changed by itself."""
        self.changed.update(dict.fromkeys((*self._kernel.entries, *self._hashes)))

    def hash_leaves(self, number: int) -> None:
        """Hash that many of the leaves that have changed."""
        entries, leaf_type = self._kernel.entries, self._kernel.schema.leaf_type
        changed, hashes, has_hidden = self.changed, self._hashes, bool(self.hidden)
        # From the end: a dict whose first keys are gone is slow to find the next one.
        for _ in range(min(number, len(changed))):
            key = next(reversed(changed))
            held = entries.get(key, ())
            entry = lasting(held)
            if entry is not held or key in self._ending:
                self._measure_ending(key, [write for write in held if type(write[3]) in ENDING])
            shown = entry and leaf_type(key).visible(entry)
            fresh = _leaf_hash(key, entry) if shown else 0
            if not fresh and self._is_hidden(key):
                self.hidden.add(key)
                has_hidden = True
            elif has_hidden:
                self.hidden.discard(key)
            before = hashes.pop(key, 0)
            self._joined ^= (before ^ fresh) >> SIZE_BITS
            self.size += (fresh & SIZES) - (before & SIZES)
            if fresh:
                hashes[key] = fresh
            last, _ = changed.popitem()
            if last is not key:  # it was noted meanwhile
                changed[last] = None
        if not changed:
            changed.clear()  # an emptied one keeps its memory
        self._tag = _tag(self._joined)

    def _measure_ending(self, key: bytes, writes: Sequence[Write]) -> None:
        """Count the writes of a key that have an end, until they are dropped."""
        size = len(pack([key, writes])) if writes else 0
        self.size += size - self._ending.pop(key, 0)
        if size:
            self._ending[key] = size

    def _is_hidden(self, key: bytes) -> bool:
        held = key in self._kernel.entries or key in self.removals or key in self._kernel.extra
        return held and not self._kernel.shown(key)

    def range_keys(self, low: bytes, high: bytes | None) -> Iterator[bytes]:
        """The keys from `low` to before `high` of which something is known, in order."""
        # First, because it hides expired keys. A key in neither list would count as deleted.
        visible = self._kernel.order.range(low, high)
        self.hash_leaves(len(self.changed))
        return merge(visible, [*self.hidden.irange(low, high, (True, False))])

    def leaf_hashes(self, low: bytes, high: bytes | None) -> Iterator[tuple[bytes, int]]:
        """The same keys, each with the hash of its live writes; 0 for none. It has `HASH_BITS`."""
        self._work()
        for key in self.range_keys(low, high):
            entry = self._kernel.entries.get(key, ())
            known = self._hashes.get(key) if lasting(entry) is entry else None
            yield key, known >> SIZE_BITS if known else _hash_of(key, entry)

    def range_hashes(self, low: bytes, ends: Sequence[bytes], most: int) -> list[bytes]:
        """The hashes of consecutive ranges, each up to before one of these ends; the last end may
        be empty, for that of all keys. After `most` leaves it stops. The hash of a range that has
        more than these by itself is empty.
        """
        hashes: list[bytes] = []
        joined = 0
        leaves = islice(self.leaf_hashes(low, ends[-1] or None), most + 1)
        for number, (key, hashed) in enumerate(leaves):
            while ends[len(hashes)] and key >= ends[len(hashes)]:
                hashes.append(_short(joined))
                joined = 0
            if number == most:
                return hashes or [b""]
            joined ^= hashed
        rest = len(ends) - len(hashes) - 1
        return [*hashes, _short(joined), *(_short(0),) * rest]

    def forget(self, key: bytes) -> None:
        """A leaf is gone. A member that is alone may never hash anything, so nothing is kept of one
        that was never hashed.
        """
        known = key in self._hashes or key in self._ending or key in self.hidden
        if not (known or self._is_hidden(key)):
            self.changed.pop(key, None)

    def is_told_by_hash(self, key: bytes) -> bool:
        """Whether a replica with the same hash of a leaf need not be sent it."""
        return key not in self.removals and key not in self._kernel.extra


def _tag(joined: int) -> bytes:
    return (1 + joined % 0xFFFF).to_bytes(2, "big")


def _short(joined: int) -> bytes:
    """The hash of a range, from the hashes of its leaves."""
    return joined.to_bytes(HASH_BITS // 8, "big")[:8]


def _hash_of(key: bytes, entry: Entry) -> int:
    """The hash of a leaf without its size; 0 where nothing is left of it."""
    return _leaf_hash(key, entry) >> SIZE_BITS if entry else 0


def _leaf_hash(key: bytes, entry: Entry) -> int:
    """The hash of an encoded leaf, and in its last bits the size."""
    data, hashed = pack_small((key, entry)), _NOTHING_HASHED.copy()
    hashed.update(data)
    return int.from_bytes(hashed.digest()) << SIZE_BITS | len(data)


_NOTHING_HASHED = blake2b(digest_size=HASH_BITS // 8)


class Comparer:
    """The comparisons of one store, one after the other."""

    def __init__(self, kernel: Kernel, hashes: LeafHashes) -> None:
        self._kernel = kernel
        self._hashes = hashes
        self.progress: Comparison | None = None
        """How far the one has come that is under way, or has to be made."""
        self._open: dict[bytes, dict[Dot, None]] = {}
        """The keys to look at when it ends, with their writes that go then."""
        self.here: SortedSet[bytes] | None = None
        """The keys of which something was known here before a comparison brought it, where these
        are few. Then nothing need be hashed or sorted for it."""
        self.taken: list[Fragment] = []
        """The ranges that were taken over as they were, until the store saves them."""
        self.repaired = 0
        """How many leaves differed from those of a replica that had seen the same events."""
        self.compared = 0
        """How many comparisons came to their end."""

    def begin(self, *, repairs: bool = False) -> None:
        """Begin to compare all keys with those of another replica; `repairs` when that one has seen
        the same events.
        """
        self.progress, self._open, self.here = Comparison(repairs=repairs), {}, None
        kernel, removals = self._kernel, self._hashes.removals
        if not repairs and len(kernel.entries) + len(kernel.extra) + len(removals) <= FEW_HERE:
            self.here = SortedSet((*kernel.entries, *kernel.extra, *removals))
            kernel._base = None  # so that each write is noted there

    def leaf_hashes(self, low: bytes, high: bytes | None) -> Iterator[tuple[bytes, int]]:
        """The keys of which something is known here, each with its hash: as those of all hashes."""
        if self.here is None:
            return self._hashes.leaf_hashes(low, high)
        entries = self._kernel.entries
        keys = self.here.irange(low, high, (True, False))
        return ((key, _hash_of(key, entries[key]) if key in entries else 0) for key in keys)

    def _keys(self, range_: Range) -> Iterable[bytes]:
        """The keys of a range of which something is known here."""
        if self.here is None:
            return self._hashes.range_keys(*range_)
        found: Iterable[bytes] = self.here.irange(*range_, (True, False))
        return found

    def agree(self, ranges: Sequence[Range], known: CausalContext) -> None:
        """The other replica has the same leaves in these ranges of keys."""
        assert self.progress is not None, "there is a comparison under way"
        comparison = self.progress.joined(ranges, known)
        assert comparison.known is not None
        if self._kernel.extra:  # of all other leaves, our context has the writes
            for range_ in ranges:
                for key in self._keys(range_):
                    if key in self._kernel.extra:
                        self._look_later(key, self._kernel._held(key), comparison.known)
        self.progress = comparison
        self._end()

    def join_range(self, range_: Range, fragment: Fragment) -> None:
        """Take a range of keys as the other replica has it: `fragment` has all of its
        `range_keys`.
        """
        assert self.progress is not None, "there is a comparison under way"
        self._kernel.clock.observe(stamps(fragment))
        if self.progress.repairs:
            self._repair_range(range_, fragment)
            return
        draft = self._kernel._draft()
        comparison = self.progress.joined((range_,), fragment.known)
        assert comparison.known is not None
        here = [*self._keys(range_)]
        if not here and self._is_simple(fragment, comparison.known):
            draft._plan.leaves = dict(fragment.entries)
            known: CausalContext = RangeContext(fragment.known)
            draft._plan.extra = dict.fromkeys(fragment.entries, known)
            self.taken.append(fragment)
            draft._plan.events = dict.fromkeys(fragment.entries, [])  # noqa: RUF024  # never changed
            draft._plan.comparison = comparison
            self._kernel._accept(draft)
            self._end()
            return
        told = dict.fromkeys((*here, *fragment.entries, *fragment.marks))
        for key in told:
            entry, mark = fragment.entries.get(key, ()), fragment.marks.get(key, NO_MARK)
            same = entry and entry is self._kernel.entries.get(key) and mark is NO_MARK
            if same and self._hashes.is_told_by_hash(key):
                continue  # most leaves of a range: there is nothing to learn
            self._look_later(key, (*self._kernel._held(key), *entry), comparison.known)
            if is_seen(entry, self._kernel.context):
                dead = comparison.known
                if mark.beyond:
                    dead = union(dead, mark.beyond)
                self._doubt(key, self._kernel._held(key), entry, dead)
                if mark.beyond and draft._learn(key, mark.beyond):
                    draft._closed(key, [])
            elif draft._join_leaf(key, entry, mark, fragment.known):
                known = fragment.known  # one object for all keys, where that is enough
                draft._learn(key, union(known, mark.beyond) if mark.beyond else known)
                draft._closed(key, [])
        draft._plan.comparison = comparison
        self._kernel._accept(draft)
        self._end()

    def _is_simple(self, fragment: Fragment, known: CausalContext) -> bool:
        """Whether a range of which nothing is known here can be taken over as it is: it has one
        live write of each key, none of which this replica has seen, and `known` has all of them.
        """
        if fragment.marks or not fragment.entries.keys().isdisjoint(self._kernel.entries.keys()):
            return False  # or it has come twice
        first: dict[str, int] = {}
        last: dict[str, int] = {}
        for entry in fragment.entries.values():
            _, replica, counter, payload = entry[0]
            if len(entry) > 1 or payload is REMOVED:
                return False
            if counter > last.get(replica, 0):
                last[replica] = counter
            if counter < first.get(replica, MAX_COUNTER):
                first[replica] = counter
        context = self._kernel.context
        if any(known.seen(replica) < counter for replica, counter in last.items()):
            return False
        if all(context.last(replica) < counter for replica, counter in first.items()):
            return True
        return not any(write[1:3] in context for (write,) in fragment.entries.values())

    def _repair_range(self, range_: Range, fragment: Fragment) -> None:
        """Keep whatever either side has. That undoes a removal if one side had lost it: rather that
        than the loss of a write.
        """
        draft, comparison = self._kernel._draft(), self.progress
        if comparison is None or draft.context != fragment.known:
            self.progress = None  # there is news, which may explain the difference
            return
        repaired = 0
        for key, theirs in fragment.entries.items():
            mine = self._kernel._held(key)
            writes = {write[1:3]: write for write in mine}
            for write in theirs:
                held = writes.get(write[1:3])
                if write[3] is REMOVED or is_over(write[3], self._kernel.clock):
                    continue
                if held is None or pack(held) < pack(write):
                    writes[write[1:3]] = write
            entry = tuple(sorted(writes.values(), reverse=True))
            if entry != mine:
                draft._hold(key, entry)
                draft._closed(key, [])
                repaired += 1
        draft._plan.comparison = comparison.joined((range_,), fragment.known)
        self._kernel._accept(draft)
        self.repaired += repaired
        self._end()

    def _doubt(self, key: bytes, mine: Entry, theirs: Entry, known: CausalContext) -> None:
        """Note the writes of a key that the other replica has seen and does not have."""
        live = dots(theirs)
        for _, replica, counter, payload in mine:
            dot = replica, counter
            if payload is not REMOVED and dot in known and dot not in live:
                self._open.setdefault(key, {})[dot] = None

    def _look_later(self, key: bytes, entry: Entry, known: CausalContext) -> None:
        """Note a key of which neither our context nor `known` tells all: the other replica goes on
        while the comparison lasts.
        """
        if not is_seen(entry, self._kernel.context, known):
            self._open.setdefault(key, {})

    def doubt_news(self, fragment: Fragment) -> None:
        """An old message may bring a write back into a range that is done."""
        comparison = self.progress
        if comparison is not None and comparison.known is not None and not comparison.repairs:
            for key, entry in fragment.entries.items():
                if comparison.covers(key):
                    self._doubt(key, entry, self._kernel._held(key), comparison.known)

    def _end(self) -> None:
        """When all ranges are done, this replica has seen what the other had seen of each."""
        comparison = self.progress
        if comparison is None or comparison.known is None or not comparison.is_complete:
            return
        draft = self._kernel._draft()
        context = draft.context
        draft._plan.floor = CausalContext(comparison.known.beyond(context))
        context.merge(comparison.known)
        for key, doubts in self._open.items():
            held = self._kernel._held(key)
            left = tuple(write for write in held if write[1:3] not in doubts)
            fresh = [(name, at, at) for _, name, at, _ in left if context.add((name, at))]
            if len(left) < len(held):
                draft._hold(key, left)
            if fresh or len(left) < len(held):
                draft._closed(key, fresh)
        self._kernel._accept(draft)
        self.progress, self._open, self.here = None, {}, None
        self.compared += 1
