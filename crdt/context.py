"""Causal contexts: the set of events that a replica has seen.

Every local change of a replica is an *event*, named by a **dot**: `(replica, counter)`, where the
counter of a replica starts at 1 and never skips. A causal context is a set of dots, stored as a
version vector with exceptions: for each replica the counter up to which every event was seen, and
the ranges beyond it that arrived early, sorted and disjoint. So a replica without gaps takes one
number, and each gap one range more.

Every boot of a node that writes is another replica, and nodes run for years. So contexts can stand
on a common `Baseline`: then they hold, copy, compare and send only what is beyond it.

References: Almeida, Shoker, Baquero, "Delta state replicated data types" (2018), section 7.2
(causal contexts); Gonçalves et al., "DottedDB" (2017), server-wide clocks.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from hashlib import blake2b
from itertools import filterfalse
from types import MappingProxyType

from .errors import OutOfRange

Dot = tuple[str, int]
"""The name of an event: (replica, counter), with counters from 1."""

MAX_COUNTER = 2**63 - 1
"""The greatest counter of a dot. It fits a signed 64-bit integer, and counting never reaches it."""

Span = tuple[str, int, int]
"""Consecutive events of one replica: (replica, first counter, last counter)."""


class Baseline:
    """Events that many contexts have in common: for each replica the counter up to which they have
    seen every event. It is never changed, and its `id` follows from its events.
    """

    __slots__ = ("events", "id", "mark", "vector")

    def __init__(self, vector: Mapping[str, int], mark: int) -> None:
        self.vector = vector
        self.mark = mark
        """The combined hash of its spans."""
        self.id = mark.to_bytes(16, "big")[:BASELINE_ID_BYTES]
        self.events = sum(vector.values())
        """Their number."""


BASELINE_ID_BYTES = 8

NO_BASELINE = Baseline(MappingProxyType({}), 0)


@lru_cache(4096)
def _mark(replica: str, low: int, high: int) -> int:
    """The hash of a span. Those of a context are combined by XOR: each can be taken out again."""
    text = f"{low} {high} {replica}".encode()
    return int.from_bytes(blake2b(text, digest_size=16).digest(), "big")


class CausalContext:
    """A set of dots. To find a dot takes one look-up and one comparison where there are no gaps."""

    __slots__ = ("_baseline", "_early", "_vector")

    def __init__(self, spans: Iterable[Span] = (), baseline: Baseline = NO_BASELINE) -> None:
        """The dots of `baseline`, and these."""
        self._baseline = baseline
        self._vector: dict[str, int] = {}
        """The replicas of which every event up to this one was seen. One that is missing here is at
        the counter that it has in the baseline, and none is below it."""
        self._early: dict[str, list[tuple[int, int]]] = {}
        for replica, low, high in spans:
            self.add_span(replica, low, high)

    def seen(self, replica: str) -> int:
        """The counter up to which every event of a replica is in the set."""
        seen = self._vector.get(replica)
        return self._baseline.vector.get(replica, 0) if seen is None else seen

    def __contains__(self, dot: Dot) -> bool:
        replica, counter = dot
        if 0 < counter <= self.seen(replica):
            return True
        if replica not in self._early:
            return False
        start, end = self._range_of(replica, counter)
        return start <= counter <= end

    def __bool__(self) -> bool:
        return bool(self._vector or self._early or self._baseline.vector)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, CausalContext):
            return NotImplemented
        if self._baseline is not other._baseline or self._baseline is not NO_BASELINE:
            return [*self.spans()] == [*other.spans()]
        return self._vector == other._vector and self._early == other._early

    __hash__ = None  # type: ignore[assignment]  # it is mutable

    def __repr__(self) -> str:
        spans = ", ".join(f"{r}:{low}-{high}" for r, low, high in self.spans())
        return f"CausalContext({spans})"

    def last(self, replica: str) -> int:
        """The greatest counter of `replica` in the set; 0 when it has none."""
        ranges = self._early.get(replica)
        return ranges[-1][1] if ranges else self.seen(replica)

    def advance(self, replica: str, events: int = 1) -> int:
        """Add the next `events` dots of `replica` after its last; returns the counter of the first.

        `OutOfRange`, and no dot is added, when a counter would exceed `MAX_COUNTER`.
        """
        first = self.last(replica) + 1
        last = first + events - 1
        if last > MAX_COUNTER:
            raise OutOfRange(f"no event of {replica!r} is left")
        if events:
            self.add_span(replica, first, last)
        return first

    def add(self, dot: Dot) -> bool:
        """Add a dot; True when it was new."""
        return self.add_span(dot[0], dot[1], dot[1])

    def add_span(self, replica: str, low: int, high: int) -> bool:
        """Add the dots low..high of one replica; True when at least one was new."""
        seen = self.seen(replica)
        if high <= seen:
            return False
        if low > seen + 1 or replica in self._early:
            ranges = self._early.setdefault(replica, [])
            if not _insert(ranges, low, high):
                return False
            if ranges[0][0] > seen + 1:
                return True
            _, high = ranges.pop(0)  # no gap is left before it
            if not ranges:
                del self._early[replica]
        self._vector[replica] = high
        return True

    def merge(self, other: CausalContext) -> bool:
        """Add every dot of `other`; True when at least one was new."""
        if len(other._baseline.vector) > len(self._baseline.vector):
            if self.covers(other):
                return False
            joined = other.copy()
            for span in self.beyond(other):
                joined.add_span(*span)
            self._baseline, self._vector = joined._baseline, joined._vector
            self._early = joined._early
            return True
        changed = False
        for replica, low, high in other._spans_beyond(self._baseline):
            changed |= self.add_span(replica, low, high)
        return changed

    def covers(self, other: CausalContext) -> bool:
        """Whether every dot of `other` is in this set."""
        vector, early = self._vector, other._early
        for replica, seen in other._vector.items():
            if vector.get(replica, 0) < seen and not self.holds(replica, 1, seen):
                return False
        baseline = other._baseline
        if baseline is not self._baseline and not all(
            self.holds(replica, 1, seen)
            for replica, seen in _differing(baseline.vector, self._baseline.vector)
        ):
            return False
        return not early or all(
            self.holds(replica, low, high) for replica in early for low, high in early[replica]
        )

    def holds(self, replica: str, low: int, high: int) -> bool:
        """Whether all dots low..high of one replica are in this set."""
        if high <= self.seen(replica):
            return True
        start, end = self._range_of(replica, high)
        return start <= low and high <= end

    def _range_of(self, replica: str, counter: int) -> tuple[int, int]:
        """The range of consecutive dots around a dot; the empty (counter, counter - 1) when the dot
        is not in this set.
        """
        seen = self.seen(replica)
        if counter <= seen:
            return 1, seen
        ranges = self._early.get(replica, ())
        at = bisect_left(ranges, (counter + 1,)) - 1
        return ranges[at] if at >= 0 and counter <= ranges[at][1] else (counter, counter - 1)

    def ahead_of(self, base: CausalContext) -> CausalContext:
        """The canonical set X with the fewest ranges for which `base ∪ X == base ∪ self`.

        X has the dots that `base` lacks, and also dots of `base` between them: so X is short even
        where `base` has many gaps. It depends only on `base` and the union.
        """
        ahead = CausalContext()
        for replica, low, high in self._spans_beyond(base._baseline):
            first = base._range_of(replica, low)[1] + 1
            last = base._range_of(replica, high)[0] - 1 if (replica, high) in base else high
            first = max(low, first)
            if first <= last:
                before = ahead.last(replica)
                if before and base.holds(replica, before + 1, first - 1):
                    first = before + 1
                ahead.add_span(replica, first, last)
        return ahead

    def beyond(self, other: CausalContext) -> Iterator[Span]:
        """The dots of this set that `other` lacks, as spans in order of replica and counter."""
        for replica in self._replicas(other._baseline):
            if replica not in self._early and replica not in other._early:  # nearly always
                known, seen = other.seen(replica), self.seen(replica)
                if known < seen:
                    yield replica, known + 1, seen
                continue
            theirs = other._ranges(replica)
            for low, high in self._ranges(replica):
                at = bisect_left(theirs, (low,))
                if at and theirs[at - 1][1] >= low:
                    at -= 1
                rest = low
                while at < len(theirs) and theirs[at][0] <= high:
                    their_low, their_high = theirs[at]
                    at += 1
                    if rest < their_low:
                        yield replica, rest, their_low - 1
                    rest = max(rest, their_high + 1)
                if rest <= high:
                    yield replica, rest, high

    def common(self, other: CausalContext) -> CausalContext:
        """The intersection of both sets."""
        if self.covers(other):  # nearly always, and so the result stands on a baseline
            return other.copy()
        if other.covers(self):
            return self.copy()
        if self._baseline is other._baseline:
            mine, theirs = self.above(), other.above()
            both = mine.beyond(CausalContext(mine.beyond(theirs)))
            return CausalContext(both, self._baseline)
        return CausalContext(self.beyond(CausalContext(self.beyond(other))))

    def above(self) -> CausalContext:
        """A copy without the replicas of which this has no more than the baseline."""
        if self._baseline is NO_BASELINE:
            return self.copy()
        return CausalContext(self._spans_beyond(self._baseline))

    def spans(self) -> Iterator[Span]:
        """The set as ranges, in order of replica and counter."""
        return self._spans_beyond(NO_BASELINE)

    def _spans_beyond(self, baseline: Baseline) -> Iterator[Span]:
        """The ranges that, with `baseline`, make this set, if that has all of it."""
        if not self._early and self._baseline is NO_BASELINE:
            vector = self._vector
            return ((replica, 1, vector[replica]) for replica in sorted(vector))
        known = baseline.vector
        return (
            (replica, low, high)
            for replica in self._replicas(baseline)
            for low, high in self._ranges(replica)
            if high > known.get(replica, 0)
        )

    # Baselines.

    @property
    def baseline(self) -> Baseline:
        """The baseline on which this set stands."""
        return self._baseline

    @property
    def width(self) -> int:
        """The number of replicas of which this set may have more than its baseline."""
        return len(self._vector)

    @property
    def replicas(self) -> int:
        """The number of replicas of which something was seen, but for those beyond a gap."""
        known = self._baseline.vector
        return len(known) + sum(replica not in known for replica in self._vector)

    def beyond_baseline(self) -> Iterator[Span]:
        """The ranges that, with the baseline, make this set."""
        return self._spans_beyond(self._baseline)

    def as_baseline(self) -> Baseline:
        """A baseline of this set, without what is beyond gaps."""
        whole = self.copy()
        whole._early = {}
        mark = int.from_bytes(whole.fingerprint(), "big")
        return Baseline({**self._baseline.vector, **self._vector}, mark)

    def stand_on(self, baseline: Baseline) -> bool:
        """Stand on this baseline from now on; False, and nothing changes, when the set lacks some
        of its events.
        """
        known, before = baseline.vector, self._baseline.vector
        if not all(self.seen(replica) >= seen for replica, seen in _differing(known, before)):
            return False
        self._vector = {
            replica: seen
            for replica in dict(_differing(before, known)) | self._vector
            if (seen := self.seen(replica)) > known.get(replica, 0)
        }
        self._baseline = baseline
        return True

    def fingerprint(self) -> bytes:
        """A hash of the set: the same on whatever baseline it stands."""
        known, mark = self._baseline.vector, self._baseline.mark
        for replica, seen in self._vector.items():
            if (before := known.get(replica, 0)) != seen:
                mark ^= _mark(replica, 1, seen) ^ (_mark(replica, 1, before) if before else 0)
        for replica, ranges in self._early.items():
            for low, high in ranges:
                mark ^= _mark(replica, low, high)
        return mark.to_bytes(16, "big")

    def copy(self) -> CausalContext:
        """An independent copy."""
        twin = CausalContext.__new__(CausalContext)
        twin._baseline = self._baseline
        twin._vector = self._vector.copy()
        early = self._early
        twin._early = {replica: [*early[replica]] for replica in early} if early else {}
        return twin

    def check(self) -> None:
        """Assert that counters are positive, and ranges sorted, disjoint and not adjacent."""
        assert all(seen > 0 for seen in self._vector.values()), f"nothing seen: {self._vector}"
        known = self._baseline.vector
        assert all(seen >= known.get(replica, 0) for replica, seen in self._vector.items())
        for replica, ranges in self._early.items():
            assert ranges, f"an empty range list for {replica!r}"
            last = self.seen(replica)
            for low, high in ranges:
                assert last + 2 <= low <= high, f"ranges of {replica!r} are out of order: {ranges}"
                last = high

    def _replicas(self, baseline: Baseline) -> list[str]:
        """The replicas of which this set may have more than `baseline`, in order."""
        if self._baseline is not baseline:
            other = dict(_differing(self._baseline.vector, baseline.vector))
            return sorted({**other, **self._vector, **self._early})
        return sorted({**self._vector, **self._early} if self._early else self._vector)

    def _ranges(self, replica: str) -> list[tuple[int, int]]:
        early = self._early.get(replica, [])
        seen = self.seen(replica)
        return [(1, seen), *early] if seen else early


def _differing(vector: Mapping[str, int], other: Mapping[str, int]) -> Iterator[tuple[str, int]]:
    """What a vector has otherwise than another. Baselines are long, and differ little."""
    return filterfalse(other.items().__contains__, vector.items())


def _insert(ranges: list[tuple[int, int]], low: int, high: int) -> bool:
    """Add low..high to sorted, disjoint ranges; True when at least one counter was new."""
    first = bisect_left(ranges, (low,))
    if first and ranges[first - 1][1] >= low - 1:
        first -= 1
    after = first
    while after < len(ranges) and ranges[after][0] <= high + 1:
        low, high = min(low, ranges[after][0]), max(high, ranges[after][1])
        after += 1
    if ranges[first:after] == [(low, high)]:
        return False
    ranges[first:after] = [(low, high)]
    return True
