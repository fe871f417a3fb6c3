"""Checks the timing of suspicions, failure declarations and graceful leaves.

A suspect may be declared failed only after the suspicion timeout, or when enough members accuse it.
The checker recomputes the timeout from the accusers of each suspicion, using the formula in
`docs/internals/failure-detection.md`, and compares it with the actual duration. It also reports a
process that was paused and then accuses other members because of the acks that it missed.

A graceful leave must complete in bounded time. In a cluster with no other faults, all members must
learn of a crash within the time stated in `docs/internals/guarantees.md`.

The checks depend on these fields of `Timing`:

* `verdicts`: the number of accusers that a member requires to accept another's failure declaration.
* `refusals`: the number of accusers with an ICMP port unreachable error that end a suspicion early.
* `witnesses`: the number of members that an accuser asks to probe the suspect.
* `late`: the delay of a timer beyond which a process assumes that it was paused.

Zero disables each of the last three.

With `Timing.coordinated`, members share one probe order, so that each member is probed about once
per interval. A host with a nonzero `service_time_ns` has a slow CPU.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import log, log10
from typing import NamedTuple

from coterie import gossip
from coterie.gossip import Case, MemberEvent, Peer, Timing
from coterie.gossip.identity import member_id
from coterie.gossip.lifecycle.handoff import MAX_HANDOFF_NS
from coterie.gossip.lifecycle.leave import MIN_SHARD_HANDOFF_NS
from coterie.gossip.member import Claim, State, replica_name
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report, Rule
from coterie.sim.invariants.peer_state import ProcessId, process_id

ROUNDING_TOLERANCE_NS = 1000
"""Tolerance for rounding differences between two computations of the same time."""

MIN_WATCH_NS = 60 * SECOND
"""How long a process must have repeated a probe before it may disregard its own pauses."""


class TableSize(NamedTuple):
    """The size of a member table, from the time `since` on its process's own clock."""

    since: int
    members: int
    """The number of alive and suspected members, including the process itself."""
    unsuspected: int
    """The number of those members that are not suspected. 1 means only the process itself."""


class SizeRange(NamedTuple):
    """The extremes of a member table during a suspicion, whose timeout depends on the size."""

    smallest: int
    largest: int
    fewest_unsuspected: int


@dataclass(slots=True)
class StepHistory:
    """The recent steps (datagrams, timers and calls) of a process, on the process's own clock."""

    latest_step: int
    previous_step: int
    table_version: int = -1
    sizes: list[TableSize] = field(default_factory=list)
    """Every change in the size of the member table, oldest first."""
    reported_states: dict[str, str] = field(default_factory=dict)
    """The state of each member in the latest event that the process reported about it."""
    joined_at: dict[str, int] = field(default_factory=dict)

    def sizes_since(self, start: int) -> SizeRange:
        """Return the sizes during a suspicion that began at `start` and has just ended."""
        first = self._index_at(start)
        *earlier, current = [size.members for size in self.sizes[first:]]
        # The current size excludes the suspect, which has just failed, so add it back.
        counts = [*earlier, current + 1]
        # The table may have shrunk in the step that opened the suspicion, after its timer was set.
        before = self.sizes[first - 1].members if first and self.sizes[first].since == start else 0
        unsuspected = min(size.unsuspected for size in self.sizes[first:])
        return SizeRange(min(counts), max(*counts, before), unsuspected)

    def suspecting_since(self, time: int) -> int:
        """Return the start of the period up to `time` in which some member was always suspected."""
        for size in reversed(self.sizes[: self._index_at(time) + 1]):
            if size.unsuspected == size.members:
                break
            time = min(time, size.since)
        return time

    def _index_at(self, time: int) -> int:
        return max((i for i, size in enumerate(self.sizes) if size.since <= time), default=0)


