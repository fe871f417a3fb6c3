"""Emits rate-limited warnings about problems an operator can fix."""

from __future__ import annotations

from collections import OrderedDict

from .effects import Trouble
from .member import Address
from .outbox import Outbox
from .timing import SECOND

REPEAT_INTERVAL_NS = 600 * SECOND
"""Minimum interval between identical warnings."""

TROUBLES_MAX = 64
"""Maximum number of remembered warnings. An evicted warning may be repeated early."""


class OperatorWarnings:
    """Emits each distinct `Trouble` at most once per `REPEAT_INTERVAL_NS`."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._told: OrderedDict[tuple[str, str, str], int] = OrderedDict()

    def tell(self, kind: str, now: int, address: Address | None = None, member: str = "") -> None:
        """Emit a warning, unless the same warning was emitted recently."""
        # Ignore the port, which can change with every restart of the remote process.
        key = kind, address.host if address else "", member
        if now - self._told.get(key, now - REPEAT_INTERVAL_NS) < REPEAT_INTERVAL_NS:
            return
        self._told[key] = now
        self._told.move_to_end(key)
        if len(self._told) > TROUBLES_MAX:
            self._told.popitem(last=False)
        self._outbox.effects.append(Trouble(kind, address, member))
