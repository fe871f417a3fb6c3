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
to a different replica. Each replica writes only its own leaf, a `_Row` whose totals only grow. A
replica's rights are its increments and incoming transfers, minus its decrements and outgoing
transfers, but at least 0. A replica that has seen every update reads the sum of all rights, which
is never negative. If it sees a decrement before the increment that allowed it, it clamps to 0.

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
from .fragment import PAYLOAD, Entry, Payload
from .kernel import check_replica
from .keys import after_prefix
from .lanes import SEPARATOR
from .mutation_lock import REJECT_IF_REENTRANT, value_mutator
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

UP, DOWN, UP_RESET, DOWN_RESET, TAKEOVERS = range(5)
"""The fields of a `Part`, which is a plain tuple because every update creates one."""

UNMARKED_LENGTH = 4
"""The length of a `Part` without takeover marks."""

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

    __slots__ = ("_entries", "_kind", "_parts", "_prefix_length", "marked", "taken_over", "totals")

    def __init__(self, kind: type[Counter], entries: Mapping[bytes, Entry], prefix: bytes) -> None:
        self._kind = kind
        self._entries = entries
        self._prefix_length = len(prefix)
        self._parts: dict[bytes, Entry] = {}
        """The visible parts, in exactly the state that `totals` includes."""
        self.totals: dict[Hashable, int] = {VALUE: 0, MAGNITUDE: 0}
        self.marked: dict[bytes, None] = {}
        """The keys of the parts that have takeover marks."""
        self.taken_over: int | None = 0
        """The amount of the marked parts that is also counted elsewhere, or None if stale."""

    def __len__(self) -> int:
        return len(self._parts)

    def update(self, key: bytes) -> None:
        """Update the sums to reflect the current state of the part at `key`."""
        kind, totals = self._kind, self.totals
        name = key[self._prefix_length :]
        before, after = self._parts.pop(key, ()), self._entries.get(key, ())
        if after and kind.is_visible(after):
            self._parts[key] = after
        else:
            after = ()
        for sign, entry in ((-1, before), (1, after)):
            for sum_name, amount in kind._terms(name, entry) if entry else ():
                totals[sum_name] = totals.get(sum_name, 0) + sign * amount
        # Takeover marks refer only to parts named after a replica, never to parts in a lane.
        if key in self.marked or (self.marked and SEPARATOR not in name):
            self.marked.pop(key, None)
            self.taken_over = None
        if after and issubclass(kind, PNCounter) and _is_marked(after):
            self.marked[key] = self.taken_over = None


