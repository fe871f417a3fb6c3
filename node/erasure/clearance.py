"""Tracks which members an erasure of sharded entries has cleared, and when it must run again.

An uncleared member can undo the result of a clean pass. Suppose that C misses the clean pass, and
then leaves and hands its entries off to A. All running members are cleared, but A has the entries
again. `ShardedErasure.run` must therefore be repeated when an uncleared member stops, and not only
when one starts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from coterie.gossip.roster import Process, Roster

Stops = set[tuple[str, int, int]]
"""The name, epoch and incarnation of each stopped member. A second stop has a different entry."""


class Uncleared(NamedTuple):
    """The members that a run did not clear."""

    missed: AbstractSet[str] = frozenset()
    """They were running at some point since the last clean pass began."""
    absent: AbstractSet[str] = frozenset()
    """They were not running when the run ended, and may return with entries."""


class Clearance:
    """The progress of one erasure. Only the `on_` methods change it, listed in a run's order."""

    def __init__(self, roster: Roster) -> None:
        self.cleared: set[str] = set()
        self.after_last_run = Uncleared()
        self._asked: set[Process] = set()
        """The processes that need not be asked again. A restarted member is a new process."""
        self._stops_before_clean_pass: Stops = roster.stopped()
        """These stops are harmless, because the pass has searched whatever they handed off."""

    def on_run_start(self, roster: Roster) -> None:
        """Require a new confirmation from every running member."""
        running = roster.processes()
        self._asked.update(running.values())
        # A member that has returned since the last run may have sent entries to any of them.
        self.cleared.difference_update(running)

    def on_no_response(self, names: Collection[str]) -> None:
        """Have another run ask the members `names`, which may only be slow."""
        self._asked = {process for process in self._asked if process.name not in names}

    def on_clean_pass(self, responders: Iterable[str], stops_before: Stops) -> None:
        """Clear the `responders`. `stops_before` was read before the pass began."""
        self.cleared.update(responders)
        self._stops_before_clean_pass = stops_before

    def on_run_end(self, roster: Roster, *, running: set[str], absent: set[str]) -> None:
        """Record who is not cleared, so that `stopped_uncleared` notices if one of them stops."""
        self.after_last_run = Uncleared(
            missed=(running | self._stopped_since_clean_pass(roster)) - self.cleared,
            absent=absent - self.cleared,
        )

    def unasked(self, roster: Roster) -> set[str]:
        """Return the running members that another run may clear."""
        running = roster.processes().values()
        return {process.name for process in running if process not in self._asked} - self.cleared

    def stopped_uncleared(self, roster: Roster) -> set[str]:
        """Return the uncleared members that have stopped since the last clean pass began."""
        uncleared = self.after_last_run
        returned_and_stopped = uncleared.absent & self._stopped_since_clean_pass(roster)
        return {*uncleared.missed, *returned_and_stopped} - roster.processes().keys()

    def _stopped_since_clean_pass(self, roster: Roster) -> set[str]:
        stops = roster.stopped() - self._stops_before_clean_pass
        return {name for name, _epoch, _incarnation in stops}
