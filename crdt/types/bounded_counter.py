"""A counter that never drops below zero, on any replica and during any partition.

A replica may decrement up to its rights without coordination. An increment creates rights on the
replica that makes it, and a transfer moves rights to a different replica.

Each replica writes only its own part, a `_Row` whose totals only grow. A replica's rights are its
increments and incoming transfers, minus its decrements and outgoing transfers, but at least 0. A
replica that has seen every update reads the sum of all rights, which is never negative. If it sees
a decrement before the increment that allowed it, it clamps to 0.

The only exception to the single writer is `inherit`, which writes the part of a stopped replica.

Reference: Balegas et al., "Extending eventually consistent cloud databases for enforcing numeric
invariants" (2015).
"""

from __future__ import annotations

from typing import NamedTuple

from coterie.crdt.core.errors import CrdtError, InsufficientRights
from coterie.crdt.core.fragment import PAYLOAD, Entry, Payload
from coterie.crdt.core.kernel import check_replica
from coterie.crdt.core.mutation_lock import REJECT_IF_REENTRANT, value_mutator

from .counter import MAX_COUNTER_TOTAL, VALUE, Counter, Terms, check_amount, check_total
from .replicated import Delta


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

    The value is divided among the replicas as rights. A replica can decrement or transfer only as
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
        """Take the rights of `replica`, which must have stopped writing, and return the delta.

        If several replicas inherit concurrently, only one keeps the rights after they merge. Rights
        can be spent twice if a losing replica decremented before the merge, or if `replica` made
        decrements that this replica has not seen. A replica inherits at most 2**63 - 1 rights from
        `replica`, which keeps the rest.
        """
        rights = self.rights_of(replica)
        if not rights or replica == self.replica:
            return self._change([])
        key = replica.encode()
        row = _merge_rows(self._entry(key))
        amount = min(rights, MAX_COUNTER_TOTAL - dict(row.transfers).get(self.replica, 0))
        if not amount:
            return self._change([])
        return self._write(self._prefix + key, tuple(row.with_transfer(self.replica, amount)))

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
