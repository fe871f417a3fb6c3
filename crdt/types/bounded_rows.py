"""The rows of a bounded counter: their contents, their names and their merge.

Release 0.8.0 also kept loans in the rows, and its stored data must still open. A row has no field
for them, so each such loan poses as a transfer of 0, with its details in the recipient's name.
`gossip/counters/old_loans.py` explains those details, and converts the loans.
"""

import re
from functools import lru_cache
from typing import NamedTuple

from coterie.crdt.core.fragment import PAYLOAD, Entry

from .counter import MAX_COUNTER_TOTAL, Terms

Transfers = tuple[tuple[str, int], ...]

CONTINUED_ROW = re.compile(r"(.+)\+([0-9]{1,18})", re.DOTALL)
"""The rows "a+1" and "a+2" continue the row "a". The name of a member's replica has no plus."""

OLD_LOAN = re.compile(
    r"\x00(?P<promised>[0-9]{1,30}) (?P<sent>[0-9]{1,30}) (?P<owner>[^ ]+) (?P<holder>.*)",
    re.DOTALL,
)
"""The recipient's name in a transfer that stands for a loan of release 0.8.0."""


class Row(NamedTuple):
    """One replica's totals in a bounded counter."""

    increments: int = 0
    decrements: int = 0
    transfers: Transfers = ()
    """The total transferred to each recipient, sorted by recipient."""

    def room_for(self, recipient: str) -> int:
        """Return how much more can be transferred to `recipient` without an overflow."""
        return MAX_COUNTER_TOTAL - dict(self.transfers).get(recipient, 0)

    def with_transfer(self, recipient: str, amount: int) -> Row:
        """Return this row after a further transfer of `amount` to `recipient`."""
        totals = dict(self.transfers)
        totals[recipient] = totals.get(recipient, 0) + amount
        return self._replace(transfers=tuple(sorted(totals.items())))


def continuation_of(name: str) -> str:
    """Return the name of the row that continues the row `name`, and has the same custody."""
    match = CONTINUED_ROW.fullmatch(name)
    return f"{match[1]}+{int(match[2]) + 1}" if match else f"{name}+1"


def merge_rows(entry: Entry) -> Row:
    """Merge the concurrent writes of a row. Totals only grow, so the maximum is the latest.

    Suppose that B and C concurrently inherit the 10 rights of A. Each writes a transfer of 10 to
    itself into A's row, and keeping both transfers would turn 10 rights into 20. Only the first
    such write counts. An entry has its writes in the same order on every replica.
    """
    if len(entry) == 1:
        return Row(*entry[0][PAYLOAD])
    up = 0
    down = 0
    totals: dict[str, int] = {}
    # A transfer to the writer is an inheritance, because a replica never transfers to itself.
    heirs = [writer for _, writer, _, (_, _, transfers) in entry if writer in dict(transfers)]
    for _, writer, _, (row_up, row_down, transfers) in entry:
        up = max(up, row_up)
        down = max(down, row_down)
        is_losing_heir = writer in heirs and writer != heirs[0]
        for recipient, amount in transfers:
            if not (is_losing_heir and _receiving_replica(recipient) == writer):
                totals[recipient] = max(amount, totals.get(recipient, 0))
    return Row(up, down, tuple(sorted(totals.items())))


def _receiving_replica(recipient: str) -> str:
    """Return `recipient`, or the holder of the old loan that it stands for."""
    loan = OLD_LOAN.fullmatch(recipient)
    return recipient if loan is None else loan["holder"]


@lru_cache(maxsize=256)
def transfer_terms(replica: str, stored: Transfers) -> Terms:
    """Return what the transfers in the row of `replica` contribute to the sums."""
    transfers = [(recipient, amount) for recipient, amount in stored if amount]
    # Nobody may spend the rights that release 0.8.0 has promised to return, but not yet sent.
    unsent = sum(max(0, promised - sent) for promised, sent in read_old_loans(stored).values())
    return *transfers, (replica, -sum(amount for _, amount in transfers) - unsent)


def read_old_loans(stored: Transfers) -> dict[tuple[str, str], tuple[int, int]]:
    """Return the latest promised and sent totals of the loans in a row, by holder and owner."""
    loans: dict[tuple[str, str], tuple[int, int]] = {}
    for name, amount in stored:
        if not amount and (loan := OLD_LOAN.fullmatch(name)):
            account = loan["holder"], loan["owner"]
            promised, sent = loans.get(account, (0, 0))
            loans[account] = max(promised, int(loan["promised"])), max(sent, int(loan["sent"]))
    return loans


def has_old_loans(entry: Entry) -> bool:
    """Return whether a row has loans of release 0.8.0."""
    # The name of such a loan starts with a zero byte, so it sorts before all other recipients.
    first_recipients = (transfers[0][0] for *_, (_, _, transfers) in entry if transfers)
    return any(recipient.startswith("\0") for recipient in first_recipients)