class Counter(Replicated):
    """Base class of the counters, whose value is a sum over parts."""

    __slots__ = ("_magnitude_cache", "_own_key_cache")

    def _clear_caches(self) -> None:
        super()._clear_caches()
        self._magnitude_cache = (-1, 0)
        """The kernel's `join_count`, and the `MAGNITUDE` at that time or later."""
        self._own_key_cache: tuple[str | None, bytes] = ("", b"")
        """A lane, and the key of the part that this replica increments in that lane."""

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
        if self._name_prefix in self._kernel._timed_names:
            self._hide_if_expired()
        kernel = self._kernel
        if not self._prefix and len(kernel.entries) <= MAX_UNCACHED_PARTS:
            return [*kernel.entries]
        make = partial(Sums, type(self), kernel.entries, self._prefix)
        return kernel.key_index.aggregate(self._prefix, make, MAX_UNCACHED_PARTS)

    def _sum(self, sum_name: Hashable) -> int:
        parts = self._parts()
        if isinstance(parts, Sums):
            return parts.totals.get(sum_name, 0)
        entries, start = self._kernel.entries, len(self._prefix)
        by_part = (self._terms(key[start:], entries.get(key, ())) for key in parts)
        return sum([amount for terms in by_part for name, amount in terms if name == sum_name])

    def _magnitude_at_last_merge(self) -> int:
        """Return the total of all increments and decrements, as of the last merge or later."""
        join_count, magnitude = self._magnitude_cache
        if join_count != self._kernel.join_count:
            join_count = self._kernel.join_count
            magnitude = self._sum(MAGNITUDE)
            self._magnitude_cache = join_count, magnitude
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

    @value_mutator()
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
        if self._name_prefix in self._kernel._timed_names:
            # A hidden part must stay intact, because it may be revealed again.
            while full_key not in self._kernel.entries and self._kernel._live_writes(full_key):
                full_key += b"+"
        total = self._total(self._kernel.entries.get(full_key, ())) + n
        # Test a cheap upper bound first, and compute the exact value only near the limit.
        if self._magnitude_at_last_merge() + total > MAX_COUNTER_TOTAL:
            check_total(self.value + n)
        return self._write(full_key, total)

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

    @value_mutator()
    def increment(self, n: int = 1) -> Delta:
        """Add `n`, and return the delta.

        Raises:
            TypeError: `n` is not an int.
            ValueError: `n` is negative.
            OutOfRange: A total would exceed 63 bits.
        """
        return self._add(n, 0)

    @value_mutator()
    def decrement(self, n: int = 1) -> Delta:
        """Subtract `n`, and return the delta.

        Raises:
            TypeError: `n` is not an int.
            ValueError: `n` is negative.
            OutOfRange: A total would exceed 63 bits.
        """
        return self._add(0, n)

    @value_mutator()
    def reset(self) -> Delta:
        """Undo exactly the updates that this replica has seen, and return the delta."""
        keys = [self._prefix + key for key in self._keys()]
        return self._change(*self._kernel.plan_removal(keys))

    @property
    def value(self) -> int:
        """The sum of the updates that no reset has seen."""
        parts, entries = self._parts(), self._kernel.entries
        if isinstance(parts, Sums):
            if parts.taken_over is None:
                marked = filter(_is_marked, [entries.get(key, ()) for key in [*parts.marked]])
                parts.taken_over = sum(map(self._counted_elsewhere, map(_merge_parts, marked)))
            return parts.totals[VALUE] - parts.taken_over
        value = 0
        for key in parts:
            entry = entries.get(key, ())
            part = entry[0][PAYLOAD] if len(entry) == 1 else _merge_parts(entry)
            value += part[UP] - part[UP_RESET] - part[DOWN] + part[DOWN_RESET]
            if len(part) > UNMARKED_LENGTH:
                value -= self._counted_elsewhere(part)
        return value

    def _counted_elsewhere(self, part: Part) -> int:
        """Return how much of `part` is already counted by the replicas that took it over."""
        counted = 0
        for replica, up_from, up_by, down_from, down_by in part[TAKEOVERS]:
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
            while _is_marked(kernel.entries.get(key, ())):
                key += b"+"
            return key
        lanes.last_used_lane = lanes.lane
        lane_prefix = self._prefix + lanes.prefix()
        for key in kernel.key_index.list_range(lane_prefix, after_prefix(lane_prefix)):
            if not _is_marked(kernel.entries[key]):
                return key
        return self._prefix + lanes.new_part()

    @staticmethod
    def _terms(name: bytes, entry: Entry) -> Terms:  # noqa: ARG004
        part = entry[0][PAYLOAD] if len(entry) == 1 else _merge_parts(entry)
        up, down, up_reset, down_reset, *_ = part
        return (VALUE, up - up_reset - down + down_reset), (MAGNITUDE, up + down)

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """Validate an untrusted `Part`. The amounts that were reset must not exceed the totals."""
        takeovers: Any = ()
        if type(payload) is list and len(payload) == UNMARKED_LENGTH + 1:
            *payload, takeovers = payload
            takeovers = _check_takeover_marks(takeovers)
        if not (
            type(payload) is list
            and [*map(type, payload)] == [int] * UNMARKED_LENGTH
            and 0 <= payload[UP_RESET] <= payload[UP] <= MAX_COUNTER_TOTAL
            and 0 <= payload[DOWN_RESET] <= payload[DOWN] <= MAX_COUNTER_TOTAL
        ):
            raise CrdtError("malformed counter")
        return (*payload, takeovers) if takeovers else tuple(payload)

    @classmethod
    def is_visible(cls, entry: Entry) -> bool:
        """Return whether the part has updates that no reset has seen, or has a takeover mark."""
        part = entry[0][PAYLOAD] if len(entry) == 1 else _merge_parts(entry)
        is_reset = part[UP] == part[UP_RESET] and part[DOWN] == part[DOWN_RESET]
        return not is_reset or len(part) > UNMARKED_LENGTH

    @classmethod
    def tombstone_for(cls, entry: Entry) -> Payload:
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
        cached_lane, full_key = self._own_key_cache
        entry = kernel.entries.get(full_key, ())
        part = entry[0][PAYLOAD] if len(entry) == 1 else _merge_parts(entry)
        is_reset = part[UP] == part[UP_RESET] and part[DOWN] == part[DOWN_RESET]
        if lane is not cached_lane or is_reset or len(part) > UNMARKED_LENGTH:
            full_key = self._own_key()
            part = _merge_parts(kernel.entries.get(full_key, ()))
            self._magnitude_cache = -1, 0
            self._own_key_cache = lane, full_key
        total_up, total_down, up_reset, down_reset = part
        total_up += up
        total_down += down
        if total_up > MAX_COUNTER_TOTAL or total_down > MAX_COUNTER_TOTAL:
            raise OutOfRange("counter overflow: totals must fit in 63 bits")
        join_count, magnitude = self._magnitude_cache
        if join_count != kernel.join_count:
            magnitude = self._magnitude_at_last_merge()
        if magnitude + total_up + total_down > MAX_COUNTER_TOTAL:
            # Concurrent updates may have pushed the value out of range. Allow moving it back.
            value = self.value
            check_total(max(0, value + up) if up else min(0, value - down))
        return self._write(full_key, (total_up, total_down, up_reset, down_reset))


