"""Checks the timing of suspicions, failure declarations and graceful leaves.

A suspect may be declared failed only after the suspicion timeout, or when enough members accuse it.
The checker recomputes the timeout from the accusers of each suspicion, using the formula in
`docs/explanation/failure-detection.md`, and compares it with the actual duration. It also reports a
process that was paused and then accuses other members because of the acks that it missed.

A graceful leave must complete in bounded time. In a cluster with no other faults, all members must
learn of a crash within the time stated in `docs/guarantees.md`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import log, log10
from typing import NamedTuple

from coterie.gossip import (
    MemberEvent,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberSuspected,
    MemberUpdated,
    Peer,
    Timing,
)
from coterie.gossip.identity import member_id
from coterie.gossip.lifecycle.handoff import MAX_HANDOFF_NS
from coterie.gossip.lifecycle.leave import MIN_SHARD_HANDOFF_NS
from coterie.gossip.member import Claim, State, replica_name
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report

ROUNDING_TOLERANCE_NS = 1000
"""Tolerance for rounding differences between two computations of the same time."""


@dataclass(slots=True)
class StepHistory:
    """The times of a process's last two steps, and the history of its cluster size."""

    boot: int
    now: int
    previous: int
    """The time of the previous step, on the process's own clock."""
    version: int = -1
    sizes: list[tuple[int, int, int]] = field(default_factory=list)
    """For each change of the member table: the local time, the new table size, and the number of
    unsuspected members.
    """


