"""Counts and reports processes that use the local member's name or key."""

from collections.abc import Callable

from coterie.gossip.member import Address
from coterie.gossip.timing import SECOND

REPORT_INTERVAL_NS = 10 * SECOND
"""Minimum time between reports to the application. Any process with the cluster secret can send an
unlimited number of conflicting claims.
"""


class NameConflicts:
    """Counts all name conflicts, and reports conflicts over the local name at a limited rate."""

    def __init__(self, on_conflict: Callable[[Address], None], grace_ns: int) -> None:
        """Call `on_conflict` with the conflicting address once a conflict has lasted `grace_ns`.

        The grace period gives automatic renaming time to resolve the conflict.
        """
        self.count = 0
        """Number of claims for a name held by a different key, including remote members' names."""
        self._grace_ns = grace_ns
        self._on_conflict = on_conflict
        self._next_report_at = 0
        self._first_seen_at = -REPORT_INTERVAL_NS
        self._last_seen_at = -REPORT_INTERVAL_NS

    def record_conflict(self, address: Address, now: int, grace_ns: int = 0) -> None:
        """Record that the process at `address` uses the local name or key.

        `grace_ns` applies instead of the default grace period if it is longer.
        """
        self.count += 1
        if now - self._last_seen_at >= REPORT_INTERVAL_NS:
            self._first_seen_at = now
        self._last_seen_at = now
        has_persisted = now - self._first_seen_at >= max(grace_ns, self._grace_ns)
        if has_persisted and now >= self._next_report_at:
            self._next_report_at = now + REPORT_INTERVAL_NS
            self._on_conflict(address)
