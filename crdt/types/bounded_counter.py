"""A counter that never drops below zero, on any replica and during any partition.

A replica may decrement up to its rights without coordination. An increment creates rights on the
replica that makes it, and a transfer moves rights to a different replica.

Each replica writes only its own part, a `_Row` whose totals only grow. A replica's rights are its
increments and incoming transfers, minus its decrements and outgoing transfers, but at least 0. A
replica that has seen every update reads the sum of all rights, which is never negative. If it sees
a decrement before the increment that allowed it, it clamps to 0.

The only exception to the single writer is `inherit`, which writes the part of a stopped replica.

In a cluster, a row also records which of the transferred rights are on loan (`loans.py`).

All types share the merge, `Kernel.join` in `crdt/core/kernel.py`, to which this type adds only the
rule that concurrent writes of a row are read as one row with the greatest totals (`_merge_rows`).

Reference: Balegas et al., "Extending eventually consistent cloud databases for enforcing numeric
invariants" (2015).
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Mapping
from functools import lru_cache
from itertools import chain
from typing import NamedTuple

from coterie.crdt.core.errors import CrdtError, InsufficientRights
from coterie.crdt.core.fragment import PAYLOAD, Entry, Payload
from coterie.crdt.core.kernel import check_replica
from coterie.crdt.core.mutation_lock import REJECT_IF_REENTRANT, value_mutator

from .counter import MAX_COUNTER_TOTAL, VALUE, Counter, Terms, check_amount, check_total
from .loans import SETTLED, Account, Loan, Transfers, join_loans, recipient_of, split_loans
from .replicated import Delta

MAX_PASSED_LOANS = 256
"""An heir takes over only this many of the largest loans, because some owners never return."""

_BORROWED, _PROMISED_BY, _PROMISED_TO = range(3)
"""Together with a replica, these name the sums of its loans and of the pending promises."""


class _Row(NamedTuple):
    """One replica's totals in a bounded counter."""

    increments: int = 0
    decrements: int = 0
    transfers: Transfers = ()
    """The total transferred to each recipient, and the encoded loans, sorted by recipient."""

    @property
    def loans(self) -> dict[Account, Loan]:
        return split_loans(self.transfers)[1]

    def room_for(self, recipient: str) -> int:
        """Return how much more can be transferred to `recipient` without an overflow."""
        return MAX_COUNTER_TOTAL - dict(self.transfers).get(recipient, 0)

    def with_loans(self, changes: Mapping[Account, Loan]) -> _Row:
        """Return the row with `changes` added to the totals of its loans."""
        transfers, loans = split_loans(self.transfers)
        for account, change in changes.items():
            promised, transferred = loans.get(account, Loan())
            loans[account] = Loan(promised + change.promised, transferred + change.transferred)
        return self._replace(transfers=join_loans(transfers, loans))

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
        row = self._row_for_spending(n)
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
        row = self._row_for_spending(n).with_transfer(to, n)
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
        return self._hand_over(replica, self.replica)

    def replicas(self) -> list[str]:
        """Return the sorted names of all replicas that have or had rights."""
        rows = self._rows()
        recipients = (to for row in rows.values() for to, _ in split_loans(row.transfers)[0])
        return sorted({*rows, *recipients})

    @property
    def rights(self) -> int:
        """The amount that this replica may subtract or transfer."""
        return self._rights_of(self.replica)

    def rights_of(self, replica: str) -> int:
        """Return the rights of `replica`, as far as this replica knows.

        In a cluster, `replica` can also be the name of a member, even of one that has failed.
        """
        return self._rights_of(self._kernel.last_replica_of(replica))

    def _rights_of(self, replica: str) -> int:
        return max(0, self._sum(replica))

    @property
    def value(self) -> int:
        """The increments minus the decrements that this replica has seen, but at least 0."""
        return max(0, self._sum(VALUE))

    @staticmethod
    def _terms(name: bytes, entry: Entry) -> Terms:
        """Return the part's contribution to the value, and to each replica's rights by name."""
        up, down, transfers = entry[0][PAYLOAD] if len(entry) == 1 else _merge_rows(entry)
        replica = name.decode()
        transfer_terms = _transfer_terms(replica, transfers) if transfers else ()
        return (VALUE, up - down), (replica, up - down), *transfer_terms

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

    def _row_for_spending(self, n: int) -> _Row:
        """Return this replica's row, with the loans settled that spending `n` rights uses up."""
        if n > (rights := self.rights):
            raise InsufficientRights(
                f"this replica has rights to {rights}, but needs {n}:"
                " transfer rights from a replica that has more"
            )
        row = self._own_row()
        uncovered = self._sum((_BORROWED, self.replica)) - (rights - n)
        if uncovered <= 0:
            return row
        settled = {}
        for owner, debt in self._debts(self.replica, [account.owner for account in row.loans]):
            amount = min(debt, uncovered)
            settled[Account(SETTLED, owner)] = Loan(amount, amount)
            uncovered -= amount
            if not uncovered:
                break
        return row.with_loans(settled)

    def _own_row(self) -> _Row:
        return _merge_rows(self._entry(self.replica.encode()))

    def _write_row(self, row: _Row) -> Delta:
        return self._write(self._prefix + self.replica.encode(), tuple(row))

    def _rows(self) -> dict[str, _Row]:
        return {key.decode(): _merge_rows(self._entry(key)) for key in self._keys()}

    # Loans, which only `gossip/counters` creates.

    def _debts(self, holder: str, likely_owners: Iterable[str] = ()) -> Iterator[tuple[str, int]]:
        """Yield each owner whose rights `holder` has on loan, with the amount.

        The rows are searched only if the loans of `likely_owners` are not enough.
        """
        remaining = self._sum((_BORROWED, holder))
        if remaining <= 0:
            return
        seen = set()
        for owner in chain(likely_owners, self._owners(holder)):
            if owner not in seen and (debt := self._sum(Account(holder, owner))) > 0:
                yield owner, debt
                remaining -= debt
                if remaining <= 0:
                    return
            seen.add(owner)

    def _owners(self, holder: str) -> Iterator[str]:
        for row in self._rows().values():
            yield from (account.owner for account in row.loans if account.holder == holder)

    def _hand_over(
        self, replica: str, heir: str, owner: str = "", limit: int = MAX_COUNTER_TOTAL
    ) -> Delta:
        """Transfer up to `limit` rights of `replica` to `heir`, together with their loans.

        If `owner` is given, the rights that are not on loan yet become a loan of `owner`.
        """
        rights = min(self._rights_of(replica), limit)
        if not rights or heir == replica:
            return self._change([])
        key = replica.encode()
        row = _merge_rows(self._entry(key))
        remaining = min(rights, row.room_for(heir))
        if not remaining:
            return self._change([])
        row = row.with_transfer(heir, remaining)
        passed = {}
        largest_first = sorted(self._debts(replica), key=lambda debt: -debt[1])
        for lender, debt in largest_first[:MAX_PASSED_LOANS]:
            if amount := min(debt, remaining):
                passed[Account(heir, lender)] = Loan(amount, amount)
                remaining -= amount
        row = row.with_loans(passed)
        if owner and remaining:
            loan = Loan(remaining, remaining)
            row = row.with_loans({Account(replica, owner): loan, Account(heir, owner): loan})
        return self._write(self._prefix + key, tuple(row))

    def _promise_loans(self, recipients: Mapping[str, str]) -> bool:
        """Promise the loan of each owner in `recipients` to its replica. Return whether any was.

        The rights stay on loan until the recipient promises them to itself, because the recipient
        may leave before they arrive.
        """
        rights = self.rights
        row = self._own_row()
        changes = {}
        for owner, recipient in recipients.items():
            debt = self._sum(Account(self.replica, owner))
            if debt <= 0:
                continue
            amount = 0 if recipient == self.replica else min(debt, rights, row.room_for(recipient))
            rights -= amount
            if amount:
                changes[Account(recipient, owner)] = Loan(promised=amount)
            if rest := debt - amount:
                changes[Account(SETTLED, owner)] = Loan(rest, rest)
        if changes:
            self._write_row(row.with_loans(changes))
        return bool(changes)

    def _keep_promises(self, replica: str) -> None:
        """Complete the transfers that `replica` has promised.

        If a crash has lost a promise, the heir takes the promised rights. The promise may still
        arrive from another member later, and is then cancelled because no rights are left.
        """
        promised = self._promised_by(replica)
        if not promised:
            return
        available = max(0, self._sum(replica) + promised)
        key = replica.encode()
        row = _merge_rows(self._entry(key))
        changes = {}
        for account, loan in row.loans.items():
            amount = min(loan.pending, available, row.room_for(account.holder))
            changes[account] = Loan(promised=amount - loan.pending, transferred=amount)
            if amount:
                available -= amount
                row = row.with_transfer(account.holder, amount)
        self._write(self._prefix + key, tuple(row.with_loans(changes)))

    def _awaits_return(self, owner: str) -> bool:
        """Return whether another replica holds rights of `owner`, or has promised rights here."""
        holders = (name for name in self.replicas() if name != self.replica)
        return self._promised_to(self.replica) > 0 or any(
            self._sum(Account(holder, owner)) > 0 and self.rights_of(holder) for holder in holders
        )

    def _needs_heir(self, replica: str) -> bool:
        """Return whether `replica` has rights, including the rights that it has promised."""
        return self._sum(replica) + self._promised_by(replica) > 0

    def _promised_by(self, replica: str) -> int:
        return self._sum((_PROMISED_BY, replica))

    def _promised_to(self, replica: str) -> int:
        return self._sum((_PROMISED_TO, replica))


