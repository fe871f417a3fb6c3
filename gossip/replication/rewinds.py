"""Detects that this process has resumed from a snapshot of its memory.

Suppose that a virtual machine is saved after its member has issued dot 10. The member continues to
dot 50, and the machine is then restored. The member's next write gets dot 11 again. The other
members ignore that write, because they have seen dot 11, and they acknowledge it for the same
reason. The process has been *rewound*.

Only this process issues the dots of its replica. A member that has a later dot than the process
itself therefore proves a rewind. The process recovers by pulling its forgotten writes, after which
its dots are new again. Until then, it must confirm no write.
"""

from __future__ import annotations

from coterie.crdt import CausalContext, Store
from coterie.gossip.diagnostics.operator_warnings import OperatorWarnings
from coterie.gossip.timing import SECOND

QUARANTINE_NS = 2 * SECOND
"""For this long after a detection, no write is confirmed. The pull can end within a millisecond,
while another thread is still between its write and its `sync`.
"""


class RewindDetector:
    """Compares this process's dots with those of other members, and decides which waits fail."""

    def __init__(self, store: Store, warnings: OperatorWarnings) -> None:
        self._store = store
        self._warnings = warnings
        self._detected_at: int | None = None
        """The time of the latest detection, or None if there has been none."""
        self._forgotten_by_member: dict[str, int] = {}
        """The highest forgotten counter that each running member is known to have."""
        self._reused_through = 0
        """A local write may have reused its dot if its counter is not above this counter."""
        self._reported_through = 0
        """A failed `sync` has covered the local writes up to this counter."""

    def on_remote_counter(self, name: str, counter: int, now: int) -> None:
        """Check `counter`, the highest counter of this process that the member `name` has."""
        if counter > self._store.context.last(self._store.replica):
            self._detected_at = now
            self._forgotten_by_member[name] = max(counter, self._forgotten_by_member.get(name, 0))
            self._reused_through = max(counter, self._reused_through)
            self._warnings.warn("rewound", now)

    def forget(self, name: str) -> None:
        """Stop waiting for the forgotten writes that only the departed member `name` had.

        Otherwise `sync` would keep failing until the process had written as much as it has
        forgotten. If the member returns with those writes, it causes a new detection.
        """
        if self._forgotten_by_member.pop(name, None) is not None:
            issued = self._store.context.last(self._store.replica)
            reachable = max([issued, *self._forgotten_by_member.values()])
            self._reused_through = min(self._reused_through, reachable)

    def must_fail_sync(self, started_at: int) -> bool:
        """Return whether a `sync` that began at `started_at` must fail.

        A `sync` covers all earlier writes. It therefore fails until a failure has told the
        application about the last write that may have reused a dot, however late the call comes.
        """
        return self._reported_through < self._reused_through or self._is_quarantined(started_at)

    def on_sync_failed(self, context: CausalContext) -> None:
        """Record that the application has been told not to rely on the writes in `context`."""
        self._reported_through = max(self._reported_through, context.last(self._store.replica))

    def must_fail_acks(self, dots: CausalContext, started_at: int) -> bool:
        """Return whether a wait for the writes `dots` that began at `started_at` must fail."""
        if self._detected_at is None:
            return False
        replica = self._store.replica
        has_reused_dot = any(
            name == replica and first <= self._reused_through for name, first, _ in dots.spans()
        )
        return has_reused_dot or self._is_quarantined(started_at)

    def _is_quarantined(self, started_at: int) -> bool:
        """Return whether a wait that began at `started_at` overlaps a quarantine."""
        return self._detected_at is not None and started_at <= self._detected_at + QUARANTINE_NS
