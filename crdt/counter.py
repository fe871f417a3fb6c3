"""Counters that count every change exactly once, also across resets.

A counter consists of *parts*, one leaf each, and each part has one writer. The payload is the
writer's totals so far. Totals only grow, so concurrent payloads of a leaf are joined with max,
number by number. A part is named after its replica, except that a `PNCounter` in a cluster has one
part for each lane (`lanes.py`).

A `PNCounter` also keeps how much of each total resets have seen; its value is the sum of the rest.
So a reset subtracts exactly the changes that it has seen, concurrent increments survive, and two
concurrent resets subtract nothing twice. In return, a leaf stays as a tombstone when all of it was
reset, until garbage collection.

**Take-over marks.** Releases up to 0.3.0 added the parts of exited replicas to a running replica's
part, and marked each such part with the range of the totals to which it had gone. No marks are
written any more, but stored ones are still read: a marked part counts what is left of it, less what
is visible in those ranges.

**A `BoundedCounter` is never below zero**, on any replica, in any partition. Its value is divided
among the replicas as *rights*. A replica may subtract as much as it has rights to, without
coordination. An increment creates rights at the replica that makes it, and a transfer passes them
to another. A leaf is written by its replica alone: `(added, taken, [(replica, transferred to it),
…])`, totals that only grow. The rights of a replica are what it added and received, less what it
took and transferred, and at least 0. A replica that has seen all changes gets the sum of all
rights, which is not negative; one that has seen a decrement before the increment that allowed it
reads 0.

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
from .mutation_lock import REFUSED, changes
from .replicated import Delta, Replicated
from .schema import Kind

LIMIT = 2**63 - 1
"""The greatest total or value: 63 bits fit a signed integer in every language and database. All
replicas need the same limit, because they refuse payloads beyond it.
"""

Part = tuple[Any, ...]
"""The payload of one replica: (up, down, up seen by resets, down seen by resets), and, if others
have taken it over, a tuple of `Place`s."""

Place = tuple[str, int, int, int, int]
"""Where a part has gone: the replica that took it over, the total of its increments before that,
how many it added, and both for decrements.
"""

FEW_PARTS = 8
"""The maximum number of parts that a read adds up. A counter with more parts caches its sums."""

VALUE, MAGNITUDE = 0, 1
"""The sums that every counter has: its value, and all its changes regardless of their direction."""

Terms = Iterable[tuple[Hashable, int]]
"""What one part contributes to the sums of its counter, each amount with the name of its sum."""


def check_amount(n: int) -> None:
    """`TypeError` unless an amount is an int, `ValueError` when it is negative."""
    if type(n) is not int:
        raise TypeError(f"the amount is an int, not {type(n).__name__}")
    if n < 0:
        raise ValueError(f"the amount must not be negative, it is {n}")


def check_total(*totals: int) -> None:
    """`OutOfRange` when a total is beyond `LIMIT`."""
    for total in totals:
        if not -LIMIT <= total <= LIMIT:
            raise OutOfRange("a counter's total cannot pass 63 bits")


class Sums:
    """The sums over the parts of one counter, adjusted for each part that changes."""

    __slots__ = ("_entries", "_kind", "_parts", "_start", "marked", "of", "taken_over")

    def __init__(self, kind: type[Counter], entries: Mapping[bytes, Entry], prefix: bytes) -> None:
        self._kind = kind
        self._entries = entries
        self._start = len(prefix)
        self._parts: dict[bytes, Entry] = {}
        self.of: dict[Hashable, int] = {VALUE: 0, MAGNITUDE: 0}
        self.marked: dict[bytes, None] = {}
        """The keys of the parts with take-over marks."""
        self.taken_over: int | None = 0
        """How much of the marked parts also counts elsewhere, or None if that is not computed."""

    def __len__(self) -> int:
        return len(self._parts)

    def update(self, key: bytes) -> None:
        """Account for the current state of a part."""
        kind, name, sums = self._kind, key[self._start :], self.of
        before, after = self._parts.pop(key, ()), self._entries.get(key, ())
        if after and kind.visible(after):
            self._parts[key] = after
        else:
            after = ()
        for sign, entry in ((-1, before), (1, after)):
            for which, amount in kind._terms(name, entry) if entry else ():
                sums[which] = sums.get(which, 0) + sign * amount
        # Marks refer only to parts that are named after a replica.
        if key in self.marked or (self.marked and SEPARATOR not in name):
            self.marked.pop(key, None)
            self.taken_over = None
        if after and issubclass(kind, PNCounter) and len(_joined(after)) > 4:
            self.marked[key], self.taken_over = None, None


class Counter(Replicated):
    """The base class of counters, which consist of parts."""

    __slots__ = ("_magnitude", "_part")

    def forget(self) -> None:
        """Forget what is known of the keys."""
        super().forget()
        self._magnitude = (-1, 0)
        self._part: tuple[str | None, bytes] = ("", b"")

    @classmethod
    def check_key(cls, key: bytes) -> Kind:
        """The name of the replica whose part it is."""
        try:
            if key.decode():
                return cls
        except UnicodeDecodeError:
            pass
        raise CrdtError(f"malformed {cls.NAME}: a part without a replica")

    @staticmethod
    @abstractmethod
    def _terms(name: bytes, entry: Entry) -> Terms:
        """Return what the part of this name contributes to the sums."""

    def _parts(self) -> Sums | list[bytes]:
        """Return the cached sums, or the keys of the parts if there are only a few."""
        kernel = self._kernel
        if not self._prefix and len(kernel.entries) <= FEW_PARTS:
            return [*kernel.entries]
        make = partial(Sums, type(self), kernel.entries, self._prefix)
        return kernel.order.aggregate(self._prefix, make, FEW_PARTS)

    def _sum(self, which: Hashable) -> int:
        """Return one of the sums over all parts."""
        parts = self._parts()
        if isinstance(parts, Sums):
            return parts.of.get(which, 0)
        entries, start = self._kernel.entries, len(self._prefix)
        terms = (self._terms(key[start:], entries.get(key, ())) for key in parts)
        return sum([amount for each in terms for name, amount in each if name == which])

    def _magnitude_at_last_merge(self) -> int:
        """Return the sum of all changes, up and down, as of the last merge or later."""
        joined, magnitude = self._magnitude
        if joined != self._kernel.joined:
            joined = self._kernel.joined
            magnitude = self._sum(MAGNITUDE)
            self._magnitude = joined, magnitude
        return magnitude


class GCounter(Counter):
    """A number that every replica can raise, and none can lower.

    >>> a, b = GCounter("a"), GCounter("b")
    >>> change = a.increment(5)
    >>> change_of_b = b.increment(2)
    >>> b.merge(change), b.value
    (True, 7)
    """

    KIND = 1
    NAME = "gcounter"
    __slots__ = ()

    @changes()
    def increment(self, n: int = 1) -> Delta:
        """Add `n`. `ValueError` when n < 0 or the total would pass 63 bits; nothing is changed
        then.
        """
        check_amount(n)
        if n == 0:
            return self._change([])
        full = self._prefix + self.replica.encode()
        entry = self._kernel.entries.get(full, ())
        mine = self._total(entry)
        if self._magnitude_at_last_merge() + mine + n > LIMIT:  # an upper bound of the new value
            check_total(self.value + n)
        return self._write(full, mine + n)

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
        """The increments of one replica."""
        return max((payload for _, _, _, payload in entry), default=0)

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """The payload is the total of one replica."""
        if type(payload) is not int or not 0 <= payload <= LIMIT:
            raise CrdtError("malformed gcounter")
        return payload


class PNCounter(Counter):
    """A number that every replica can raise, lower and reset.

    >>> a = PNCounter("a")
    >>> change = a.increment(5)
    >>> b = a.fork("b")
    >>> change = b.reset()  # it has seen the 5 ...
    >>> change = a.increment(2)  # ... and not the 2, which is concurrent
    >>> a.merge(b), a.value
    (True, 2)
    """

    KIND = 2
    NAME = "counter"
    __slots__ = ()

    @changes()
    def increment(self, n: int = 1) -> Delta:
        """Add `n`. `ValueError` when n < 0 or a total would pass 63 bits; nothing is changed
        then.
        """
        return self._add(n, 0)

    @changes()
    def decrement(self, n: int = 1) -> Delta:
        """Subtract `n`. `ValueError` when n < 0 or a total would pass 63 bits; nothing is changed
        then.
        """
        return self._add(0, n)

    @changes()
    def reset(self) -> Delta:
        """Subtract exactly the changes that this replica has seen."""
        keys = [self._prefix + key for key in self._keys()]
        return self._change(*self._kernel.removal(keys))

    @property
    def value(self) -> int:
        """The sum of the changes that no reset has seen."""
        parts, entries, value = self._parts(), self._kernel.entries, 0
        if isinstance(parts, Sums):
            if parts.taken_over is None:
                marked = [_joined(entries.get(key, ())) for key in [*parts.marked]]
                parts.taken_over = sum(self._shown_elsewhere(p) for p in marked if len(p) > 4)
            return parts.of[VALUE] - parts.taken_over
        for key in parts:
            entry = entries.get(key, ())
            part = entry[0][3] if len(entry) == 1 else _joined(entry)
            value += part[0] - part[2] - part[1] + part[3]
            if len(part) > 4:
                value -= self._shown_elsewhere(part)
        return value

    def _shown_elsewhere(self, part: Part) -> int:
        """How much of a part counts at the replicas that took it over."""
        shown = 0
        for replica, up_from, up_by, down_from, down_by in part[4]:
            up, down, up_reset, down_reset, *_ = _joined(self._entry(replica.encode()))
            shown += max(0, min(up, up_from + up_by) - max(up_reset, up_from))
            shown -= max(0, min(down, down_from + down_by) - max(down_reset, down_from))
        return shown

    def _own_key(self) -> bytes:
        """Return the key of the part that this replica increments.

        A part with a take-over mark is left alone: a member of release 0.3.0 has added it to its
        own.
        """
        kernel, lanes = self._kernel, self._kernel.lanes
        if lanes is None:
            key = self._prefix + self.replica.encode()
            while len(_joined(kernel.entries.get(key, ()))) > 4:
                key += b"+"
            return key
        lanes.used, start = lanes.lane, self._prefix + lanes.prefix()
        for key in kernel.order.listed(start, after_prefix(start)):
            if len(_joined(kernel.entries[key])) == 4:
                return key
        return self._prefix + lanes.new_part()

    @staticmethod
    def _terms(name: bytes, entry: Entry) -> Terms:  # noqa: ARG004
        up, down, up_reset, down_reset, *_ = entry[0][3] if len(entry) == 1 else _joined(entry)
        return (VALUE, up - up_reset - down + down_reset), (MAGNITUDE, up + down)

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """The payload is a `Part`, whose totals are not below what resets have seen of them."""
        places: Any = ()
        if type(payload) is list and len(payload) == 5:
            *payload, places = payload
            places = _checked(places)
        numbers = (
            type(payload) is list and len(payload) == 4 and all(type(n) is int for n in payload)
        )
        if not numbers or not (
            0 <= payload[2] <= payload[0] <= LIMIT and 0 <= payload[3] <= payload[1] <= LIMIT
        ):
            raise CrdtError("malformed counter")
        return (*payload, places) if places else tuple(payload)

    @classmethod
    def visible(cls, entry: Entry) -> bool:
        """Whether a change is left that no reset has seen, or the part was taken over."""
        part = entry[0][3] if len(entry) == 1 else _joined(entry)
        return part[0] != part[2] or part[1] != part[3] or len(part) > 4

    @classmethod
    def taken_back(cls, entry: Entry) -> Payload:
        """The part marked as seen by a reset as a whole, so that only later changes count."""
        up, down, *_ = _joined(entry)
        return up, down, up, down  # the replicas that took the part over are reset in this change

    def _add(self, up: int, down: int) -> Delta:
        if type(up) is not int or type(down) is not int or up + down < 1:
            check_amount(up)
            check_amount(down)
            return self._change([])
        kernel = self._kernel
        lane = None if kernel.lanes is None else kernel.lanes.lane
        cached_lane, full = self._part
        entry = kernel.entries.get(full, ())
        part = entry[0][3] if len(entry) == 1 else _joined(entry)
        if lane is not cached_lane or len(part) > 4 or (part[0] == part[2] and part[1] == part[3]):
            full = self._own_key()
            part = _joined(kernel.entries.get(full, ()))
            self._magnitude, self._part = (-1, 0), (lane, full)
        raised, lowered, up_reset, down_reset = part
        raised += up
        lowered += down
        if raised > LIMIT or lowered > LIMIT:
            raise OutOfRange("a counter's total cannot pass 63 bits")
        joined, magnitude = self._magnitude
        if joined != kernel.joined:
            magnitude = self._magnitude_at_last_merge()
        if magnitude + raised + lowered > LIMIT:
            value = self.value  # beyond the range if replicas added much concurrently
            check_total(max(0, value + up) if up else min(0, value - down))
        return self._write(full, (raised, lowered, up_reset, down_reset))


def _joined(entry: Entry) -> Part:
    """The join of concurrent payloads: each number only grows, so the greatest is the latest."""
    parts = [payload for _, _, _, payload in entry]
    numbers = tuple(map(max, zip((0, 0, 0, 0), *(part[:4] for part in parts), strict=True)))
    places = {place for part in parts for place in part[4:] for place in place}
    return (*numbers, tuple(sorted(places))) if places else numbers


def _checked(places: Any) -> tuple[Place, ...]:
    """The places of a part that was taken over; `CrdtError` when they are malformed."""
    if type(places) is not list or not places:
        raise CrdtError("malformed counter: no places")
    for place in places:
        if type(place) is not list or len(place) != 5 or type(place[0]) is not str or not place[0]:
            raise CrdtError("malformed counter: a place that is none")
        numbers = place[1:]
        if not all(type(n) is int and 0 <= n <= LIMIT for n in numbers):
            raise CrdtError("malformed counter: a place out of range")
    tuples = [tuple(place) for place in places]
    if tuples != sorted(set(tuples)):
        raise CrdtError("malformed counter: places out of order")
    return tuple(tuples)


class _Row(NamedTuple):
    """One replica's totals."""

    added: int = 0
    taken: int = 0
    handed: tuple[tuple[str, int], ...] = ()