class SuspicionsChecker:
    """Checks every suspicion and every failure that a process declares."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._histories: dict[ProcessId, StepHistory] = {}
        self._declarers: dict[tuple[str, int, int], set[str]] = {}
        """The members that have declared a member failed, by its name, epoch and incarnation."""
        self._false_accusations: set[tuple[str, str]] = set()
        """The accuser and the subject of each lie that has a valid signature."""
        self._known_exits: set[tuple[int, str]] = set()
        """The host index and the replica of each exit that the operating system has reported."""
        self.is_timer_step = False
        """Whether the current step was triggered by a timer, as opposed to a datagram."""

    def on_failure_declared(self, accuser: str, about: Claim) -> None:
        """Record a failure declaration by `accuser` about the subject of `about`."""
        key = about.name, about.epoch, about.incarnation
        self._declarers.setdefault(key, set()).add(accuser)

    def on_false_accusation(self, accuser: str, about: Claim) -> None:
        """Record a lie about the subject of `about` that has a valid signature of `accuser`."""
        self._false_accusations.add((accuser, about.name))
        if about.state is State.FAILED:
            self.on_failure_declared(accuser, about)

    def on_exit_reported(self, host: Host, about: Claim) -> None:
        """Record a process exit reported to `host` by the operating system."""
        self._known_exits.add((host.index, replica_name(about.extensions)))

    def on_step(self, host: Host, peer: Peer, clock: int) -> None:
        """Record the time of a step, and any change in the size of the member table."""
        process = process_id(host)
        membership = peer.components.membership
        history = self._histories.get(process)
        if history is None:
            history = StepHistory(clock, clock)
            self._histories[process] = history
        if clock != history.latest_step:
            history.previous_step, history.latest_step = history.latest_step, clock
        if history.table_version != membership.version:
            history.table_version = membership.version
            size = TableSize(clock, len(membership), len(membership) - len(membership.suspicions))
            if not history.sizes or history.sizes[-1]._replace(since=clock) != size:
                history.sizes.append(size)

    def on_member_event(self, host: Host, peer: Peer, event: MemberEvent, now: int) -> None:
        """Check the justification for a reported suspicion, failure or forced leave."""
        name = event.member.name
        claim = peer.components.membership.get(name)
        if claim is None or isinstance(event, gossip.MemberUpdated):
            return
        history = self._histories[process_id(host)]
        previous_state = history.reported_states.get(name)
        history.reported_states[name] = event.member.state
        if isinstance(event, gossip.MemberJoined):
            history.joined_at[name] = history.latest_step
        # A rename frees a name, and another process can take the name in the same step. The table
        # then holds a claim that did not cause the event.
        # A claim that a member has left names an accuser only if the leave was forced.
        was_forced_out = (
            isinstance(event, gossip.MemberLeft)
            and claim.state is State.LEFT
            and bool(claim.accuser)
            and member_id(claim.key).hex() == event.member.id
        )
        if was_forced_out:
            self._report.checked(Rule.NO_WRONG_FORCED_LEAVE)
        if isinstance(event, gossip.MemberFailed):
            self._check_failure(host, peer, claim, now)
            self.on_failure_declared(host.member, claim)
        elif was_forced_out and previous_state == "alive":
            ring = peer.components.keys.ring
            # A keyring lists the admitted members. Version 0 means that there is no keyring yet.
            if ring.version and member_id(claim.key) not in ring.members:
                # An expelled member may be removed while it is alive.
                return
            detail = f"{claim.accuser} forced {name} to leave while it was alive"
            self._report(Rule.NO_WRONG_FORCED_LEAVE, host.name, now, detail)
        elif isinstance(event, gossip.MemberSuspected) and claim.accuser == host.member:
            self._check_suspicion(host, peer, claim, now)

    def _check_suspicion(self, host: Host, peer: Peer, claim: Claim, now: int) -> None:
        """Report a suspicion raised before a probe could time out, or right after a local pause."""
        timing = peer.components.timing
        history = self._histories[process_id(host)]
        if claim.refused:
            # An ICMP port unreachable error justifies a suspicion immediately (MEMBER-2).
            return
        if not self.is_timer_step and (host.member, claim.name) in self._false_accusations:
            # This host forged the accusation earlier, and gossip has brought it back (MEMBER-17).
            return
        self._report.checked(Rule.NO_EARLY_SUSPICION, Rule.NO_BLAME_AFTER_PAUSE)
        known_for = history.latest_step - history.joined_at.get(claim.name, 0)
        # After a restart, the accuser may receive an accusation that its previous process made, so
        # only the first boot is checked. A relayed probe gives up after 80% of the probe timeout.
        if host.boots == 1 and known_for < 4 * timing.probe_timeout_min // 5:
            detail = f"{claim.name} is suspected {known_for / SECOND:.3f} s after it joined"
            self._report(Rule.NO_EARLY_SUSPICION, host.name, now, detail)
        if _watched_for(peer, claim, history) >= MIN_WATCH_NS:
            return
        paused_for = history.latest_step - history.previous_step
        # A running process wakes for every probe, so a gap of two intervals indicates a pause.
        # `health.factor` is the local health multiplier of Lifeguard, which stretches the interval.
        longest = 2 * timing.probe_interval * peer.components.membership.health.factor
        if self.is_timer_step and timing.late and paused_for > longest:
            detail = f"{claim.name} is suspected after a local pause of {paused_for / SECOND:.1f} s"
            self._report(Rule.NO_BLAME_AFTER_PAUSE, host.name, now, detail)

    def _check_failure(self, host: Host, peer: Peer, claim: Claim, now: int) -> None:
        """Report a failure declared with too few accusers before the suspicion timeout.

        Unless the suspect is known to have exited or a single declaration suffices, a failure needs
        one of three justifications, which are tested in this order: enough accusers, the shorter
        wait of a process that suspects all other members, or the process's own suspicion timeout.

        Also report a failure declared so late that the process must have been paused.
        """
        timing = peer.components.timing
        # A `Case` is the record of one suspicion. The latest comes first.
        cases = peer.suspicions(claim.name)
        if timing.verdicts < 2 or not cases or cases[0].outcome != "failed":
            # If a single failure declaration suffices, any accuser is believed immediately.
            return
        if (host.index, replica_name(claim.extensions)) in self._known_exits:
            # A process that is known to have exited cannot refute, so there is no need to wait.
            return
        case = cases[0]
        self._report.checked(Rule.NO_EARLY_FAILURE)
        assert case.ended is not None
        history = self._histories[process_id(host)]
        sizes = history.sizes_since(case.began)
        if self._has_enough_accusers(timing, claim, case, sizes):
            return
        duration = case.ended - case.began
        waited = duration + ROUNDING_TOLERANCE_NS
        if _has_waited_as_sole_survivor(timing, case, history, waited):
            return
        accusers = dict(case.accusers)
        min_size, max_size, unsuspected = sizes
        summary = f"{claim.name} failed after {duration / SECOND:.3f} s"
        summary += f", accused by {', '.join(accusers)}"
        # With too few accusers, only the timeout of this process can justify the failure.
        # `case.verdict` names the member that declared it.
        if case.verdict != host.member:
            detail = f"{summary}, declared by {case.verdict}"
            self._report(Rule.NO_EARLY_FAILURE, host.name, now, detail)
        elif waited < suspicion_timeout(timing, min_size, len(accusers), unsuspected):
            detail = f"{summary}, too soon for {min_size} members"
            self._report(Rule.NO_EARLY_FAILURE, host.name, now, detail)
        elif timing.late and not host.service_time_ns:
            if _watched_for(peer, claim, history) >= MIN_WATCH_NS:
                return
            # The timeout is longest with a single accuser. A timer that fires much later than that
            # indicates a pause, during which the process could not receive a refutation.
            longest = suspicion_timeout(timing, max_size, 1, max_size)
            if duration > longest + max(timing.late, longest // 4) + ROUNDING_TOLERANCE_NS:
                detail = f"{summary}, long after the timeout"
                self._report(Rule.NO_BLAME_AFTER_PAUSE, host.name, now, detail)

    def _has_enough_accusers(
        self, timing: Timing, claim: Claim, case: Case, sizes: SizeRange
    ) -> bool:
        """Return whether the accusers in `case` justify a failure before the suspicion timeout."""
        # A small cluster lowers both thresholds, but never below two accusers.
        others = sizes.smallest - 1
        if timing.refusals and _count_icmp_errors(case) >= max(2, min(timing.refusals, others)):
            return True
        # Otherwise, some member must have declared the failure, and that member counts as an
        # accuser. If A and B accuse the suspect and C declares it failed, there are three accusers.
        needed = min(timing.verdicts, max(2, others))
        accusers = {name for name, _ in case.accusers}
        declarers = self._declarers.get((claim.name, claim.epoch, claim.incarnation), ())
        return any(len(accusers | {declarer}) >= needed for declarer in declarers)


def _watched_for(peer: Peer, claim: Claim, history: StepHistory) -> int:
    """Return for how long a process had repeated a probe of `claim` before its latest step."""
    watch = peer.components.prober._silence_watch._watches.get(claim.name)
    return 0 if watch is None else history.previous_step - watch.began


def _count_icmp_errors(case: Case) -> int:
    """Return the number of accusers that have found the suspect's port closed."""
    # Each accuser is paired with a flag that is true after an ICMP error.
    return sum(dict(case.accusers).values())


