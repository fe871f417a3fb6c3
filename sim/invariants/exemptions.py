"""The exceptions listed in `docs/guarantees.md`, and the facts about a run that trigger them.

When a checker finds a questionable write or value, it asks this module whether a documented
exception applies. Each predicate corresponds to a sentence in the guarantees, and a sweep reports
how often each exemption was granted.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import reduce
from typing import NamedTuple

from coterie.crdt import CausalContext
from coterie.crdt.clock import MAX_DRIFT_NS
from coterie.crdt.context import Dot
from coterie.gossip import Peer
from coterie.gossip.cluster_clock import MIN_CLOCK_STEP_NS, SUSPEND_THRESHOLD_NS, TRUSTED_AFTER_NS
from coterie.gossip.member import State, has_disk, replica_name
from coterie.gossip.replication import failure_notices
from coterie.sim.environment.clocks import WALL_CLOCK_START_NS
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report
from coterie.sim.invariants.clock_errors import ClockErrors

SAMPLE_INTERVAL_NS = SECOND // 100
"""The base interval between cluster samples. It is scaled by the square of the cluster size."""

DURABLE_AFTER_NS = SECOND
"""Maximum time until a write is durable on a healthy disk."""


@dataclass(slots=True, eq=False)
class Boot:
    """One process, from its start to its exit."""

    host: Host
    peer: Peer
    directory: object | None
    """The identity of the data directory, which its clones share. None if there is no disk."""
    started: int
    listed_at: list[int] = field(default_factory=list)
    """The times at which all other members listed this process or its crashed predecessor."""
    stepped_at: int = 0
    peak_wall: int = 0
    """The highest reading of the process's wall clock."""
    peak_followed: int = 0
    """The highest time of another member's clock that the process has followed."""
    last_wall: int = 0
    """The latest reading of the process's wall clock."""
    had_wrong_time: bool = False
    """Whether the process has had a wrong wall clock, or has followed another member's clock."""
    had_tied_clocks_at: int = -1
    """The latest time at which half of the members that the process expected had wrong clocks."""
    exited: int | None = None
    has_left: bool = False
    left_at: int = 0
    """The time at which the process began to leave."""
    left_unready: bool = False
    """Whether the process began to leave before it had taken the rights of its predecessors."""
    heir: str = ""
    """The replica that agreed to inherit the process's bounded-counter rights."""
    names: set[str] = field(default_factory=set)
    """The member names that the process has had."""
    epochs: set[int] = field(default_factory=set)
    """The epochs that the process has had."""
    next_in_directory: Boot | None = None
    may_be_unsaved: bool = False
    """Whether the process has exited, and may not be recorded in any data directory."""
    has_unsaved_updates: bool = False
    """Whether the next process in the directory started without some updates of this process."""
    lost_power: bool = False
    is_cut_off: bool = False
    """Whether the process is permanently partitioned from the members that are checked."""
    was_forced_out: bool = False
    has_faulty_disk: bool = False
    has_paused_write: bool = False
    """Whether its application wrote during a pause that has not ended yet."""
    resumed_at: int = 0
    """The end of the latest pause with a write, which could not be saved before that time."""


class Origin(NamedTuple):
    """Where and when a write was made."""

    boot: Boot
    at: int
    dot: Dot


class Sample(NamedTuple):
    """The state of the whole cluster at one moment."""

    at: int
    everywhere: CausalContext
    """The updates that all hosts have."""


class Copy(NamedTuple):
    """A backup, or a copy of a data directory, that has arrived in the cluster."""

    at: int
    context: CausalContext
    directory: object | None
    """The identity of the copied directory, or None for a backup."""


