"""Delays stability for a moment after a member without a data directory has gone.

Suppose that C is cut off with an old put of `k`, and that A and B see a delete of `k`. C returns,
hands its data to A, and leaves. B no longer waits for C, and its latest causal context from A shows
that A has the delete. But A has sent that context before it received the put. If B collected the
tombstone now, the put would arrive from A, and bring `k` back.

B therefore keeps applying C's last context while anti-entropy spreads C's writes, and afterwards
trusts only the latest context of each member. For a member with a data directory, `absences.py`
prevents the same fault.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection

from coterie.crdt import CausalContext
from coterie.gossip.member import has_disk
from coterie.gossip.peer_context import PeerContext

from .progress import ProgressTracker


class Departures:
    """Remembers the last causal context of each relevant process that has no data directory.

    Args:
        on_delay_end: Called when more updates may have become stable.
    """

    def __init__(
        self, shared: PeerContext, progress: ProgressTracker, on_delay_end: Callable[[int], None]
    ) -> None:
        self._shared = shared
        self._timers = shared.timers.scope(Departures)
        self._progress = progress
        self._on_delay_end = on_delay_end
        self._relevant: dict[tuple[str, int], CausalContext] = {}
        """The contexts by the name and the epoch of their process."""
        self.recent: deque[tuple[int, CausalContext]] = deque()
        """The end of the delay and the context of each process that has gone, oldest first."""

    def update(self, local: CausalContext, absent: Collection[str], now: int) -> None:
        """Find the processes that are no longer running or `absent`, and end the older delays."""
        membership, records = self._shared.membership, self._progress.by_name
        previous, self._relevant = self._relevant, {}
        for name in (*(claim.name for claim in membership.others()), *absent):
            claim = membership.last_claim(name)
            if claim is None or not has_disk(claim.extensions):
                process = name, 0 if claim is None else claim.epoch
                # A running process without a report is skipped. Otherwise a constant stream of
                # short-lived observers would prevent all truncation.
                last = previous.pop(process, CausalContext() if name in absent else None)
                report = records[name].latest_report_within(local) if name in records else None
                if (context := report or last) is not None:
                    self._relevant[process] = context
        ends_at = now + self._shared.timing.leave_timeout
        self.recent.extend((ends_at, context) for context in previous.values())
        while self.recent and self.recent[0][0] <= now:
            self.recent.popleft()
            for record in records.values():
                record.discard_earlier_reports()
        if self.recent:
            self._timers.set("delay", self.recent[0][0], self._on_delay_end)
