"""Counters that count every update exactly once, even across resets.

A counter consists of *parts*. Each part is a leaf with a single writer, and its payload holds that
writer's running totals. Totals only grow, so concurrent payloads merge by element-wise maximum. A
part is named after its replica, except that a `PNCounter` in a cluster has one part per lane (see
`lanes.py`).

A `PNCounter` also records how much of each total has been observed by resets, and its value is the
sum of the remainders. A reset thus subtracts exactly the updates it has seen: concurrent increments
survive, and two concurrent resets never subtract the same amount twice. The price is that a fully
reset part remains as a tombstone until it is garbage-collected.

**Takeover marks.** Releases up to 0.3.0 folded the parts of exited replicas into the part of a
running replica, and marked each folded part with the range of totals that it was moved to. These
marks are no longer written, but stored marks are still honored: a marked part contributes its
remainder, minus the amount that is visible in those ranges.

**A `BoundedCounter` never drops below zero**, on any replica and during any partition. Its value is
divided among the replicas as *rights*, and a replica may decrement up to its rights without
coordination. An increment creates rights on the replica that makes it, and a transfer moves rights
to a different replica. Each replica writes only its own leaf, `(added, taken, [(recipient,
transferred), …])`, in which all totals only grow. A replica's rights are the amounts it added and
received, minus the amounts it took and transferred, but at least 0. A replica that has seen every
update reads the sum of all rights, which is never negative. If a replica sees a decrement before
the increment that allowed it, the value is clamped to 0.

References: Baquero, Almeida, Lerche, "The problem with embedded CRDT counters and a solution"
(2016); Balegas et al., "Extending eventually consistent cloud databases for enforcing numeric
invariants" (2015).
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Hashable, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple

from .errors import CrdtError, InsufficientRights, OutOfRange
from .fragment import Entry, Payload
from .kernel import check_replica
from .keys import after_prefix
from .lanes import SEPARATOR
from .mutation_lock import REJECT_IF_REENTRANT, mutator
from .replicated import Delta, Replicated
from .schema import Kind

MAX_COUNTER_TOTAL = 2**63 - 1
"""Maximum total or value. It fits the signed 64-bit integers of other languages and databases. All
replicas must use the same limit, because they reject payloads that exceed it.
"""

Part = tuple[Any, ...]
"""A `PNCounter` payload: (increments, decrements, increments reset, decrements reset). A part that
was taken over has a fifth item, a tuple of `TakeoverMark` values.
"""

TakeoverMark = tuple[str, int, int, int, int]
"""Where a part was moved to: (new owner, the owner's increments before the takeover, increments
moved, the owner's decrements before the takeover, decrements moved).
"""

MAX_UNCACHED_PARTS = 8
"""Maximum number of parts that a read adds up. A counter with more parts caches its sums."""

VALUE, MAGNITUDE = 0, 1
"""The sums that every counter has: the value, and the total of increments plus decrements."""

Terms = Iterable[tuple[Hashable, int]]
"""One part's contributions to its counter's sums, as (name of the sum, amount) pairs."""


def check_amount(n: int) -> None:
    """Raise `TypeError` if `n` is not an int, or `ValueError` if it is negative."""
    if type(n) is not int:
        raise TypeError(f"the amount must be an int, not {type(n).__name__}")
    if n < 0:
        raise ValueError(f"the amount must not be negative, got {n}")


def check_total(*totals: int) -> None:
    """Raise `OutOfRange` if the absolute value of any total exceeds `MAX_COUNTER_TOTAL`."""
    for total in totals:
        if not -MAX_COUNTER_TOTAL <= total <= MAX_COUNTER_TOTAL:
            raise OutOfRange("counter overflow: totals must fit in 63 bits")


class Sums:
    """Cached sums over the parts of one counter, updated incrementally as parts change."""

    __slots__ = ("_entries", "_kind", "_parts", "_start", "marked", "taken_over", "totals")

    def __init__(self, kind: type[Counter], entries: Mapping[bytes, Entry], prefix: bytes) -> None:
        self._kind = kind
        self._entries = entries
        self._start = len(prefix)
        self._parts: dict[bytes, Entry] = {}
        self.totals: dict[Hashable, int] = {VALUE: 0, MAGNITUDE: 0}
        self.marked: dict[bytes, None] = {}
        """The keys of the parts that have takeover marks."""
        self.taken_over: int | None = 0
        """The amount of the marked parts that is also counted elsewhere, or None if stale."""

    def __len__(self) -> int:
        return len(self._parts)

    def update(self, key: bytes) -> None:
        """Update the sums to reflect the current state of the part at `key`."""
        kind, name, sums = self._kind, key[self._start :], self.totals
        before, after = self._parts.pop(key, ()), self._entries.get(key, ())
        if after and kind.visible(after):
            self._parts[key] = after
        else:
            after = ()
        for sign, entry in ((-1, before), (1, after)):
            for which, amount in kind._terms(name, entry) if entry else ():
                sums[which] = sums.get(which, 0) + sign * amount
        # Takeover marks refer only to parts named after a replica, never to parts in a lane.
        if key in self.marked or (self.marked and SEPARATOR not in name):
            self.marked.pop(key, None)
            self.taken_over = None
        if after and issubclass(kind, PNCounter) and len(_merge_parts(after)) > 4:
            self.marked[key], self.taken_over = None, None


class Counter(Replicated):
    """Base class of the counters, whose value is a sum over parts."""

    __slots__ = ("_magnitude", "_part")

    def forget(self) -> None:
        """Clear cached information about keys and totals."""
        super().forget()
        self._magnitude = (-1, 0)
        self._part: tuple[str | None, bytes] = ("", b"")

    @classmethod
    def check_key(cls, key: bytes) -> Kind:
        """Validate an untrusted key, which must be the non-empty UTF-8 name of a part."""
        try:
            if key.decode():
                return cls
        except UnicodeDecodeError:
            pass
        raise CrdtError(f"malformed {cls.NAME}: invalid part name")

    @staticmethod
    @abstractmethod
    def _terms(name: bytes, entry: Entry) -> Terms:
        """Return the contributions of the part called `name` to the counter's sums."""

    def _parts(self) -> Sums | list[bytes]:
        """Return the cached sums, or the keys of the parts if there are only a few."""
        kernel = self._kernel
        if not self._prefix and len(kernel.entries) <= MAX_UNCACHED_PARTS:
            return [*kernel.entries]
        make = partial(Sums, type(self), kernel.entries, self._prefix)
        return kernel.order.aggregate(self._prefix, make, MAX_UNCACHED_PARTS)

    def _sum(self, which: Hashable) -> int:
        """Return the sum called `which` over all parts."""
        parts = self._parts()
        if isinstance(parts, Sums):
            return parts.totals.get(which, 0)
        entries, start = self._kernel.entries, len(self._prefix)
        terms = (self._terms(key[start:], entries.get(key, ())) for key in parts)
        return sum([amount for each in terms for name, amount in each if name == which])

    def _magnitude_at_last_merge(self) -> int:
        """Return the total of all increments and decrements, as of the last merge or later."""
        joined, magnitude = self._magnitude
        if joined != self._kernel.joined:
            joined = self._kernel.joined
            magnitude = self._sum(MAGNITUDE)
            self._magnitude = joined, magnitude
        return magnitude


class GCounter(Counter):
    """A grow-only counter.

    >>> a, b = GCounter("a"), GCounter("b")
    >>> delta = a.increment(5)
    >>> delta_of_b = b.increment(2)
    >>> b.merge(delta), b.value
    (True, 7)
    """

    KIND = 1
    NAME = "gcounter"
    __slots__ = ()

    @mutator()
    def increment(self, n: int = 1) -> Delta:
        """Add `n`, and return the delta.

        Raises:
            TypeError: `n` is not an int.
            ValueError: `n` is negative.
            OutOfRange: The total would exceed 63 bits.
        """
        check_amount(n)
        if n == 0:
            return self._change([])
        full_key = self._prefix + self.replica.encode()
        entry = self._kernel.entries.get(full_key, ())
        mine = self._total(entry)
        # Test a cheap upper bound first, and compute the exact value only near the limit.
        if self._magnitude_at_last_merge() + mine + n > MAX_COUNTER_TOTAL:
            check_total(self.value + n)
        return self._write(full_key, mine + n)

    @property
    def value(self) -> int:
        """The sum of all increments."""
        return self._sum(VALUE)

    @staticmethod
    def _terms(name: bytes, entry: Entry) -> Terms:  # noqa: ARG004
        total = GCounter._total(entry)
        return (VALUE, total), (MAGNITUDE, total)

    @staticmethod
    def _total(entry: Entry) -> int:
        """Return the total increments of one part."""
        return max((payload for _, _, _, payload in entry), default=0)

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """Validate an untrusted payload, which must be one replica's total."""
        if type(payload) is not int or not 0 <= payload <= MAX_COUNTER_TOTAL:
            raise CrdtError("malformed gcounter")
        return payload


class PNCounter(Counter):
    """A counter that every replica can increment, decrement and reset.

    >>> a = PNCounter("a")
    >>> delta = a.increment(5)
    >>> b = a.fork("b")
    >>> delta = b.reset()  # The reset has seen the 5 ...
    >>> delta = a.increment(2)  # ... but not the concurrent 2.
    >>> a.merge(b), a.value
    (True, 2)
    """

    KIND = 2
    NAME = "counter"
    __slots__ = ()

    @mutator()
    def increment(self, n: int = 1) -> Delta:
        """Add `n`, and return the delta.

        Raises:
            TypeError: `n` is not an int.
            ValueError: `n` is negative.
            OutOfRange: A total would exceed 63 bits.
        """
        return self._add(n, 0)

    @mutator()
    def decrement(self, n: int = 1) -> Delta:
        """Subtract `n`, and return the delta.

        Raises:
            TypeError: `n` is not an int.
            ValueError: `n` is negative.
            OutOfRange: A total would exceed 63 bits.
        """
        return self._add(0, n)

    @mutator()
    def reset(self) -> Delta:
        """Undo exactly the updates that this replica has seen, and return the delta."""
        keys = [self._prefix + key for key in self._keys()]
        return self._change(*self._kernel.removal(keys))

    @property
    def value(self) -> int:
        """The sum of the updates that no reset has seen."""
        parts, entries, value = self._parts(), self._kernel.entries, 0
        if isinstance(parts, Sums):
            if parts.taken_over is None:
                marked = [_merge_parts(entries.get(key, ())) for key in [*parts.marked]]
                parts.taken_over = sum(self._counted_elsewhere(p) for p in marked if len(p) > 4)
            return parts.totals[VALUE] - parts.taken_over
        for key in parts:
            entry = entries.get(key, ())
            part = entry[0][3] if len(entry) == 1 else _merge_parts(entry)
            value += part[0] - part[2] - part[1] + part[3]
            if len(part) > 4:
                value -= self._counted_elsewhere(part)
        return value

    def _counted_elsewhere(self, part: Part) -> int:
        """Return how much of `part` is already counted by the replicas that took it over."""
        counted = 0
        for replica, up_from, up_by, down_from, down_by in part[4]:
            up, down, up_reset, down_reset, *_ = _merge_parts(self._entry(replica.encode()))
            counted += max(0, min(up, up_from + up_by) - max(up_reset, up_from))
            counted -= max(0, min(down, down_from + down_by) - max(down_reset, down_from))
        return counted

    def _own_key(self) -> bytes:
        """Return the key of the part that this replica increments.

        Parts with a takeover mark are skipped, because a member running release 0.3.0 has already
        added them to its own part.
        """
        kernel, lanes = self._kernel, self._kernel.lanes
        if lanes is None:
            key = self._prefix + self.replica.encode()
            while len(_merge_parts(kernel.entries.get(key, ()))) > 4:
                key += b"+"
            return key
        lanes.used, start = lanes.lane, self._prefix + lanes.prefix()
        for key in kernel.order.listed(start, after_prefix(start)):
            if len(_merge_parts(kernel.entries[key])) == 4:
                return key
        return self._prefix + lanes.new_part()

    @staticmethod
    def _terms(name: bytes, entry: Entry) -> Terms:  # noqa: ARG004
        up, down, up_reset, down_reset, *_ = entry[0][3] if len(entry) == 1 else _merge_parts(entry)
        return (VALUE, up - up_reset - down + down_reset), (MAGNITUDE, up + down)

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """Validate an untrusted `Part`. The amounts that were reset must not exceed the totals."""
        takeovers: Any = ()
        if type(payload) is list and len(payload) == 5:
            *payload, takeovers = payload
            takeovers = _check_takeover_marks(takeovers)
        numbers = (
            type(payload) is list and len(payload) == 4 and all(type(n) is int for n in payload)
        )
        if not numbers or not (
            0 <= payload[2] <= payload[0] <= MAX_COUNTER_TOTAL
            and 0 <= payload[3] <= payload[1] <= MAX_COUNTER_TOTAL
        ):
            raise CrdtError("malformed counter")
        return (*payload, takeovers) if takeovers else tuple(payload)

    @classmethod
    def visible(cls, entry: Entry) -> bool:
        """Return whether the part has updates that no reset has seen, or has a takeover mark."""
        part = entry[0][3] if len(entry) == 1 else _merge_parts(entry)
        return part[0] != part[2] or part[1] != part[3] or len(part) > 4

    @classmethod
    def taken_back(cls, entry: Entry) -> Payload:
        """Return a payload that marks the entire part as reset, so only later updates count."""
        up, down, *_ = _merge_parts(entry)
        # Takeover marks can be dropped, because the same change resets the parts they refer to.
        return up, down, up, down

    def _add(self, up: int, down: int) -> Delta:
        if type(up) is not int or type(down) is not int or up + down < 1:
            check_amount(up)
            check_amount(down)
            return self._change([])
        kernel = self._kernel
        lane = None if kernel.lanes is None else kernel.lanes.lane
        cached_lane, full_key = self._part
        entry = kernel.entries.get(full_key, ())
        part = entry[0][3] if len(entry) == 1 else _merge_parts(entry)
        # Choose the part again if the lane changed or the cached part was taken over or reset.
        if lane is not cached_lane or len(part) > 4 or (part[0] == part[2] and part[1] == part[3]):
            full_key = self._own_key()
            part = _merge_parts(kernel.entries.get(full_key, ()))
            self._magnitude, self._part = (-1, 0), (lane, full_key)
        total_up, total_down, up_reset, down_reset = part
        total_up += up
        total_down += down
        if total_up > MAX_COUNTER_TOTAL or total_down > MAX_COUNTER_TOTAL:
            raise OutOfRange("counter overflow: totals must fit in 63 bits")
        joined, magnitude = self._magnitude
        if joined != kernel.joined:
            magnitude = self._magnitude_at_last_merge()
        if magnitude + total_up + total_down > MAX_COUNTER_TOTAL:
            # Concurrent updates may have pushed the value out of range. Allow moving it back.
            value = self.value
            check_total(max(0, value + up) if up else min(0, value - down))
        return self._write(full_key, (total_up, total_down, up_reset, down_reset))


def lacks_reset(entry: Entry, up: int, down: int) -> bool:
    """Return whether a part has grown beyond the totals of a reset that the part does not show."""
    part = _merge_parts(entry)
    return bool((part[0] > up or part[1] > down) and (part[2] < up or part[3] < down))


def _merge_parts(entry: Entry) -> Part:
    """Merge the concurrent payloads of a part. Totals only grow, so the maximum is the latest."""
    parts = [payload for _, _, _, payload in entry]
    numbers = tuple(map(max, zip((0, 0, 0, 0), *(part[:4] for part in parts), strict=True)))
    takeovers = {takeover for part in parts for takeover in part[4:] for takeover in takeover}
    return (*numbers, tuple(sorted(takeovers))) if takeovers else numbers


def _check_takeover_marks(takeovers: Any) -> tuple[TakeoverMark, ...]:
    """Validate untrusted takeover marks. Raises `CrdtError` if they are malformed."""
    if type(takeovers) is not list or not takeovers:
        raise CrdtError("malformed counter: expected a non-empty list of takeover marks")
    for takeover in takeovers:
        if (
            type(takeover) is not list
            or len(takeover) != 5
            or type(takeover[0]) is not str
            or not takeover[0]
        ):
            raise CrdtError("malformed counter: invalid takeover mark")
        numbers = takeover[1:]
        if not all(type(n) is int and 0 <= n <= MAX_COUNTER_TOTAL for n in numbers):
            raise CrdtError("malformed counter: takeover mark out of range")
    tuples = [tuple(takeover) for takeover in takeovers]
    if tuples != sorted(set(tuples)):
        raise CrdtError("malformed counter: takeover marks out of order")
    return tuple(tuples)


class _Row(NamedTuple):
    """One replica's totals in a bounded counter."""

    added: int = 0
    taken: int = 0
    handed: tuple[tuple[str, int], ...] = ()


class BoundedCounter(Counter):
    """A counter that never drops below zero.

    The value is divided among the replicas as *rights*. A replica can decrement or transfer only as
    much as it has rights to.

    >>> a = BoundedCounter("a")
    >>> delta = a.increment(5)
    >>> b = a.fork("b")
    >>> b.rights  # A decrement would raise InsufficientRights.
    0
    >>> b.merge(a.transfer(2, "b")), b.rights, a.rights
    (True, 2, 3)
    >>> delta = b.decrement(2)
    >>> b.value
    3
    """

    KIND = 3
    NAME = "bounded"
    __slots__ = ()

    @mutator()
    def increment(self, n: int = 1) -> Delta:
        """Add `n` to the value and to this replica's rights, and return the delta.

        Raises:
            TypeError: `n` is not an int.
            ValueError: `n` is negative.
            OutOfRange: A total would exceed 63 bits.
        """
        check_amount(n)
        mine = self._own_row()
        check_total(mine.added + n, self.value + n)
        return self._write_row(mine._replace(added=mine.added + n))

    @mutator(if_reentrant=REJECT_IF_REENTRANT)
    def decrement(self, n: int = 1) -> Delta:
        """Subtract `n` from the value and from this replica's rights, and return the delta.

        Raises:
            InsufficientRights: `n` exceeds `rights`.
            TypeError: `n` is not an int.
            ValueError: `n` is negative.
        """
        check_amount(n)
        mine = self._own_row()
        self._require_rights(n)
        check_total(mine.taken + n)
        return self._write_row(mine._replace(taken=mine.taken + n))

    @mutator(if_reentrant=REJECT_IF_REENTRANT)
    def transfer(self, n: int, to: str) -> Delta:
        """Transfer rights to a different replica, and return the delta.

        Args:
            n: The amount to transfer.
            to: The name of the receiving replica or, in a cluster, of the receiving member. A
                transfer to this replica has no effect.

        Raises:
            InsufficientRights: `n` exceeds `rights`.
            TypeError: `n` is not an int.
            ValueError: `n` is negative, or `to` is not a valid replica name.
        """
        check_amount(n)
        to = self._kernel.replica_of(check_replica(to))
        if to == self.replica:
            return self._change([])
        mine = self._own_row()
        self._require_rights(n)
        handed = dict(mine.handed)
        handed[to] = handed.get(to, 0) + n
        check_total(handed[to])
        return self._write_row(mine._replace(handed=tuple(sorted(handed.items()))))

    @mutator(if_reentrant=REJECT_IF_REENTRANT)
    def inherit(self, replica: str) -> Delta:
        """Claim the rights of `replica`, which must have stopped writing, and return the delta.

        If several replicas inherit concurrently, only one keeps the rights after they merge. Rights
        can be spent twice if a losing replica decremented before the merge, or if `replica` made
        decrements that this replica has not seen.
        """
        rights = self.rights_of(replica)
        if not rights or replica == self.replica:
            return self._change([])
        key = replica.encode()
        row = _merge_rows(self._entry(key))
        handed = dict(row.handed)
        handed[self.replica] = handed.get(self.replica, 0) + rights
        row = row._replace(handed=tuple(sorted(handed.items())))
        return self._write(self._prefix + key, tuple(row))

    def replicas(self) -> list[str]:
        """Return the sorted names of all replicas that have or had rights."""
        rows = self._rows()
        return sorted({*rows, *(to for row in rows.values() for to, _ in row.handed)})

    @property
    def rights(self) -> int:
        """The amount that this replica may subtract or transfer."""
        return self.rights_of(self.replica)

    def rights_of(self, replica: str) -> int:
        """Return the rights of `replica`, as far as this replica knows."""
        return max(0, self._sum(replica))

    @property
    def value(self) -> int:
        """The increments minus the decrements that this replica has seen, but at least 0."""
        return max(0, self._sum(VALUE))

    @staticmethod
    def _terms(name: bytes, entry: Entry) -> Terms:
        """Return the part's contribution to the value, and to each replica's rights by name."""
        added, taken, handed = entry[0][3] if len(entry) == 1 else _merge_rows(entry)
        kept = added - taken - sum([amount for _, amount in handed])
        return (VALUE, added - taken), (name.decode(), kept), *handed

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """Validate an untrusted `_Row`, whose transfers must be sorted by recipient."""
        try:
            added, taken, handed = payload
            totals = dict(handed)
            names = [check_replica(to) for to, _ in handed]
        except (TypeError, ValueError):
            raise CrdtError("malformed bounded counter") from None
        numbers = (added, taken, *totals.values())
        if names != sorted(totals) or not all(type(n) is int for n in numbers):
            raise CrdtError("malformed bounded counter")
        if not 0 <= min(numbers) <= max(numbers) <= MAX_COUNTER_TOTAL:
            raise CrdtError("malformed bounded counter: total out of range")
        return tuple(_Row(added, taken, tuple(totals.items())))

    def _require_rights(self, n: int) -> None:
        if n > (rights := self.rights):
            raise InsufficientRights(
                f"this replica has rights to {rights}, but needs {n}:"
                " transfer rights from a replica that has more"
            )

    def _own_row(self) -> _Row:
        return _merge_rows(self._entry(self.replica.encode()))

    def _write_row(self, row: _Row) -> Delta:
        return self._write(self._prefix + self.replica.encode(), tuple(row))

    def _rows(self) -> dict[str, _Row]:
        return {key.decode(): _merge_rows(self._entry(key)) for key in self._keys()}


def _merge_rows(entry: Entry) -> _Row:
    """Merge the concurrent payloads of a row. Totals only grow, so the maximum is the latest.

    If several replicas inherited the row's rights concurrently, only the first heir counts.
    """
    joined = _Row()
    heirs = [writer for _, writer, _, (_, _, handed) in entry if writer in dict(handed)]
    for _, writer, _, (added, taken, handed) in entry:
        totals = dict(joined.handed)
        counted = [transfer for transfer in handed if transfer[0] != writer or writer == heirs[0]]
        totals |= {to: max(n, totals.get(to, 0)) for to, n in counted}
        joined = _Row(
            max(joined.added, added), max(joined.taken, taken), tuple(sorted(totals.items()))
        )
    return joined
