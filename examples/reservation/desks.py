"""Ticket desks that sell seats for one concert. Each desk has its own cluster member.

A desk responds immediately, even if it cannot reach the other desks. `NaiveDesk` checks a shared
counter of free seats, which diverges during a partition. `CarefulDesk` uses a bounded counter and
sells only the seats that it holds the rights to.
"""

import trio

from coterie.crdt import InsufficientRights
from coterie.node import Node

SHARE = 4
"""Number of seats that each desk contributes to the hall."""


class NaiveDesk:
    """Sells while the counter is positive, so two partitioned desks can both sell the last seat."""

    def __init__(self, node: Node) -> None:
        self._free = node.counter("free seats")

    def open(self) -> None:
        """Add this desk's seats to the counter."""
        self._free.increment(SHARE)

    async def sell(self) -> bool:
        """Try to sell a seat, and return whether the sale succeeded."""
        await trio.lowlevel.checkpoint()
        if self._free.value < 1:
            return False
        self._free.decrement()
        return True


class CarefulDesk:
    """Sells only seats that it holds the rights to, so it never oversells during a partition."""

    def __init__(self, node: Node) -> None:
        self._free = node.bounded("free seats")

    def open(self) -> None:
        """Add this desk's seats to the counter, which gives the desk the rights to them."""
        self._free.increment(SHARE)

    async def sell(self) -> bool:
        """Try to sell a seat, and return whether the sale succeeded."""
        await trio.lowlevel.checkpoint()
        try:
            self._free.decrement()
        except InsufficientRights:
            return False
        return True