def _has_waited_as_sole_survivor(
    timing: Timing, case: Case, history: StepHistory, waited: int
) -> bool:
    """Return whether a process that suspects all other members has `waited` long enough.

    No member is left to confirm its suspicions. If the suspect's port is closed, the process
    therefore uses the shortest timeout, and counts it from its first suspicion of any member. Each
    individual suspicion must still last one probe interval, or the shortest timeout if that is
    less.
    """
    members, _, unsuspected = history.sizes_since(case.began)
    if unsuspected != 1 or not timing.refusals or not _count_icmp_errors(case):
        return False
    # The timeout is shortest if every member is an accuser.
    shortest = suspicion_timeout(timing, members, members, unsuspected)
    waited_for_all = waited + case.began - history.suspecting_since(case.began)
    return waited >= min(shortest, timing.probe_interval) and waited_for_all >= shortest


def suspicion_timeout(timing: Timing, members: int, accusers: int, unsuspected: int) -> int:
    """Return the time that a suspect has to refute, in nanoseconds.

    This is an independent implementation of the formula in `docs/internals/failure-detection.md`.
    """
    scale = max(1.0, log10(members))
    min_timeout = max(timing.suspicion_min, timing.suspicion_mult * scale * timing.probe_interval)
    # As in Lifeguard, the timeout falls to its minimum as `needed` further accusers confirm the
    # suspicion. With witnesses, suspected members are not expected to confirm it.
    needed = min(timing.confirmations, members - 2)
    if timing.witnesses and needed > 1:
        needed = max(1, min(needed, unsuspected - 1))
    if needed < 1 or accusers > needed:
        return int(min_timeout)
    max_timeout = timing.suspicion_factor * min_timeout
    return int(max_timeout - (max_timeout - min_timeout) * log(accusers) / log(needed + 1))


