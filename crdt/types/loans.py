"""Records in a bounded counter's rows which rights belong to a member that may return.

A loan names the replica that holds the rights, and the data directory that owns them. The holder
may spend them after its own rights.

A separate table of loans could arrive without the rights that it describes, and would outlive a
dropped or erased counter. A row therefore stores each `Loan` as a transfer of zero, with the fields
in the recipient's name. Earlier releases keep such a transfer, and it changes none of their sums.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

Transfers = tuple[tuple[str, int], ...]

SETTLED = ""
"""Replaces the holder for the rights that have been spent, or have reached their owner."""

_ENCODED_LOAN = re.compile(r"\x00([0-9]{1,30}) ([0-9]{1,30}) ([^ ]+) (.*)", re.DOTALL)


class Account(NamedTuple):
    """The rights that one holder has on loan from one owner."""

    holder: str
    owner: str


class Loan(NamedTuple):
    """The totals that a row has moved from its own account with an owner to another account.

    The entry for the row's own account has the rights that were first put on loan in this row.
    """

    promised: int = 0
    """The row's replica can no longer spend this amount."""
    transferred: int = 0
    """The part of `promised` that the holder has received."""

    @property
    def pending(self) -> int:
        """The amount that is promised, but not transferred yet."""
        return max(0, self.promised - self.transferred)


def split_loans(transfers: Iterable[tuple[str, int]]) -> tuple[Transfers, dict[Account, Loan]]:
    """Separate the real transfers from the loans, and merge the versions of each loan."""
    real = []
    loans: dict[Account, Loan] = {}
    for recipient, amount in transfers:
        match = None if amount else _ENCODED_LOAN.fullmatch(recipient)
        if match is None:
            real.append((recipient, amount))
            continue
        promised, transferred, owner, holder = match.groups()
        account = Account(holder, owner)
        known = loans.get(account, Loan())
        loans[account] = Loan(
            max(known.promised, int(promised)), max(known.transferred, int(transferred))
        )
    return tuple(real), loans


def join_loans(transfers: Transfers, loans: Mapping[Account, Loan]) -> Transfers:
    """Return the stored form of `transfers` and `loans`."""
    encoded = [
        (f"\0{loan.promised} {loan.transferred} {account.owner} {account.holder}", 0)
        for account, loan in loans.items()
    ]
    return tuple(sorted([*transfers, *encoded]))


def recipient_of(name: str) -> str:
    """Return the replica that benefits from the stored transfer to `name`."""
    match = _ENCODED_LOAN.fullmatch(name)
    return name if match is None else match[4]
