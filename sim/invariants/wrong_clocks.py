"""Decides how far wrong clocks may have moved timestamps and expiry times.

Members compare their clocks, and a member that is outvoted follows the clock of another. Entries
can expire at the wrong time until then, or if the wrong clocks win the vote. These are documented
exceptions to the guarantees.

`ClockVotes` keeps the latest time at which each host's clock was wrong (`wrong_at`), and at which
half or most of the clocks in a member's vote were wrong. `ClockErrors` keeps the size of the
errors.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from coterie.crdt.core.clock import MAX_DRIFT_NS
from coterie.gossip.clock.clock_estimates import MIN_CLOCK_STEP_NS
from coterie.gossip.clock.cluster_clock import SUSPEND_THRESHOLD_NS
from coterie.gossip.member import State
from coterie.sim.environment.clocks import WALL_CLOCK_START_NS
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Exemption, Report
from coterie.sim.invariants.clock_errors import ClockErrors
from coterie.sim.invariants.clock_votes import MAX_CORRECT_CLOCK_ERROR_NS, ClockVotes
from coterie.sim.invariants.peer_state import followed_clock_offset
from coterie.sim.invariants.processes import Origin, Process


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

    def may_have_shortened_ttl(self, write: Origin) -> bool:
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
