"""Records when so many clocks were wrong that the correct clocks could not outvote them.

Each member compares its own clock with those of the members that it expects. The checks ask three
questions about that vote:

* Were half of the clocks wrong at the same moment? Two clocks that were wrong one after the other
  do not add up here.
* May wrong clocks have had the majority? A member keeps using a reading of a remote clock for up to
  `TRUSTED_AFTER_NS`, so every clock that was wrong within that period counts.
* May the vote of one particular process have been tied? The same clocks count as for the majority.
"""

from __future__ import annotations

from collections.abc import Sequence

from coterie.gossip import Peer
from coterie.gossip.clock.clock_estimates import MIN_CLOCK_STEP_NS
from coterie.gossip.clock.cluster_clock import TRUSTED_AFTER_NS
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.processes import Process

MAX_CORRECT_CLOCK_ERROR_NS = MIN_CLOCK_STEP_NS // 2

MAJORITY_RECOUNT_NS = SECOND // 100
"""How long a wrong majority is assumed to last before the clocks are counted again."""

NEVER = -1
"""The time of an event that has not occurred. It precedes every real time."""


class ClockVotes:
    """Counts the wrong clocks among the voters of each process."""

    def __init__(self, hosts: Sequence[Host]) -> None:
        self._hosts = hosts
        self.wrong_at: dict[int, int] = {}
        """The latest time at which the wall clock was wrong, by host index."""
        self.half_wrong_until = NEVER
        """The latest time at which at least half of a member's voters were wrong at once."""
        self.majority_wrong_until = NEVER
        """The latest time at which a member may have relied on a majority of wrong clocks."""
        self._tied_at: dict[Process, int] = {}

    def record_clock(self, host: Host, now: int) -> None:
        """Record whether the wall clock of `host` is wrong."""
        if abs(host.clocks.error) > MAX_CORRECT_CLOCK_ERROR_NS:
            self.wrong_at[host.index] = now

    def record_vote(self, process: Process, now: int) -> None:
        """Record the outcome that a vote of `process` may have at the time `now`."""
        host, peer = process.host, process.peer
        if 2 * len(self.wrong_at) >= len(self._hosts) and self._sees_half_wrong(host, peer):
            self.half_wrong_until = now
        if now <= self.majority_wrong_until or not peer.readiness.ready:
            return
        voters = _voters(peer)
        since = max(process.started_at, now - TRUSTED_AFTER_NS)
        recently_wrong = {self._hosts[i].member for i, at in self.wrong_at.items() if at >= since}
        wrong_votes = len(recently_wrong & voters)
        # `host.expected` is the configured member list, which may name members not yet met.
        all_votes = max(len(voters), len(host.expected or ()))
        if 2 * wrong_votes > all_votes:
            self.majority_wrong_until = now + MAJORITY_RECOUNT_NS
        elif 2 * wrong_votes == all_votes:
            self._tied_at[process] = now

    def was_tied(self, process: Process, since: int) -> bool:
        """Return whether a vote of `process` may have been tied at or after `since`."""
        return self._tied_at.get(process, NEVER) >= since

    def _sees_half_wrong(self, host: Host, peer: Peer) -> bool:
        """Return whether half or more of the clocks that `peer` expects are wrong at this moment.

        A corrected clock counts as wrong until `peer` has compared it again.
        """
        # A peer stores a remote clock as an offset from its own uptime. A correct clock would have
        # this offset.
        true_time = host.clocks.wall() - host.clocks.error
        true_offset = true_time - peer.components.clock._uptime()
        voters = _voters(peer)
        wrong = 0
        for other in (self._hosts[index] for index in self.wrong_at):
            reading = peer.components.clock._sample.clocks.get(other.member)
            reading_error = 0 if reading is None else reading.offset - true_offset
            error = max(abs(other.clocks.error), abs(reading_error))
            if other.member in voters and error > MAX_CORRECT_CLOCK_ERROR_NS:
                wrong += 1
        return 2 * wrong >= len(voters)


def _voters(peer: Peer) -> set[str]:
    return {*peer.components.quorum.known_names(), peer.name}