class SuspicionsChecker:
    """Checks every suspicion and every failure that a process declares."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._step_histories: dict[int, StepHistory] = {}
        self._failure_declarations: dict[tuple[str, int, int], dict[str, None]] = {}
        """The members that have declared a member failed, by its name, epoch and incarnation."""

        self._last_states: dict[tuple[int, int, str], tuple[str, int]] = {}
        """The last reported state of each member and the local time at which it joined, by the
        observer's host and boot and the member's name.
        """
        self._false_accusations: set[tuple[str, str]] = set()
        """The accuser and the subject of each lie that has a valid signature."""
        self._known_exits: set[tuple[int, str]] = set()
        """The exits that each host has been told of, as the host and the replica."""
        self.is_timer_step = False
        """Whether the current step was triggered by a timer, as opposed to a datagram."""

    def on_failure_declared(self, accuser: str, about: Claim) -> None:
        """Record a failure declaration by `accuser` about the subject of `about`."""
        key = about.name, about.epoch, about.incarnation
        self._failure_declarations.setdefault(key, {})[accuser] = None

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
        steps = self._step_histories.get(host.index)
        if steps is None or steps.boot != host.boots:
            steps = self._step_histories[host.index] = StepHistory(host.boots, clock, clock)
        if clock != steps.now:
            steps.previous, steps.now = steps.now, clock
        membership = peer._membership
        if steps.version != membership.version:
            steps.version, size = membership.version, len(membership)
            unsuspected = size - len(membership.suspicions)
            if not steps.sizes or steps.sizes[-1][1:] != (size, unsuspected):
                steps.sizes.append((clock, size, unsuspected))

    def on_member_event(self, host: Host, peer: Peer, event: MemberEvent, now: int) -> None:
        """Check the justification for a reported suspicion, failure or forced leave."""
        name, claim = event.member.name, peer._membership.get(event.member.name)
        if claim is None or isinstance(event, MemberUpdated):
            return
        key, clock = (host.index, host.boots, name), self._step_histories[host.index].now
        previous_state, joined = self._last_states.get(key, ("", 0))
        self._last_states[key] = (
            event.member.state,
            clock if isinstance(event, MemberJoined) else joined,
        )
        # A rename frees a name, and another process can take the name in the same step. The table
        # then holds a claim that did not cause the event.
        was_forced_out = (
            isinstance(event, MemberLeft)
            and claim.state is State.LEFT
            and bool(claim.accuser)
            and member_id(claim.key).hex() == event.member.id
        )
        if was_forced_out:
            self._report.checked("dismissed")
        if isinstance(event, MemberFailed):
            self._check_failure(host, peer, claim, now)
            self.on_failure_declared(host.member, claim)
        elif was_forced_out and previous_state == "alive":
            ring = peer.keys.ring
            if ring.version and member_id(claim.key) not in ring.members:
                # An expelled member may be removed while it is alive.
                return
            detail = f"{claim.accuser} forced {name} to leave while it was alive"
            self._report("dismissed", host.name, now, detail)
        elif isinstance(event, MemberSuspected) and claim.accuser == host.member:
            self._check_suspicion(host, peer, claim, joined, now)

    def _check_suspicion(self, host: Host, peer: Peer, claim: Claim, joined: int, now: int) -> None:
        """Report a suspicion raised before a probe could time out, or right after a local pause."""
        timing, steps = peer._timing, self._step_histories[host.index]
        if claim.refused:
            # An ICMP port unreachable error justifies a suspicion immediately.
            return
        if not self.is_timer_step and (host.member, claim.name) in self._false_accusations:
            # Another member has returned the accuser's own lie.
            return
        self._report.checked("past", "awake")
        known_for = steps.now - joined
        # After a restart, the accuser may receive an accusation that its previous process made, so
        # only the first boot is checked.
        if host.boots == 1 and known_for < 4 * timing.probe_timeout_min // 5:
            detail = f"{claim.name} is suspected {known_for / SECOND:.3f} s after it joined"
            self._report("past", host.name, now, detail)
        paused_for = steps.now - steps.previous
        longest = 2 * timing.probe_interval * peer._membership.health.factor
        if self.is_timer_step and timing.late and paused_for > longest:
            detail = f"{claim.name} is suspected after a local pause of {paused_for / SECOND:.1f} s"
            self._report("awake", host.name, now, detail)

    def _check_failure(self, host: Host, peer: Peer, claim: Claim, now: int) -> None:
        """Report a failure declared with too few accusers before the suspicion timeout.

        Also report a failure declared so late that the process must have been paused.
        """
        timing, cases = peer._timing, peer.why(claim.name)
        if timing.verdicts < 2 or not cases or cases[0].outcome != "failed":
            # If a single failure declaration suffices, any accuser is believed immediately.
            return
        if (host.index, replica_name(claim.extensions)) in self._known_exits:
            # A process that is known to have exited cannot refute, so there is no need to wait.
            return
        case = cases[0]
        self._report.checked("patient")
        assert case.ended is not None
        accusers, duration = dict(case.accusers), case.ended - case.began
        min_size, max_size, unsuspected, suspects_since = self._table_sizes_since(
            host.index, case.began
        )
        if timing.refusals and sum(accusers.values()) >= max(2, min(timing.refusals, min_size - 1)):
            return
        declarers = self._failure_declarations.get((claim.name, claim.epoch, claim.incarnation), {})
        if any(
            len({**accusers, each: True}) >= min(timing.verdicts, max(2, min_size - 1))
            for each in declarers
        ):
            return
        summary = (
            f"{claim.name} failed after {duration / SECOND:.3f} s, accused by {', '.join(accusers)}"
        )
        if unsuspected == 1 and timing.refusals and any(accusers.values()):
            shortest = suspicion_timeout(timing, min_size, min_size, unsuspected)
            own = min(shortest, timing.probe_interval)
            if (
                duration + ROUNDING_TOLERANCE_NS >= own
                and case.ended - suspects_since + ROUNDING_TOLERANCE_NS >= shortest
            ):
                return
        if case.verdict != host.member:
            self._report("patient", host.name, now, f"{summary}, declared by {case.verdict}")
        elif duration + ROUNDING_TOLERANCE_NS < suspicion_timeout(
            timing, min_size, len(accusers), unsuspected
        ):
            self._report("patient", host.name, now, f"{summary}, too soon for {min_size} members")
        elif timing.late and not host.service_time_ns:
            longest = suspicion_timeout(timing, max_size, 1, max_size)
            if duration > longest + max(timing.late, longest // 4) + ROUNDING_TOLERANCE_NS:
                self._report("awake", host.name, now, f"{summary}, long after the timeout")

    def _table_sizes_since(self, index: int, began: int) -> tuple[int, int, int, int]:
        """Summarize the member table of host `index` since the time `began`.

        Returns:
            The minimum and maximum table size, including the suspect; the minimum number of
            unsuspected members; and the time since which at least one member has been suspected
            without interruption.
        """
        sizes = self._step_histories[index].sizes
        first = max((at for at, (since, *_) in enumerate(sizes) if since <= began), default=0)
        *counts, last = [size for _, size, _ in sizes[first:]]
        unsuspected = min([count for *_, count in sizes[first:]])
        # The table may have shrunk in the step that opened the suspicion, after its timer was set.
        before = sizes[first - 1][1] if first and sizes[first][0] == began else 0
        suspects_since = began
        for since, size, others in reversed(sizes[: first + 1]):
            if size == others:
                break
            suspects_since = min(suspects_since, since)
        return (
            min([*counts, last + 1]),
            max([*counts, last + 1, before]),
            unsuspected,
            suspects_since,
        )


def suspicion_timeout(timing: Timing, members: int, accusers: int, unsuspected: int) -> int:
    """Return the time that a suspect has to refute, in nanoseconds.

    This is an independent implementation of the formula in `docs/explanation/failure-detection.md`.
    """
    scale = max(1.0, log10(members))
    min_timeout = max(timing.suspicion_min, timing.suspicion_mult * scale * timing.probe_interval)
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


class PendingLeave(NamedTuple):
    """A graceful leave in progress."""

    boot: int
    deadline: int
    """The deadline of the leave, on the process's own clock."""
    last_step: int
    """The time of the process's last step, on the same clock."""
    grace: int
    """The extension of the deadline if a fault occurs during the leave."""