MAX_LEAVE_ANNOUNCEMENT_NS = SECOND
"""Maximum time needed to announce a leave in a run without faults."""

MAX_DETECTION_HOPS = 12
"""Maximum number of consecutive datagrams between a crash and the last member learning of it: the
probe, the indirect probes, their responses, and dissemination.
"""

MAX_GOSSIP_DELAY_NS = SECOND // 5
"""Maximum total time for which urgent updates wait between hops: a few gossip rounds of 20 ms."""

MAX_LEAVE_OVERRUN_NS = 2 * SECOND
"""Maximum time by which a leave may overrun its timeout, to allow for a slow process."""


@dataclass(slots=True)
class PendingLeave:
    """A graceful leave in progress. All times are on the process's own clock."""

    process: ProcessId
    deadline: int
    last_step: int
    grace: int
    """The extension of the deadline if a fault occurs during the leave."""
    may_await_seed: bool
    """Whether the process has no disk, and a seed that has left may send no ICMP error."""

    def use_grace(self) -> None:
        """Extend the deadline by `grace`, unless that has already happened."""
        self.deadline += self.grace
        self.grace = 0


class UndetectedCrash(NamedTuple):
    """A crash in an otherwise fault-free cluster."""

    name: str
    epoch: int
    at: int
    deadline: int
    witnesses: list[ProcessId]
    """The processes that must learn of the crash by the deadline."""
    may_miss_witness: bool
    """Whether gossip may miss a witness, so that the deadline applies only to the first witness."""


