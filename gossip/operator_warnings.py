"""Troubles: what an operator is told once, and then seldom."""

from __future__ import annotations

from collections import OrderedDict

from .effects import Trouble
from .member import Address
from .outbox import Outbox
from .timing import SECOND

TELL_EVERY = 600 * SECOND
"""The time after which the same trouble is told again."""

TROUBLES_MAX = 64
"""The most troubles that are remembered; beyond that, the oldest may be told again."""


class Troubles:
    """Turns troubles into effects, each at most once in `TELL_EVERY`."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._told: OrderedDict[tuple[str, str, str], int] = OrderedDict()

    def tell(self, kind: str, now: int, address: Address | None = None, member: str = "") -> None:
        """Tell of a trouble. Processes on one host are one: each start has another port."""
        key = kind, address.host if address else "", member
        if now - self._told.get(key, now - TELL_EVERY) < TELL_EVERY:
            return
        self._told[key] = now
        self._told.move_to_end(key)
        if len(self._told) > TROUBLES_MAX:
            self._told.popitem(last=False)
        self._outbox.effects.append(Trouble(kind, address, member))