@lru_cache(maxsize=256)
def _transfer_terms(replica: str, stored: Transfers) -> Terms:
    """Return what the transfers and loans in the row of `replica` contribute to the sums."""
    transfers, loans = split_loans(stored)
    terms: list[tuple[Hashable, int]] = list(transfers)
    terms.append((replica, -sum(amount for _, amount in transfers)))
    for account, loan in loans.items():
        if account.holder != SETTLED:
            terms.append((account, loan.transferred))
            terms.append(((_BORROWED, account.holder), loan.transferred))
        if account.holder != replica:
            terms.append((Account(replica, account.owner), -loan.promised))
            terms.append(((_BORROWED, replica), -loan.promised))
        if loan.pending:
            terms.append((replica, -loan.pending))
            terms.append(((_PROMISED_BY, replica), loan.pending))
            terms.append(((_PROMISED_TO, account.holder), loan.pending))
    return tuple(terms)


def _merge_rows(entry: Entry) -> _Row:
    """Merge the concurrent payloads of a row. Totals only grow, so the maximum is the latest.

    If several replicas inherited the row's rights concurrently, only the first heir counts.
    """
    if len(entry) == 1:
        return _Row(*entry[0][PAYLOAD])
    up = 0
    down = 0
    totals: dict[str, int] = {}
    # A transfer to the row's writer is an inheritance, because a replica never transfers to itself.
    heirs = [writer for _, writer, _, (_, _, transfers) in entry if writer in dict(transfers)]
    for _, writer, _, (row_up, row_down, transfers) in entry:
        up = max(up, row_up)
        down = max(down, row_down)
        for recipient, amount in transfers:
            if writer not in heirs or writer == heirs[0] or recipient_of(recipient) != writer:
                totals[recipient] = max(amount, totals.get(recipient, 0))
    return _Row(up, down, tuple(sorted(totals.items())))