def is_missing_reset(entry: Entry, up: int, down: int) -> bool:
    """Return whether a part has grown beyond the totals of a reset that the part does not show."""
    total_up, total_down, up_reset, down_reset, *_ = _merge_parts(entry)
    return bool((total_up > up or total_down > down) and (up_reset < up or down_reset < down))


def reset_total(entry: Entry) -> int:
    """Return the sum of a part's increments and decrements that resets have undone."""
    part = _merge_parts(entry)
    return int(part[UP_RESET] + part[DOWN_RESET])


def _is_marked(entry: Entry) -> bool:
    """Return whether the part has a takeover mark."""
    return any(len(write[PAYLOAD]) > UNMARKED_LENGTH for write in entry)


def _merge_parts(entry: Entry) -> Part:
    """Merge the concurrent payloads of a part. Totals only grow, so the maximum is the latest."""
    parts = [payload for _, _, _, payload in entry]
    totals = tuple(map(max, zip((0, 0, 0, 0), *(part[:TAKEOVERS] for part in parts), strict=True)))
    takeovers = {mark for part in parts for marks in part[TAKEOVERS:] for mark in marks}
    return (*totals, tuple(sorted(takeovers))) if takeovers else totals


def _check_takeover_marks(takeovers: Any) -> tuple[TakeoverMark, ...]:
    """Validate untrusted takeover marks. Raises `CrdtError` if they are malformed."""
    if type(takeovers) is not list or not takeovers:
        raise CrdtError("malformed counter: expected a non-empty list of takeover marks")
    for takeover in takeovers:
        owner, *totals = takeover if type(takeover) is list and takeover else [None]
        if type(owner) is not str or not owner or len(totals) != 4:
            raise CrdtError("malformed counter: invalid takeover mark")
        if not all(type(total) is int and 0 <= total <= MAX_COUNTER_TOTAL for total in totals):
            raise CrdtError("malformed counter: takeover mark out of range")
    marks = [tuple(takeover) for takeover in takeovers]
    if marks != sorted(set(marks)):
        raise CrdtError("malformed counter: takeover marks out of order")
    return tuple(marks)