class BoundedCounter(Counter):
    """A number that is never below zero.

    >>> a = BoundedCounter("a")
    >>> change = a.increment(5)
    >>> b = a.fork("b")
    >>> b.rights  # so a decrement would raise InsufficientRights
    0
    >>> b.merge(a.transfer(2, "b")), b.rights, a.rights
    (True, 2, 3)
    >>> change = b.decrement(2)
    >>> b.value
    3
    """

    KIND = 3
    NAME = "bounded"
    __slots__ = ()

    @changes()
    def increment(self, n: int = 1) -> Delta:
        """Add `n`, and get as many rights. `ValueError` when n < 0 or a total would pass 63 bits;
        nothing is changed then.
        """
        check_amount(n)
        mine = self._mine()
        check_total(mine.added + n, self.value + n)
        return self._set(mine._replace(added=mine.added + n))

    @changes(answer=REFUSED)
    def decrement(self, n: int = 1) -> Delta:
        """Subtract `n`. `InsufficientRights` when that is more than `rights`, `ValueError` when
        n < 0; nothing is changed then.
        """
        check_amount(n)
        mine = self._mine()
        self._spend(n)
        check_total(mine.taken + n)
        return self._set(mine._replace(taken=mine.taken + n))

    @changes(answer=REFUSED)
    def transfer(self, n: int, to: str) -> Delta:
        """Pass `n` rights to the replica `to`, in a cluster to the member of that name; a transfer
        to itself changes nothing.
        `InsufficientRights` when `n` is more than `rights`, `ValueError` when n < 0 or `to` cannot
        be the name of a replica; nothing is changed then.
        """
        check_amount(n)
        to = self._kernel.replica_of(check_replica(to))
        if to == self.replica:
            return self._change([])
        mine = self._mine()
        self._spend(n)
        handed = dict(mine.handed)
        handed[to] = handed.get(to, 0) + n
        check_total(handed[to])
        return self._set(mine._replace(handed=tuple(sorted(handed.items()))))

    @changes(answer=REFUSED)
    def inherit(self, replica: str) -> Delta:
        """Take the rights of a replica that makes no further changes.

        Of several that do so at the same time, one keeps the rights when they have merged. What the
        others subtracted before, or the ended one without being seen here, can be subtracted twice.
        """
        left = self.rights_of(replica)
        if not left or replica == self.replica:
            return self._change([])
        key = replica.encode()
        row = _joined_row(self._entry(key))
        handed = dict(row.handed)
        handed[self.replica] = handed.get(self.replica, 0) + left
        row = row._replace(handed=tuple(sorted(handed.items())))
        return self._write(self._prefix + key, tuple(row))

    def replicas(self) -> list[str]:
        """The replicas that have or had rights."""
        rows = self._rows()
        return sorted({*rows, *(to for row in rows.values() for to, _ in row.handed)})

    @property
    def rights(self) -> int:
        """The amount that this replica may subtract or transfer."""
        return self.rights_of(self.replica)

    def rights_of(self, replica: str) -> int:
        """The amount that a replica may subtract, as far as this one knows."""
        return max(0, self._sum(replica))

    @property
    def value(self) -> int:
        """The increments less the decrements that this replica has seen, and at least 0."""
        return max(0, self._sum(VALUE))

    @staticmethod
    def _terms(name: bytes, entry: Entry) -> Terms:
        """Return the change of the value, and of the rights of each replica, by its name."""
        added, taken, handed = entry[0][3] if len(entry) == 1 else _joined_row(entry)
        kept = added - taken - sum([amount for _, amount in handed])
        return (VALUE, added - taken), (name.decode(), kept), *handed

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """The payload is a `_Row`, with the transfers in order of names."""
        try:
            added, taken, handed = payload
            totals = dict(handed)
            names = [check_replica(to) for to, _ in handed]
        except (TypeError, ValueError):
            raise CrdtError("malformed bounded counter") from None
        numbers = (added, taken, *totals.values())
        if names != sorted(totals) or not all(type(n) is int for n in numbers):
            raise CrdtError("malformed bounded counter")
        if not 0 <= min(numbers) <= max(numbers) <= LIMIT:
            raise CrdtError("malformed bounded counter: a total out of range")
        return tuple(_Row(added, taken, tuple(totals.items())))

    def _spend(self, n: int) -> None:
        if n > (rights := self.rights):
            raise InsufficientRights(
                f"there are rights to {rights} here, not to {n}:"
                " a replica that has more can transfer them"
            )

    def _mine(self) -> _Row:
        """This replica's totals."""
        return _joined_row(self._entry(self.replica.encode()))

    def _set(self, row: _Row) -> Delta:
        return self._write(self._prefix + self.replica.encode(), tuple(row))

    def _rows(self) -> dict[str, _Row]:
        return {key.decode(): _joined_row(self._entry(key)) for key in self._keys()}


def _joined_row(entry: Entry) -> _Row:
    """The join of concurrent payloads: each total only grows, so the greatest is the latest. What
    replicas inherited at the same time counts for the first of them.
    """
    joined = _Row()
    heirs = [writer for _, writer, _, (_, _, handed) in entry if writer in dict(handed)]
    for _, writer, _, (added, taken, handed) in entry:
        totals = dict(joined.handed)
        counted = [gift for gift in handed if gift[0] != writer or writer == heirs[0]]
        totals |= {to: max(n, totals.get(to, 0)) for to, n in counted}
        joined = _Row(
            max(joined.added, added), max(joined.taken, taken), tuple(sorted(totals.items()))
        )
    return joined
