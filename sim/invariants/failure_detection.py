"""Checks suspicions, failures and departures: a suspect is declared failed only after its time to
refute, or when enough other members accuse it.

The checker computes that time again, by the formula of `docs/protocol.md`, from the accusers and
the duration of each suspicion. It also reports a process that stood still and then accuses others
because of answers that it missed.

A member that is told to leave has to have left in time; and in a cluster without other faults, all
members learn of a crash as soon as `docs/guarantees.md` says.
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
from coterie.gossip.member import Claim, State
from coterie.gossip.peer import HANDOVER_MIN
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report

ROUNDING = 1000
"""Tolerance between two computations of the same time, in nanoseconds."""


@dataclass(slots=True)
class Pulse:
    """The last steps of one process, and the sizes of its cluster."""

    boot: int
    now: int
    before: int
    """The time of the step before `now`, by its own clock."""
    version: int = -1
    sizes: list[tuple[int, int, int]] = field(default_factory=list)
    """The time of each change by its own clock, the size of its member table from then on, and how
    many of these members were not suspected."""


class VerdictsChecker:
    """Checks every suspicion and every failure that a process declares."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._pulses: dict[int, Pulse] = {}
        self._condemned: dict[tuple[str, int, int], dict[str, None]] = {}
        """Members that declared another failed, by the name, epoch and incarnation of that one."""

        self._last: dict[tuple[int, int, str], tuple[str, int]] = {}
        """By host, boot and member: the last reported state, and when the member joined, by the
        clock of the process."""
        self._known_exits: set[tuple[int, str, int]] = set()
        self.woke = False
        """Whether a timer caused the present step, and not a datagram."""

    def condemned(self, accuser: str, about: Claim) -> None:
        """A member declares another failed."""
        key = about.name, about.epoch, about.incarnation
        self._condemned.setdefault(key, {})[accuser] = None

    def exit_reported(self, host: Host, about: Claim) -> None:
        """Record that the operating system told a member that another process has exited."""
        self._known_exits.add((host.index, about.name, about.epoch))

    def stepped(self, host: Host, peer: Peer, clock: int) -> None:
        """A process handled a datagram, a timer or a call; `clock` is its own monotonic time."""
        pulse = self._pulses.get(host.index)
        if pulse is None or pulse.boot != host.boots:
            pulse = self._pulses[host.index] = Pulse(host.boots, clock, clock)
        if clock != pulse.now:
            pulse.before, pulse.now = pulse.now, clock
        membership = peer._membership
        if pulse.version != membership.version:
            pulse.version, size = membership.version, len(membership)
            unsuspected = size - len(membership.suspicions)
            if not pulse.sizes or pulse.sizes[-1][1:] != (size, unsuspected):
                pulse.sizes.append((clock, size, unsuspected))

    def told(self, host: Host, peer: Peer, event: MemberEvent, now: int) -> None:
        """A process reported a membership event to its user."""
        name, claim = event.member.name, peer._membership.get(event.member.name)
        if claim is None or isinstance(event, MemberUpdated):
            return
        key, clock = (host.index, host.boots, name), self._pulses[host.index].now
        before, joined = self._last.get(key, ("", 0))
        self._last[key] = event.member.state, clock if isinstance(event, MemberJoined) else joined
        if isinstance(event, MemberLeft) and claim.accuser:
            self._report.checked("dismissed")
        if isinstance(event, MemberFailed):
            self._failed(host, peer, claim, now)
            self.condemned(host.member, claim)
        elif isinstance(event, MemberLeft) and claim.accuser and before == "alive":
            ring = peer.keys.ring
            if ring.version and member_id(claim.key) not in ring.stay:
                return  # it was expelled
            detail = f"{claim.accuser} forced {name} to leave"
            self._report("dismissed", host.name, now, detail)
        elif isinstance(event, MemberSuspected) and claim.accuser == host.member:
            self._suspected(host, peer, claim, joined, now)

    def _suspected(self, host: Host, peer: Peer, claim: Claim, joined: int, now: int) -> None:
        """Check that the accuser has probed the suspect, and was running when the answer was
        due.
        """
        timing, pulse = peer._timing, self._pulses[host.index]
        if claim.refused:
            return  # its host refused the probe: no time has to pass
        self._report.checked("past", "awake")
        known = pulse.now - joined
        # Others may send the accuser an accusation that its earlier boot made.
        if host.boots == 1 and known < 4 * timing.probe_timeout_min // 5:
            detail = f"{claim.name} is suspected {known / SECOND:.3f} s after it joined"
            self._report("past", host.name, now, detail)
        stood = pulse.now - pulse.before
        longest = 2 * timing.probe_interval * peer._membership.health.factor
        if self.woke and timing.late and stood > longest:
            detail = f"{claim.name} is suspected after a pause here of {stood / SECOND:.1f} s"
            self._report("awake", host.name, now, detail)

    def _failed(self, host: Host, peer: Peer, claim: Claim, now: int) -> None:
        """Check that a failure has enough accusers, or that its suspicion lasted long enough, and
        not so long that the process must have stood still.
        """
        timing, cases = peer._timing, peer.why(claim.name)
        if timing.verdicts < 2 or not cases or cases[0].outcome != "failed":
            return  # when one verdict suffices, every accuser is believed at once
        if (host.index, claim.name, claim.epoch) in self._known_exits:
            return  # a process that has exited cannot refute
        case = cases[0]
        self._report.checked("patient")
        assert case.ended is not None
        accusers, took = dict(case.accusers), case.ended - case.began
        least, most, unsuspected, first = self._sizes(host.index, case.began)
        if timing.refusals and sum(accusers.values()) >= max(2, min(timing.refusals, least - 1)):
            return
        said = self._condemned.get((claim.name, claim.epoch, claim.incarnation), {})
        if any(len({**accusers, each: True}) >= min(timing.verdicts, least - 1) for each in said):
            return
        words = f"{claim.name} after {took / SECOND:.3f} s, accused by {', '.join(accusers)}"
        if unsuspected == 1 and timing.refusals and any(accusers.values()):
            shortest = patience(timing, least, least, unsuspected)
            own = min(shortest, timing.probe_interval)
            if took + ROUNDING >= own and case.ended - first + ROUNDING >= shortest:
                return
        if case.verdict != host.member:
            self._report("patient", host.name, now, f"{words}, because {case.verdict} said so")
        elif took + ROUNDING < patience(timing, least, len(accusers), unsuspected):
            self._report("patient", host.name, now, f"{words}, too soon for {least} members")
        elif timing.late and not host.service:
            longest = patience(timing, most, 1, most)
            if took > longest + max(timing.late, longest // 4) + ROUNDING:
                self._report("awake", host.name, now, f"{words}: the verdict came late")

    def _sizes(self, index: int, began: int) -> tuple[int, int, int, int]:
        """The smallest and the greatest size of a process's member table since `began`, with the
        suspect; the smallest number of members that were not suspected; and since when there was
        always a suspect.
        """
        sizes = self._pulses[index].sizes
        first = max((at for at, (since, *_) in enumerate(sizes) if since <= began), default=0)
        *counts, last = [size for _, size, _ in sizes[first:]]
        unsuspected = min([count for *_, count in sizes[first:]])
        # The table may have shrunk in the step that opened the suspicion, after its timer was set.
        before = sizes[first - 1][1] if first and sizes[first][0] == began else 0
        row = began
        for since, size, others in reversed(sizes[: first + 1]):
            if size == others:
                break
            row = min(row, since)
        return min([*counts, last + 1]), max([*counts, last + 1, before]), unsuspected, row


def patience(timing: Timing, members: int, accusers: int, unsuspected: int) -> int:
    """The time that a suspect has to refute, in nanoseconds, where that many members are not
    suspected: the formula of `docs/protocol.md`.
    """
    scale = max(1.0, log10(members))
    least = max(timing.suspicion_min, timing.suspicion_mult * scale * timing.probe_interval)
    needed = min(timing.confirmations, members - 2)
    if timing.witnesses and needed > 1:
        needed = max(1, min(needed, unsuspected - 1))
    if needed < 1 or accusers > needed:
        return int(least)
    most = timing.suspicion_factor * least
    return int(most - (most - least) * log(accusers) / log(needed + 1))


SPARE = SECOND
"""Limit on the time that announcing a leave takes in a run without faults."""

HOPS = 12
"""Limit on the datagrams, one after the other, between a crash and the last member that learns of
it: the probe, the indirect probes, their answers, and the dissemination.
"""

HASTE = SECOND // 5
"""Limit on the time that urgent news waits between those datagrams: a few rounds of 20 ms."""

LATE = 2 * SECOND
"""Limit on the delay of a leave beyond its time-out: the process may be slow."""


class Leaving(NamedTuple):
    """A process that was told to leave."""

    boot: int
    until: int
    """When it must have left, by its own clock."""
    stepped: int
    """When it last did something, by the same clock."""


class Ended(NamedTuple):
    """A process that crashed in a cluster without other faults."""

    name: str
    epoch: int
    at: int
    until: int
    witnesses: tuple[tuple[Host, int], ...]
    """The hosts, each with its boot, that must know of it by then."""


class DeparturesChecker:
    """Checks how long leaves take, and how long until a crash is known."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self._leaving: dict[int, Leaving] = {}
        self._ended: Ended | None = None

    def leaves(self, host: Host, peer: Peer, clock: int, *, calm: bool) -> None:
        """A process is told to leave; `clock` is its own monotonic time."""
        wait = peer._timing.leave_timeout
        # Without faults, others soon hold all data of the member, and acknowledge its leave.
        most = min(wait, wait // 2 + SPARE) if calm else wait + LATE
        most += HANDOVER_MIN * peer.shards.is_used
        self._leaving[host.index] = Leaving(host.boots, clock + most, clock)

    def crashed(self, host: Host, now: int, delay: int) -> None:
        """A process is about to crash, in a cluster whose only fault is that datagrams take `delay`
        nanoseconds. If all members agree and are healthy, they must learn of the crash in time.
        """
        peer = host.peer
        running = [each for each in self._hosts if each.running and each.peer is not None]
        if peer is None or not all(_settled(each.peer, running) for each in running):
            return
        others, timing = [each for each in running if each is not host], peer._timing
        if not timing.coordinated or not timing.witnesses or len(others) < 2:
            return
        me = peer._membership.me
        until = now + _known_after(timing, len(others)) + HOPS * delay + HASTE
        witnesses = tuple((each, each.boots) for each in others)
        self._ended = Ended(me.name, me.epoch, now, until, witnesses)

    def disturbed(self) -> None:
        """Another fault occurs: the time-limit for an earlier crash no longer applies."""
        self._ended = None

    def stepped(self, host: Host, peer: Peer, now: int, clock: int) -> None:
        """A process handled a datagram, a timer or a call."""
        leaving = self._leaving.get(host.index)
        if leaving is not None and (leaving.boot != host.boots or peer.phase == "left"):
            del self._leaving[host.index]
        elif leaving is not None:
            # A process that stood still takes what waits before it looks at its timers.
            stood_still = clock - leaving.stepped if clock - leaving.stepped > LATE else 0
            leaving = Leaving(leaving.boot, leaving.until + stood_still, clock)
            self._leaving[host.index] = leaving
            self._report.checked("departs")
            if clock > leaving.until:
                late = (clock - leaving.until) / SECOND
                self._report("departs", host.name, now, f"it should have left {late:.1f} s ago")
        if self._ended is not None and now > self._ended.until:
            self._look(self._ended, now)
            self._ended = None

    def _look(self, ended: Ended, now: int) -> None:
        for host, boot in ended.witnesses:
            if host.boots != boot or host.peer is None:
                continue
            self._report.checked("soon")
            claim = host.peer._membership.get(ended.name)
            if claim is not None and claim.epoch == ended.epoch and claim.state.running:
                after = (now - ended.at) / SECOND
                state = claim.state.name.lower()
                detail = f"{ended.name} is {state} here, {after:.1f} s after its crash"
                self._report("soon", host.name, now, detail)


def _settled(peer: Peer | None, running: Sequence[Host]) -> bool:
    """Whether a process is healthy, and its table shows exactly the running members as alive."""
    if peer is None or peer.phase != "running" or peer._membership.health.score:
        return False
    claims = [claim for claim in peer._membership.claims() if claim.state.running]
    alive = all(claim.state is State.ALIVE for claim in claims)
    return alive and {claim.name for claim in claims} == {host.member for host in running}


def _known_after(timing: Timing, others: int) -> int:
    """Limit on the time until a crash is detected, in nanoseconds, without round trips: two probe
    intervals until the crashed member is probed. If enough probes are refused by its host, that is
    all; otherwise the time-outs and the suspicion follow.
    """
    asked = min(timing.indirect_probes, others - 1)
    needed = max(2, min(timing.refusals, others))
    first = 2 * timing.probe_interval
    if timing.refusals and asked + 1 >= needed:
        return first
    return first + 2 * timing.probe_timeout + patience(timing, others + 1, asked + 1, others)
