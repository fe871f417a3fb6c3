"""Records when the time of a process was wrong, and by how much.

A process has two sources of time: its wall clock, and the clock of another member, which it follows
while the cluster outvotes its own. Either can be wrong.
"""

from __future__ import annotations

from dataclasses import dataclass

from coterie.gossip import Peer
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.peer_state import followed_clock_offset


@dataclass(slots=True)
class ClockError:
    """An error of a wall clock, or of the remote clock that a process followed."""

    amount: int
    """The error, rounded to whole seconds. Positive if the clock was ahead."""
    until: int
    """The latest true time at which the clock may still have had this error."""


class ClockErrors:
    """The clock errors of a run."""

    def __init__(self) -> None:
        self._errors: list[ClockError] = []
        self._latest: dict[tuple[int, str], ClockError] = {}
        """The latest error of each clock, by host index and clock."""

    def record(self, host: Host, peer: Peer, now: int) -> None:
        """Record the errors that the process `peer` has at the time `now`."""
        clocks = host.clocks
        offset = followed_clock_offset(peer)
        followed_lead = 0 if offset is None else offset + clocks.monotonic() - clocks.wall()
        for clock, exact in (("wall", clocks.error), ("followed", clocks.error + followed_lead)):
            amount = round(exact / SECOND) * SECOND
            error = self._latest.get((host.index, clock))
            if error is not None:
                error.until = now
            if error is None or error.amount != amount:
                error = self._latest[host.index, clock] = ClockError(amount, now)
                self._errors.append(error)

    def lag(self, since: int) -> int:
        """Return how far the time of any process may have been behind at or after `since`."""
        lowest = min((error.amount for error in self._errors if error.until >= since), default=0)
        # Rounding may have hidden up to half a second of the lag.
        return SECOND // 2 - lowest if lowest < 0 else 0

    def spread(self, since: int) -> int:
        """Return how far the times of any two processes may have differed at or after `since`."""
        amounts = [0, *(error.amount for error in self._errors if error.until >= since)]
        return max(amounts) - min(amounts)