class Exemptions:
    """Records the faults of a run, and decides which writes and values they exempt."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self.boots: dict[int, Boot] = {}
        """The latest process of each host."""
        self._last_in: dict[object, Boot] = {}
        """The latest process in each data directory."""
        self.processes: dict[str, Boot] = {}
        """All processes, by replica."""
        self._peaks: list[int] = []
        """The last wall clock reading before each exit, backward step and large forward step."""
        self._samples: list[Sample] = []
        self._next_sample = 0
        self.updates = 0
        self._long_logs_at: list[int] = []
        """The times at which the log of a process had reached `horizon_events`."""
        self._copies_restored: list[Copy] = []
        self._forced_epochs: dict[str, int] = {}
        """The highest epoch of each member at the time when it was last forced to leave."""
        self._blank_starts: list[int] = []
        """The times at which a process started without the state of its predecessor."""
        self.copied: set[object] = set()
        """The data directories for which a process has been started from a copy."""
        self._parked: list[tuple[int, set[object]]] = []
        """For each graceful stop, its time and the directories that guard the parked lanes."""
        self._clock_errors = ClockErrors()
        self.wrong_clocks: dict[int, int] = {}
        """The latest time at which the wall clock of each host was wrong."""
        self._most_clocks_wrong_until = self._half_of_the_clocks_wrong_until = -1
        self._unnoticed_sleep = self._slept = 0

    # Facts about the run.

    def on_start(self, host: Host, peer: Peer, now: int) -> None:
        """Record the start of a process."""
        directory = None if host.diskless else host.disk.identity
        boot = self.boots[host.index] = Boot(host, peer, directory, now)
        boot.has_faulty_disk = not host.disk.is_healthy
        previous, self.processes[peer.store.replica] = self._last_in.get(directory), boot
        boot.names.add(peer.name)
        boot.epochs.add(peer._membership.me.epoch)
        if previous is not None:
            previous.next_in_directory, store = boot, previous.peer.store
            saved = peer.store.context.last(store.replica)
            previous.has_unsaved_updates = saved < store.context.last(store.replica)
        if previous is None or host.disk.is_copy:
            if now:
                self._blank_starts.append(now)
        elif not previous.has_left:
            boot.listed_at = [*previous.listed_at]
        if directory is not None:
            self._last_in[directory] = boot
            if host.disk.is_copy:
                self.copied.add(directory)
                self.on_copy_restored(peer.store.context.copy(), directory, now)
        host.disk.is_copy = False
        self._record_log_length(peer, now)

    def on_exit(self, host: Host, now: int) -> None:
        """Record the crash or graceful exit of the process on `host`."""
        boot = self.boots.get(host.index)
        if boot is not None and boot.exited is None:
            boot.exited, boot.lost_power = now, not host.powered
            self._peaks.append(boot.last_wall)
            is_young = boot.lost_power and now - boot.started <= DURABLE_AFTER_NS
            boot.may_be_unsaved = boot.directory is None or boot.has_faulty_disk or is_young
            peer, successor = boot.peer, boot.peer._succession.successor
            if successor and peer._rights.has_handed_off and peer._rights.has_counters():
                boot.heir = replica_name(successor.extensions)

    def on_leave(self, host: Host, now: int) -> None:
        """Record the start of a graceful leave, which may park the process's counter lanes."""
        boot = self.boots[host.index]
        boot.has_left, boot.left_at = True, now
        boot.left_unready = not boot.peer.readiness.ready or boot.peer._rights_recovery.is_pending
        # A wrong clock can make a member think that another left more than an hour ago.
        membership = boot.peer._membership
        keys = {
            claim.key
            for claim in (*membership.claims(), *membership.restored_claims.values())
            if has_disk(claim.extensions) and (claim.state.running or not self.wrong_clocks)
        }
        guards = {d for d, last in self._last_in.items() if last.peer._membership.me.key in keys}
        self._parked.append((now, guards))

    def on_forced_leave(self, member: str) -> None:
        """Record the forced leave or expulsion of `member` by an operator."""
        for boot in self.boots.values():
            boot.was_forced_out |= boot.peer.name == member
        epochs = [max(boot.epochs) for boot in self.processes.values() if member in boot.names]
        self._forced_epochs[member] = max(epochs, default=0)

    def on_disk_fault(self, host: Host) -> None:
        """Mark the disk of `host` as unable to persist writes in time."""
        if host.index in self.boots:
            self.boots[host.index].has_faulty_disk = True

    def on_copy_restored(self, context: CausalContext, directory: object | None, now: int) -> None:
        """Record the arrival of the updates in `context` from a backup or a copy of `directory`."""
        self._copies_restored.append(Copy(now, context, directory))

    def on_suspend(self, duration: int) -> None:
        """Record a forward jump of both clocks of a host, as after a suspend."""
        self._slept += duration
        self._unnoticed_sleep += duration if duration <= SUSPEND_THRESHOLD_NS else 0

    def on_step(self, host: Host, peer: Peer, now: int) -> None:
        """Record the clock of a process after a step, and sample the cluster when that is due."""
        boot = self.boots[host.index]
        if boot.has_paused_write and not host.paused:
            boot.has_paused_write, boot.resumed_at = False, now
        boot.stepped_at = now
        boot.names.add(peer.name)
        boot.epochs.add(peer._membership.me.epoch)
        self._record_clock(boot, now)
        self._record_log_length(peer, now)
        if 2 * len(self.wrong_clocks) >= len(self._hosts) and self._sees_half_wrong(host, peer):
            self._half_of_the_clocks_wrong_until = now
        if self.wrong_clocks and now > self._most_clocks_wrong_until and peer.readiness.ready:
            # A process keeps using a remote clock reading until it requests a new reading.
            since = max(boot.started, now - TRUSTED_AFTER_NS)
            wrong = {self._hosts[i].member for i, at in self.wrong_clocks.items() if at >= since}
            expected = {*peer._quorum.known_names(), peer.name}
            surplus = 2 * len(wrong & expected) - max(len(expected), len(host.expected or ()))
            if surplus > 0:
                self._most_clocks_wrong_until = now + SAMPLE_INTERVAL_NS
            elif surplus == 0 and wrong & expected:
                boot.had_tied_clocks_at = now
        if now >= self._next_sample and self.updates:
            self._sample(now)

    def _record_log_length(self, peer: Peer, now: int) -> None:
        limit = peer._timing.horizon_events
        if self.updates >= limit and sum(map(len, peer.store.log.values())) >= limit:
            self._long_logs_at.append(now)

    def _sees_half_wrong(self, host: Host, peer: Peer) -> bool:
        """Return whether half or more of the clocks that `peer` expects are wrong at this moment.

        A corrected clock counts as wrong until `peer` has compared it again.
        """
        true_offset = host.clocks.wall() - host.clocks.error - peer._clock._uptime()
        expected, readings = {*peer._quorum.known_names(), peer.name}, peer._clock._others
        wrong = 0
        for other in (self._hosts[index] for index in self.wrong_clocks):
            reading = readings.get(other.member)
            errors = other.clocks.error, 0 if reading is None else reading.offset - true_offset
            wrong += other.member in expected and max(map(abs, errors)) > MIN_CLOCK_STEP_NS // 2
        return 2 * wrong >= len(expected)

    def _record_clock(self, boot: Boot, now: int) -> None:
        wall = boot.host.clocks.wall()
        if not 0 <= wall - boot.last_wall <= MAX_DRIFT_NS:
            self._peaks.append(boot.last_wall)
        boot.last_wall, boot.peak_wall = wall, max(boot.peak_wall, wall)
        if (offset := boot.peer._clock._followed_offset) is not None:
            boot.peak_followed = max(boot.peak_followed, boot.host.clocks.monotonic() + offset)
        if abs(boot.host.clocks.error) > MIN_CLOCK_STEP_NS // 2:
            self.wrong_clocks[boot.host.index] = now
        if self.wrong_clocks:
            boot.had_wrong_time |= _may_have_wrong_time(boot)
            self._clock_errors.record(boot.host, boot.peer, now)

    def _sample(self, now: int) -> None:
        self._next_sample = now + SAMPLE_INTERVAL_NS * len(self._hosts) ** 2
        boots = [b for b in self.boots.values() if b.exited is None or b.directory is not None]
        contexts = [boot.peer.store.context for boot in boots]
        everywhere = reduce(CausalContext.common, contexts, contexts[0].copy())
        self._samples.append(Sample(now, everywhere))
        for boot in boots:
            others = [other for other in boots if other is not boot]
            if boot.exited is None and others and all(_lists(other, boot) for other in others):
                boot.listed_at.append(now)

    def origin(self, host: Host, dot: Dot, now: int) -> Origin:
        """Return the origin of a write that the process of `host` has just made."""
        # A paused process can write without taking a step, so check its clock here too.
        self._record_clock(self.boots[host.index], now)
        if not self._samples:
            self._sample(now)
        self.boots[host.index].has_paused_write |= host.paused
        return Origin(self.boots[host.index], now, dot)

    # Clocks.

    @property
    def slack(self) -> int:
        """The maximum time by which an entry may expire early because of clock drift."""
        drifted = sum(host.clocks.drifted for host in self._hosts)
        return 2 * MIN_CLOCK_STEP_NS + drifted + self._unnoticed_sleep

    def clock_spread(self, since: int) -> int:
        """Return how far wrong clocks may have moved the expiry of a write made at `since`."""
        for boot in self.boots.values():
            if boot.exited is None:
                self._record_clock(boot, boot.host.clocks.elapsed)
        return self._clock_errors.spread(since)

    def lowest_wall(self, since: int) -> int:
        """Return the true time at `since`, less the largest lag of any clock since then."""
        return WALL_CLOCK_START_NS + since - self._clock_errors.lag(since)

    def timestamp_range(self, host: Host) -> tuple[int, int]:
        """Return the bounds of the timestamp of a write that `host` makes now.

        A hybrid clock is never behind its wall clock, and follows other clocks for up to a minute.
        """
        wall = host.clocks.wall()
        peak = max(wall, self.boots[host.index].peak_wall if host.index in self.boots else 0)
        bound = peak + MAX_DRIFT_NS
        # A sharded write takes its timestamp from the followed clock, and hybrid clocks observe it.
        followed = (boot.peak_followed for boot in self.processes.values())
        peaks = (*self._peaks, *followed, *(boot.last_wall for boot in self.boots.values()))
        # Ignore clocks that were too far ahead to be followed at any time during the run.
        near = [min(each, bound) for each in peaks if each <= bound + host.clocks.elapsed]
        return wall, max([peak, *near]) + SECOND // 1000

    def may_show_wrong_expiry(self, reader: Boot, writers: Iterable[Boot]) -> bool:
        """Return whether `reader` may hide or show an entry of `writers` at the wrong time."""
        is_wrong = _may_have_wrong_time(reader) or any(each.had_wrong_time for each in writers)
        return self._grant("the time of the reader or a writer was wrong", is_wrong)

    def most_clocks_were_wrong(self, since: int) -> bool:
        """Return whether a member relied on a majority of wrong clocks at or after `since`."""
        return self._grant("most clocks were wrong", since <= self._most_clocks_wrong_until)

    def half_of_the_clocks_were_wrong(self, since: int) -> bool:
        """Return whether half of the clocks were wrong at the same time, at or after `since`.

        An expired entry may then return, and an early expiry may stay uncorrected.
        """
        is_half = since <= self._half_of_the_clocks_wrong_until
        return self._grant("half of the clocks were wrong", is_half)

    def may_have_shortened_ttl(self, write: Origin) -> bool:
        """Return whether the writer may have corrected an expiry to a wrong time that won a tie."""
        is_tied = write.boot.had_wrong_time and write.boot.had_tied_clocks_at >= write.at
        return self._grant("half of the clocks were wrong", is_tied)

    def may_have_dropped_early(self, host: Host) -> bool:
        """Return whether `host` may have relied on clock readings from before a short sleep."""
        has_slept = bool(self._unnoticed_sleep) and host.index in self.wrong_clocks
        return self._grant("the member did not notice a short sleep", has_slept)

    # Data.

    def is_acknowledged(self, write: Origin, survivors: Sequence[Host]) -> bool:
        """Return whether the process or the disk that acknowledged a write is among `survivors`."""
        boot = write.boot
        if boot.exited is None:
            return boot.host in survivors
        saved = (
            boot.stepped_at - max(write.at, boot.resumed_at) > DURABLE_AFTER_NS
            and not boot.has_faulty_disk
        )
        directories = [host.disk.identity for host in survivors if not host.diskless]
        return saved and boot.directory in directories and boot.directory not in self.copied

    def was_forced_out(self, member: str, epoch: int) -> bool:
        """Return whether an operator forced `member` to leave, or expelled it, since `epoch`."""
        return epoch <= self._forced_epochs.get(member, -1)

    def longest_absence(self, boot: Boot) -> int:
        """Return for how long a member may have considered the process `boot` absent."""
        return boot.host.clocks.elapsed - boot.started + self._slept + self.slack

    def outlived_tombstone(self, put: Origin, delete: Origin, now: int) -> bool:
        """Return whether `put` may have arrived after the tombstone of `delete` was collected."""
        boot, timing = put.boot, put.boot.peer._timing
        listed = [at for at in boot.listed_at if at <= min(put.at, delete.at)]
        if self._grant("the writer was unknown", not listed or boot.started > delete.at):
            return True
        spread = next(
            (s for s in self._samples if s.at > delete.at and put.dot in s.everywhere),
            Sample(now, CausalContext()),
        )
        absent = spread.at - listed[-1] + self._slept + self.slack
        has_exited = boot.exited is not None and boot.exited <= spread.at
        is_given_up = boot.was_forced_out or absent >= min(
            failure_notices.EXITED_MEMBER_WAIT_NS, timing.reap_after
        )
        latest = self._last_in.get(boot.directory)
        is_lost = latest is not None and put.dot not in latest.peer.store.context
        is_recent = boot.stepped_at - put.at <= DURABLE_AFTER_NS and boot.lost_power
        is_rolled_back = has_exited and (is_recent or boot.has_faulty_disk or is_lost)
        is_from_copy = any(
            put.dot in copy.context or (copy.directory is boot.directory is not None)
            for copy in self._copies_restored
            if put.at <= copy.at <= spread.at
        )
        logs = self._long_logs_at
        was_log_long = bisect_left(logs, listed[-1]) < bisect_right(logs, spread.at)
        return (
            self._grant("beyond the horizon", absent >= timing.horizon)
            or self._grant("beyond horizon_events", was_log_long)
            or self._grant(
                "the writer had no disk", boot.directory is None and (has_exited or is_given_up)
            )
            or self._grant("the put was not on the writer's disk", is_rolled_back)
            or self._grant("the put came from a copy", is_from_copy)
            or self._grant(
                "no member remembered the writer", self._was_forgotten(boot, listed[-1], spread.at)
            )
            or self.most_clocks_were_wrong(listed[-1])
        )

    def _was_forgotten(self, writer: Boot, listed_at: int, until: int) -> bool:
        """Return whether all members that knew `writer` at `listed_at` lost their state in time."""
        if not any(listed_at <= at <= until for at in self._blank_starts):
            return False
        return all(
            self._has_lost_state(boot, until)
            for boot in self.processes.values()
            if boot.host is not writer.host
            and boot.started <= listed_at
            and (boot.exited is None or boot.exited >= listed_at)
        )

    def _has_lost_state(self, boot: Boot, until: int) -> bool:
        """Return whether the memory and the data directory of `boot` were gone by `until`."""
        if boot.directory is not None:
            copies = [copy.at for copy in self._copies_restored if copy.directory is boot.directory]
            if any(boot.started < at <= until for at in copies):
                return True
            if any(host.disk.identity is boot.directory for host in self._hosts):
                return False
        last = self._last_in.get(boot.directory, boot)
        return last.exited is not None and last.exited <= until

    def lanes_were_shared(self, last_change: int) -> bool:
        """Return whether a counter that was last changed at `last_change` may have lost increments.

        That requires the data directories of all acceptors of a parked lane to be cloned.
        """
        shared = any(
            at <= last_change and guards and guards <= self.copied for at, guards in self._parked
        )
        return self._grant("all directories were copied", shared)

    def _grant(self, reason: str, applies: bool) -> bool:
        if applies:
            self._report.exempt(reason)
        return applies


def _may_have_wrong_time(boot: Boot) -> bool:
    """Return whether a process has a wrong wall clock, or follows the clock of another member."""
    is_following = boot.peer._clock._followed_offset is not None
    return is_following or abs(boot.host.clocks.error) > MIN_CLOCK_STEP_NS // 2


def _lists(observer: Boot, boot: Boot) -> bool:
    """Return whether `observer` lists `boot` as running, or listed its directory when it exited."""
    me = boot.peer._membership.me
    claim = observer.peer._membership.get(me.name)
    if claim is None or claim.key != me.key:
        return False
    if observer.exited is not None:
        return claim.state is not State.LEFT
    return claim.state.running and claim.epoch == me.epoch
