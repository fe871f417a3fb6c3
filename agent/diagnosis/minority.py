"""Tells the doctor and the dashboard whether a member is in a minority."""

from collections.abc import Iterable
from dataclasses import dataclass

from coterie.node import Node, internal_api


@dataclass(frozen=True, slots=True)
class Minority:
    """The fields of a `QuorumView`. The view itself would be false, like the result None."""

    state: str
    present: int
    expected: int
    missing: tuple[str, ...]


def find_minority(node: Node, unresponsive: Iterable[str]) -> Minority | None:
    """Return the view of `node` if it reaches at most half of the expected members, or else None.

    `Node.quorum` is too slow for an operator: an isolated member takes many seconds to declare the
    others failed, and the state of the view lags even further. This function therefore uses the
    current counts, and treats the members in `unresponsive` as missing.
    """
    quorum = node.quorum
    roster = internal_api.peer(node).components.roster
    silent = set(unresponsive) & set(roster.running_full_members())
    present = quorum.present - roster.count_acks("majority", silent).received
    # An observer that is alone expects no members.
    if 2 * present > quorum.expected or not quorum.expected:
        return None
    missing = tuple(sorted({*quorum.missing, *silent}))
    return Minority("minority", present, quorum.expected, missing)