class DeparturesChecker:
    """Checks the duration of graceful leaves, and the time to detect a crash."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self._leaving: dict[int, PendingLeave] = {}
        self._crash: UndetectedCrash | None = None

    def on_leave(
        self,
        host: Host,
        peer: Peer,
        clock: int,
        *,
        fault_free: bool,
        has_handover: bool,
        has_silent_hosts: bool,
    ) -> None:
        """Set the deadline for a process that has been asked to leave.

        A leave first hands off data, and then announces itself. `clock` is the local time of the
        process plus any handoff wait that the caller requested, in which case `has_handover` is
        true. The deadline is tight without faults, and `on_fault` extends it by `grace`.
        """
        # The leaving member may have been due to probe the crashed member.
        self._crash = None
        wait = peer.components.timing.leave_timeout
        # The handoff and the announcement each get half of `leave_timeout`. Without faults, the
        # other members quickly receive all data and acknowledge the leave.
        limit = min(wait, wait // 2 + MAX_LEAVE_ANNOUNCEMENT_NS)
        limit_with_faults = wait + MAX_LEAVE_OVERRUN_NS
        others = [other.process for other in self._hosts if other.running and other is not host]
        # Without a requested wait, a member that has data may use the default handoff time.
        if peer.store.context and not has_handover:
            limit_with_faults += MAX_HANDOFF_NS
        if not fault_free or not all(other.has_caught_up for other in others):
            limit = limit_with_faults
        # A member that is alone may first ask its seeds twice, and wait `pull_delay` each time.
        if not peer.components.roster.running():
            limit += 2 * peer.components.timing.pull_delay
        # A member that takes part in sharding also hands off its shards.
        has_shards = peer.components.rebalancer.is_used
        deadline = clock + limit + (MIN_SHARD_HANDOFF_NS if has_shards else 0)
        grace = max(0, limit_with_faults - limit)
        seeds = peer.components.reconnect.addresses.once_occupied()
        may_await_seed = has_silent_hosts and host.diskless and bool(seeds)
        leave = PendingLeave(process_id(host), deadline, clock, grace, may_await_seed)
        self._leaving[host.index] = leave
        # If no full member stays, each leaver may have the last copy, and waits for a silent seed.
        if all(other.components.membership.me.is_observer for other in others):
            for leave in self._leaving.values():
                if leave.may_await_seed:
                    leave.use_grace()

    def on_crash(self, host: Host, now: int, delay: int) -> None:
        """Set the deadline for detecting the imminent crash of `host`.

        The cluster must have no fault other than a network latency of `delay` nanoseconds. The
        deadline applies only if all members are healthy and agree on the membership.
        """
        peer = host.peer
        running = [other for other in self._hosts if other.running]
        if peer is None or not all(_is_stable(other.process, running) for other in running):
            return
        witnesses = [process_id(other) for other in running if other is not host]
        timing = peer.components.timing
        me = peer.components.membership.me
        if not timing.coordinated or not timing.witnesses or len(witnesses) < 2:
            return
        # With fewer retransmissions, gossip can miss a member, and only a later probe informs it.
        may_miss_witness = timing.retransmit_mult < Timing.lan().retransmit_mult
        spread = MAX_DETECTION_HOPS * delay + MAX_GOSSIP_DELAY_NS
        deadline = now + _max_detection_time(timing, len(witnesses)) + spread
        self._crash = UndetectedCrash(me.name, me.epoch, now, deadline, witnesses, may_miss_witness)

    def on_fault(self) -> None:
        """Cancel the deadline for detecting a crash, and give leaves their full timeout."""
        self._crash = None
        for leave in self._leaving.values():
            leave.use_grace()

    def on_step(self, host: Host, peer: Peer, now: int, clock: int) -> None:
        """Check the deadlines for leaving and for detecting a crash."""
        leave = self._leaving.get(host.index)
        if leave is not None and (leave.process != process_id(host) or peer.phase == "left"):
            del self._leaving[host.index]
        elif leave is not None:
            # After a pause, a process handles its queued datagrams before its timers, so extend the
            # deadline by the length of the pause.
            if (pause := clock - leave.last_step) > MAX_LEAVE_OVERRUN_NS:
                leave.deadline += pause
            leave.last_step = clock
            excess = leave.deadline - clock - MAX_LEAVE_ANNOUNCEMENT_NS
            if leave.grace and excess > 0 and peer.components.membership.me.state is State.LEFT:
                # The handoff has ended early and no fault has occurred. Allow only the time for the
                # announcement, and keep the rest in `grace` in case a fault follows.
                leave.deadline -= excess
                leave.grace += excess
            self._report.checked(Rule.TIMELY_LEAVE)
            if clock > leave.deadline:
                detail = f"the leave is {(clock - leave.deadline) / SECOND:.1f} s overdue"
                self._report(Rule.TIMELY_LEAVE, host.name, now, detail)
        if self._crash is not None and now > self._crash.deadline:
            self._check_crash_detected(self._crash, now)
            self._crash = None

    def _check_crash_detected(self, crash: UndetectedCrash, now: int) -> None:
        unaware: dict[str, State] = {}
        for host in self._hosts:
            if process_id(host) not in crash.witnesses or host.peer is None:
                continue
            self._report.checked(Rule.FAST_DETECTION)
            claim = host.peer.components.membership.get(crash.name)
            if claim is not None and claim.epoch == crash.epoch and claim.state.running:
                unaware[host.name] = claim.state
        if crash.may_miss_witness and len(unaware) < len(crash.witnesses):
            return
        after = (now - crash.at) / SECOND
        for name, state in unaware.items():
            detail = f"{crash.name} is still {state.name.lower()} {after:.1f} s after its crash"
            self._report(Rule.FAST_DETECTION, name, now, detail)


def _is_stable(peer: Peer, running: Sequence[Host]) -> bool:
    """Return whether `peer` is healthy and lists exactly the `running` members, all as alive."""
    if peer.phase != "running" or peer.components.membership.health.score:
        return False
    claims = [claim for claim in peer.components.membership.claims() if claim.state.running]
    are_alive = all(claim.state is State.ALIVE for claim in claims)
    return are_alive and {claim.name for claim in claims} == {host.member for host in running}


def _max_detection_time(timing: Timing, others: int) -> int:
    """Return the maximum time to detect a crash, in nanoseconds, excluding network latency.

    The crashed member is probed within two probe intervals. If enough probes trigger ICMP port
    unreachable errors, it is declared failed immediately. Otherwise the probe timeouts and the
    suspicion timeout follow.
    """
    relays = min(timing.indirect_probes, others - 1)
    needed = max(2, min(timing.refusals, others))
    until_probed = 2 * timing.probe_interval
    if timing.refusals and relays + 1 >= needed:
        return until_probed
    suspicion = suspicion_timeout(timing, others + 1, relays + 1, others)
    return until_probed + 2 * timing.probe_timeout + suspicion
