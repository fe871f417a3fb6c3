"""Emits rate-limited warnings about problems an operator can fix."""

from collections import OrderedDict

from coterie.gossip.effects import OperatorWarning, WarningKind
from coterie.gossip.member import Address, Claim, Origin
from coterie.gossip.outbox import Outbox
from coterie.gossip.timing import SECOND

REPEAT_INTERVAL_NS = 600 * SECOND
"""Minimum interval between identical warnings."""

MAX_WARNINGS = 64
"""Maximum number of remembered warnings. An evicted warning may be repeated early."""

MALFORMED_PER_WARNING = 3
"""Number of datagrams with malformed messages from one member that cause a warning."""


class OperatorWarnings:
    """Emits each distinct `OperatorWarning` at most once per `REPEAT_INTERVAL_NS`."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._last_warned_at: OrderedDict[tuple[str, str, str], int] = OrderedDict()
        self._malformed: dict[str, int] = {}
        """The calls of `on_malformed` for each of the latest `MAX_WARNINGS` senders."""

    def on_oversized(self, member: Claim, now: int) -> None:
        """Warn that a frame for `member` is too large to send."""
        self.warn("too large", now, member.address, member.name)

    def on_malformed(self, origin: Origin, now: int) -> None:
        """Count a malformed message from an authenticated sender, and warn about repetitions."""
        count = self._malformed.pop(origin.name, 0) + 1
        if count == MALFORMED_PER_WARNING:
            self.warn("malformed", now, origin.reply_to.address, origin.name)
        else:
            self._malformed[origin.name] = count
        if len(self._malformed) > MAX_WARNINGS:
            del self._malformed[next(iter(self._malformed))]

    def warn(
        self,
        kind: WarningKind,
        now: int,
        address: Address | None = None,
        member: str = "",
        *,
        protocol: int = 0,
    ) -> None:
        """Emit a warning, unless the same warning was emitted recently."""
        # Ignore the port, which can change with every restart of the remote process.
        key = kind, address.host if address else "", member
        if key in self._last_warned_at and now - self._last_warned_at[key] < REPEAT_INTERVAL_NS:
            return
        self._last_warned_at[key] = now
        self._last_warned_at.move_to_end(key)
        if len(self._last_warned_at) > MAX_WARNINGS:
            self._last_warned_at.popitem(last=False)
        self._outbox.effects.append(OperatorWarning(kind, address, member, protocol))