class _Row(NamedTuple):
    """One replica's totals in a bounded counter."""

    increments: int = 0
    decrements: int = 0
    transfers: tuple[tuple[str, int], ...] = ()
    """The total transferred to each recipient, sorted by recipient."""

    def with_transfer(self, recipient: str, amount: int) -> _Row:
        totals = dict(self.transfers)
        totals[recipient] = totals.get(recipient, 0) + amount
        return self._replace(transfers=tuple(sorted(totals.items())))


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

    @value_mutator()
    def increment(self, n: int = 1) -> Delta:
        """Add `n` to the value and to this replica's rights, and return the delta.

        Raises:
            TypeError: `n` is not an int.
            ValueError: `n` is negative.
            OutOfRange: A total would exceed 63 bits.
        """
        check_amount(n)
        row = self._own_row()
        check_total(row.increments + n, self.value + n)
        return self._write_row(row._replace(increments=row.increments + n))

    @value_mutator(if_reentrant=REJECT_IF_REENTRANT)
    def decrement(self, n: int = 1) -> Delta:
        """Subtract `n` from the value and from this replica's rights, and return the delta.

        Raises:
            InsufficientRights: `n` exceeds `rights`.
            TypeError: `n` is not an int.
            ValueError: `n` is negative.
        """
        check_amount(n)
        row = self._own_row()
        self._require_rights(n)
        check_total(row.decrements + n)
        return self._write_row(row._replace(decrements=row.decrements + n))

    @value_mutator(if_reentrant=REJECT_IF_REENTRANT)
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
        self._require_rights(n)
        row = self._own_row().with_transfer(to, n)
        check_total(dict(row.transfers)[to])
        return self._write_row(row)

    @value_mutator(if_reentrant=REJECT_IF_REENTRANT)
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
        row = _merge_rows(self._entry(key)).with_transfer(self.replica, rights)
        return self._write(self._prefix + key, tuple(row))

    def replicas(self) -> list[str]:
        """Return the sorted names of all replicas that have or had rights."""
        rows = self._rows()
        return sorted({*rows, *(to for row in rows.values() for to, _ in row.transfers)})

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
        up, down, transfers = entry[0][PAYLOAD] if len(entry) == 1 else _merge_rows(entry)
        own_rights = up - down - sum([amount for _, amount in transfers])
        return (VALUE, up - down), (name.decode(), own_rights), *transfers

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """Validate an untrusted `_Row`, whose transfers must be sorted by recipient."""
        try:
            up, down, transfers = payload
            totals = dict(transfers)
            recipients = [check_replica(to) for to, _ in transfers]
        except (TypeError, ValueError):
            raise CrdtError("malformed bounded counter") from None
        numbers = (up, down, *totals.values())
        if recipients != sorted(totals) or not all(type(n) is int for n in numbers):
            raise CrdtError("malformed bounded counter")
        if min(numbers) < 0 or max(numbers) > MAX_COUNTER_TOTAL:
            raise CrdtError("malformed bounded counter: total out of range")
        return up, down, tuple(totals.items())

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
    up = down = 0
    totals: dict[str, int] = {}
    # A transfer to the row's writer is an inheritance, because a replica never transfers to itself.
    heirs = [writer for _, writer, _, (_, _, transfers) in entry if writer in dict(transfers)]
    for _, writer, _, (row_up, row_down, transfers) in entry:
        up, down = max(up, row_up), max(down, row_down)
        for recipient, amount in transfers:
            if recipient != writer or writer == heirs[0]:
                totals[recipient] = max(amount, totals.get(recipient, 0))
    return _Row(up, down, tuple(sorted(totals.items())))
