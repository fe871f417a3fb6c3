"""Decides how far wrong clocks may have moved timestamps and expiry times.

Members compare their clocks, and a member that is outvoted follows the clock of another. Entries
can expire at the wrong time until then, or if the wrong clocks win the vote. These are documented
exceptions to the guarantees.

`ClockVotes` keeps the latest time at which each host's clock was wrong (`wrong_at`), and at which
half or most of the clocks in a member's vote were wrong. `ClockErrors` keeps the size of the
errors.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from coterie.crdt.core.clock import MAX_DRIFT_NS
from coterie.gossip import Peer
from coterie.gossip.clock.clock_estimates import MIN_CLOCK_STEP_NS
from coterie.gossip.clock.cluster_clock import SUSPEND_THRESHOLD_NS, TRUSTED_AFTER_NS
from coterie.gossip.member import State
from coterie.sim.environment.clocks import WALL_CLOCK_START_NS
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Exemption, Report
from coterie.sim.invariants.peer_state import followed_clock_offset
from coterie.sim.invariants.processes import Process, WriteSource

MAX_CORRECT_CLOCK_ERROR_NS = MIN_CLOCK_STEP_NS // 2

MAJORITY_RECOUNT_NS = SECOND // 100
"""How long a wrong majority is assumed to last before the clocks are counted again."""

NEVER = -1
"""The time of an event that has not occurred. It precedes every real time."""


class Bounds(NamedTuple):
    """An inclusive range of timestamps."""

    low: int
    high: int


class WrongClocks:
    """Records the clocks of all processes, and grants the exceptions for wrong clocks."""

    def __init__(
        self,
        hosts: Sequence[Host],
        by_host: Mapping[int, Process],
        by_replica: Mapping[str, Process],
        report: Report,
    ) -> None:
        self._hosts = hosts
        self._report = report
        self._by_host = by_host
        self._by_replica = by_replica
        """The latest process of each host, and every process. The caller keeps both up to date."""
        self._wall_peaks: list[int] = []
        """The last wall clock reading before each exit, backward step and large forward step."""
        self._clock_errors = ClockErrors()
        self._votes = ClockVotes(hosts)
        self.total_sleep = 0
        """The total time for which hosts were suspended."""
        self._unnoticed_sleep = 0
        """The part of `total_sleep` from sleeps that were too short for a member to detect."""

    @property
    def was_any_wrong(self) -> bool:
        """Whether any wall clock has been wrong during the run."""
        return bool(self._votes.wrong_at)

    def on_step(self, process: Process, now: int) -> None:
        """Record the clocks that `process` used to handle a datagram, a timer or an API call."""
        self.record(process, now)
        if self.was_any_wrong:
            self._votes.record_vote(process, now)

    def on_exit(self, process: Process) -> None:
        """Keep the last clock reading of `process`, which other members may have adopted."""
        self._wall_peaks.append(process.last_wall)

    def on_suspend(self, duration: int) -> None:
        """Record a forward jump of both clocks of a host, as after a suspend."""
        self.total_sleep += duration
        if duration <= SUSPEND_THRESHOLD_NS:
            self._unnoticed_sleep += duration

    def record(self, process: Process, now: int) -> None:
        """Record the wall clock of `process`, and the clock that it follows."""
        clocks = process.host.clocks
        wall = clocks.wall()
        # The clock has stepped, but hybrid clocks may retain its reading from before the step.
        if wall < process.last_wall or wall > process.last_wall + MAX_DRIFT_NS:
            self._wall_peaks.append(process.last_wall)
        process.last_wall = wall
        process.peak_wall = max(process.peak_wall, wall)
        if (offset := followed_clock_offset(process.peer)) is not None:
            process.peak_followed = max(process.peak_followed, clocks.monotonic() + offset)
        self._votes.record_clock(process.host, now)
        if self.was_any_wrong:
            process.had_wrong_time |= _may_have_wrong_time(process)
            self._clock_errors.record(process.host, process.peer, now)

    @property
    def slack(self) -> int:
        """The maximum time by which an entry may expire early because of clock drift (DATA-28)."""
        drifted = sum(host.clocks.drifted for host in self._hosts)
        return 2 * MIN_CLOCK_STEP_NS + drifted + self._unnoticed_sleep

    def clock_spread(self, since: int) -> int:
        """Return how far wrong clocks may have moved the expiry of a write made at `since`."""
        for process in self._by_host.values():
            if process.exited_at is None:
                self.record(process, process.host.clocks.elapsed)
        return self._clock_errors.spread(since)

    def lowest_wall(self, since: int) -> int:
        """Return the true time at `since`, less the largest lag of any clock since then."""
        return WALL_CLOCK_START_NS + since - self._clock_errors.lag(since)

    def timestamp_bounds(self, host: Host) -> Bounds:
        """Return the bounds of the timestamp of a write that `host` makes now.

        A hybrid clock is never behind its wall clock. It adopts a remote timestamp that is at most
        `MAX_DRIFT_NS` (one minute) ahead of its wall clock.

        The lower bound is therefore the host's wall clock. The upper bound is the highest reading
        of any clock that the host may have adopted. If B's clock is 30 s ahead of A's, a write of A
        may have a timestamp that is 30 s ahead, because A may have seen a write of B.
        """
        wall = host.clocks.wall()
        latest = self._by_host.get(host.index)
        own_peak = wall if latest is None else max(wall, latest.peak_wall)
        bound = own_peak + MAX_DRIFT_NS
        # A sharded write takes its timestamp from the followed clock, and hybrid clocks observe it.
        # `peak_followed` is the highest reading of a remote clock that a process has followed.
        followed = (process.peak_followed for process in self._by_replica.values())
        walls = (process.last_wall for process in self._by_host.values())
        peaks = (*self._wall_peaks, *followed, *walls)
        # Ignore clocks that were too far ahead to be followed at any time during the run.
        observable = [min(time, bound) for time in peaks if time <= bound + host.clocks.elapsed]
        return Bounds(wall, max([own_peak, *observable]) + SECOND // 1000)

    def may_show_wrong_expiry(self, reader: Process, writers: Sequence[Process]) -> bool:
        """Return whether `reader` may hide or show an entry of `writers` at the wrong time."""
        is_wrong = _may_have_wrong_time(reader) or any(w.had_wrong_time for w in writers)
        return self._report.exempt(Exemption.WRONG_LOCAL_TIME, when=is_wrong and bool(writers))

    def most_clocks_were_wrong(self, since: int) -> bool:
        """Return whether a member relied on a majority of wrong clocks at or after `since`."""
        is_majority = since <= self._votes.majority_wrong_until
        return self._report.exempt(Exemption.MOST_CLOCKS_WRONG, when=is_majority)

    def half_of_the_clocks_were_wrong(self, since: int) -> bool:
        """Return whether half of the clocks were wrong at the same time, at or after `since`.

        An expired entry may then return, and an early expiry may stay uncorrected.
        """
        is_half = since <= self._votes.half_wrong_until
        return self._report.exempt(Exemption.HALF_OF_CLOCKS_WRONG, when=is_half)

    def may_have_shortened_ttl(self, write: WriteSource) -> bool:
        """Return whether the writer may have changed the expiry of `write` to an earlier time.

        A writer adjusts its expiry times to the clock that it follows. If exactly half of the
        clocks are wrong, it may follow a wrong one.
        """
        is_tied = write.process.had_wrong_time and self._votes.was_tied(write.process, write.at)
        return self._report.exempt(Exemption.HALF_OF_CLOCKS_WRONG, when=is_tied)

    def may_lack_correction(self, reader: Process, writer: Process) -> bool:
        """Return whether `writer` had a wrong clock, and has exited or is cut off from `reader`."""
        claim = reader.peer.components.membership.get(writer.peer.name)
        is_alive = writer.exited_at is None and claim is not None and claim.state is State.ALIVE
        may_lack = writer.had_wrong_time and not is_alive and reader is not writer
        return self._report.exempt(Exemption.WRITER_CLOCK_BEHIND, when=may_lack)

    def may_have_dropped_early(self, host: Host) -> bool:
        """Return whether `host` may have relied on clock readings from before a short sleep."""
        has_slept = bool(self._unnoticed_sleep) and host.index in self._votes.wrong_at
        return self._report.exempt(Exemption.UNNOTICED_SLEEP, when=has_slept)


def _may_have_wrong_time(process: Process) -> bool:
    """Return whether a process has a wrong wall clock, or follows the clock of another member."""
    is_following = followed_clock_offset(process.peer) is not None
    return is_following or abs(process.host.clocks.error) > MAX_CORRECT_CLOCK_ERROR_NS


class ClockVotes:
    """Counts the wrong clocks among the voters of each process.

    Each member compares its own clock with those of the members that it expects. The checks ask
    three questions about that vote:

    * Were half of the clocks wrong at the same moment? Two clocks that were wrong one after the
      other do not add up here.
    * May wrong clocks have had the majority? A member keeps using a reading of a remote clock for
      up to `TRUSTED_AFTER_NS`, so every clock that was wrong within that period counts.
    * May the vote of one particular process have been tied? The same clocks count as for the
      majority.
    """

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
        host = process.host
        peer = process.peer
        if 2 * len(self.wrong_at) >= len(self._hosts) and self._sees_half_wrong(host, peer):
            self.half_wrong_until = now
        if now <= self.majority_wrong_until or not peer.has_caught_up:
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


@dataclass(slots=True)
class ClockError:
    """An error of a wall clock, or of the remote clock that a process followed."""

    amount: int
    """The error, rounded to whole seconds. Positive if the clock was ahead."""
    until: int
    """The latest true time at which the clock may still have had this error."""


class ClockErrors:
    """Records when the time of a process was wrong, and by how much.

    A process has two sources of time: its wall clock, and the clock of another member, which it
    follows while the cluster outvotes its own. Either can be wrong.
    """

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
                error = ClockError(amount, now)
                self._latest[host.index, clock] = error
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
