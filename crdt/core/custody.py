"""Says which process may spend each row of a bounded counter, and sums the rows by process.

A standalone replica holds only its own row. In a cluster, `gossip/counters/heirs.py` also assigns
the rows of the processes that have exited.
"""

from collections.abc import Callable, Hashable, Iterable
from typing import NamedTuple


class Custody(NamedTuple):
    """The right to spend one row."""

    holder: str
    loan: str = ""
    """The lent replica with which the row may return to another member, if any."""


CustodyOf = Callable[[str], Custody]
"""Returns the custody of a row. After any change, a new function replaces the previous function."""


class Balances:
    """The balances of one counter's rows, grouped by their custody."""

    __slots__ = ("custody_of", "rights", "rows", "totals")

    def __init__(self, custody_of: CustodyOf) -> None:
        self.custody_of = custody_of
        self.rows: dict[Custody, dict[str, int]] = {}
        """The balances that are not zero. An overspent row has a negative balance."""
        self.totals: dict[Custody, int] = {}
        """The sum of the balances in each custody."""
        self.rights: dict[str, int] = {}
        """The sum of each holder's balances."""

    def add(self, amounts: Iterable[tuple[Hashable, int]], sign: int = 1) -> None:
        """Add `amounts` to the rows that they name. Names of other sums are not strings."""
        for row, amount in amounts:
            if amount and type(row) is str:
                custody = self.custody_of(row)
                self.rights[custody.holder] = self.rights.get(custody.holder, 0) + sign * amount
                self.totals[custody] = self.totals.get(custody, 0) + sign * amount
                balances = self.rows.setdefault(custody, {})
                balances[row] = balances.get(row, 0) + sign * amount
                if not balances[row]:
                    del balances[row]

    def regrouped(self, custody_of: CustodyOf) -> Balances:
        """Return the same balances, grouped by `custody_of`."""
        regrouped = Balances(custody_of)
        for balances in self.rows.values():
            regrouped.add(balances.items())
        return regrouped

    def held_by(self, holder: str) -> Iterable[tuple[str, int]]:
        """Yield the rows of `holder` with their balances, and the lent rows last."""
        yield from self.rows.get(Custody(holder), {}).items()
        for custody in self.loans_of(holder):
            yield from self.rows[custody].items()

    def loans_of(self, holder: str) -> list[Custody]:
        """Return the custody of each loan that `holder` has received."""
        return [custody for custody in self.rows if custody.loan and custody.holder == holder]