class UndetectedCrash(NamedTuple):
    """A crash in an otherwise fault-free cluster."""

    name: str
    epoch: int
    at: int
    deadline: int
    witnesses: tuple[tuple[Host, int], ...]
    """The host and boot of each process that must learn of the crash by the deadline."""


class DeparturesChecker:
    """Checks the duration of graceful leaves, and the time to detect a crash."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self._leaving: dict[int, PendingLeave] = {}
        self._crash: UndetectedCrash | None = None

    def on_leave(
        self, host: Host, peer: Peer, clock: int, *, calm: bool, has_handover: bool
    ) -> None:
        """Set the deadline for a process that has been asked to leave at its local time `clock`."""
        # The leaving member may have been due to probe the crashed member.
        self._crash = None
        wait = peer._timing.leave_timeout
        # Without faults, the other members quickly receive all data and acknowledge the leave.
        limit = min(wait, wait // 2 + MAX_LEAVE_ANNOUNCEMENT_NS)
        with_faults = wait + MAX_LEAVE_OVERRUN_NS
        others = [each.process for each in self._hosts if each.running and each is not host]
        if peer.store.context and not has_handover:
            with_faults += MAX_HANDOFF_NS
        if not calm or not all(other.has_caught_up for other in others):
            limit = with_faults
        limit += peer._timing.pull_delay * 2 * (not peer.running())
        deadline = clock + limit + MIN_SHARD_HANDOFF_NS * peer.shards.is_used
        grace = max(0, with_faults - limit)
        self._leaving[host.index] = PendingLeave(host.boots, deadline, clock, grace)

    def on_crash(self, host: Host, now: int, delay: int) -> None:
        """Set the deadline for detecting the imminent crash of `host`.

        The cluster must have no fault other than a network latency of `delay` nanoseconds. The
        deadline applies only if all members are healthy and agree on the membership.
        """
        peer = host.peer
        running = [each for each in self._hosts if each.running and each.peer is not None]
        if peer is None or not all(_is_stable(each.peer, running) for each in running):
            return
        others, timing = [each for each in running if each is not host], peer._timing
        if not timing.coordinated or not timing.witnesses or len(others) < 2:
            return
        me = peer._membership.me
        deadline = (
            now
            + _max_detection_time(timing, len(others))
            + MAX_DETECTION_HOPS * delay
            + MAX_GOSSIP_DELAY_NS
        )
        witnesses = tuple((each, each.boots) for each in others)
        self._crash = UndetectedCrash(me.name, me.epoch, now, deadline, witnesses)

    def on_fault(self) -> None:
        """Cancel the deadline for detecting a crash, and give leaves their full timeout."""
        self._crash = None
        for index, leave in self._leaving.items():
            self._leaving[index] = leave._replace(deadline=leave.deadline + leave.grace, grace=0)

    def on_step(self, host: Host, peer: Peer, now: int, clock: int) -> None:
        """Check the deadlines for leaving and for detecting a crash."""
        leaving = self._leaving.get(host.index)
        if leaving is not None and (leaving.boot != host.boots or peer.phase == "left"):
            del self._leaving[host.index]
        elif leaving is not None:
            # After a pause, a process handles its queued datagrams before its timers, so extend the
            # deadline by the length of the pause.
            paused_for = (
                clock - leaving.last_step if clock - leaving.last_step > MAX_LEAVE_OVERRUN_NS else 0
            )
            leaving = leaving._replace(deadline=leaving.deadline + paused_for, last_step=clock)
            excess = leaving.deadline - clock - MAX_LEAVE_ANNOUNCEMENT_NS
            if leaving.grace and excess > 0 and peer._membership.me.state is State.LEFT:
                # Without faults, the announcement may not use the time that the handoff has saved.
                deadline, grace = leaving.deadline - excess, leaving.grace + excess
                leaving = leaving._replace(deadline=deadline, grace=grace)
            self._leaving[host.index] = leaving
            self._report.checked("departs")
            if clock > leaving.deadline:
                late = (clock - leaving.deadline) / SECOND
                self._report("departs", host.name, now, f"the leave is {late:.1f} s overdue")
        if self._crash is not None and now > self._crash.deadline:
            self._check_crash_detected(self._crash, now)
            self._crash = None

    def _check_crash_detected(self, crash: UndetectedCrash, now: int) -> None:
        for host, boot in crash.witnesses:
            if host.boots != boot or host.peer is None:
                continue
            self._report.checked("soon")
            claim = host.peer._membership.get(crash.name)
            if claim is not None and claim.epoch == crash.epoch and claim.state.running:
                after = (now - crash.at) / SECOND
                state = claim.state.name.lower()
                detail = f"{crash.name} is still {state} {after:.1f} s after its crash"
                self._report("soon", host.name, now, detail)


def _is_stable(peer: Peer | None, running: Sequence[Host]) -> bool:
    """Return whether `peer` is healthy and lists exactly the `running` members, all as alive."""
    if peer is None or peer.phase != "running" or peer._membership.health.score:
        return False
    claims = [claim for claim in peer._membership.claims() if claim.state.running]
    alive = all(claim.state is State.ALIVE for claim in claims)
    return alive and {claim.name for claim in claims} == {host.member for host in running}


def _max_detection_time(timing: Timing, others: int) -> int:
    """Return the maximum time to detect a crash, in nanoseconds, excluding network latency.

    The crashed member is probed within two probe intervals. If enough probes trigger ICMP port
    unreachable errors, it is declared failed immediately. Otherwise the probe timeouts and the
    suspicion timeout follow.
    """
    relays = min(timing.indirect_probes, others - 1)
    needed = max(2, min(timing.refusals, others))
    first = 2 * timing.probe_interval
    if timing.refusals and relays + 1 >= needed:
        return first
    return (
        first + 2 * timing.probe_timeout + suspicion_timeout(timing, others + 1, relays + 1, others)
    )
