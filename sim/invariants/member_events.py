"""Compares the membership events that a process reports with its member table.

An application may keep its own list of members from the events alone. So the events must lead to
the same list as the table: each is possible after the last event about that member, none comes
twice, and the last one matches the table. This also shows when a member was dropped from the table.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from coterie.gossip import (
    Member,
    MemberEvent,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberRecovered,
    MemberSuspected,
    MemberUpdated,
    NameConflict,
    Peer,
)
from coterie.gossip.identity import member_id
from coterie.gossip.member import Claim
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report

THERE = ("alive", "suspect")
GONE = ("failed", "left")

FOLLOWS: dict[type[MemberEvent], tuple[str, ...]] = {
    MemberSuspected: ("alive", "failed"),
    MemberRecovered: ("suspect", "failed"),
    MemberUpdated: THERE,
    MemberFailed: THERE,
    MemberLeft: (*THERE, "failed"),
    MemberJoined: GONE,
}
"""For each event: the states that the last event about the same boot of its member may have had."""

SAYS: dict[type[MemberEvent], tuple[str, ...]] = {
    MemberSuspected: ("suspect",),
    MemberRecovered: ("alive",),
    MemberUpdated: THERE,  # large tags may arrive after their member became a suspect
    MemberFailed: ("failed",),
    MemberLeft: ("left",),
    MemberJoined: THERE,
}
"""For each event: the states that its member may have. A new member may be a suspect of others."""

BEGINS = (MemberJoined, MemberFailed, MemberLeft)
"""Events that may be the first about a new boot."""

UNTOLD = {("left", "failed")}
"""Pairs of last reported state and state in the table that may differ: once a member has left, a
claim that it failed is not an event.
"""


@dataclass(slots=True)
class Last:
    """The last event that a process reported about a member."""

    member: Member
    epoch: int
    at: int
    """When, by its own clock."""


@dataclass(slots=True)
class Told:
    """The events that one process reported."""

    boot: int
    name: str = ""
    clock: int = 0
    """Its own monotonic time at its last step."""
    version: int = -1
    """The version of its table at the last check."""
    last: dict[str, Last] = field(default_factory=dict)
    """By the name of the member."""


class NewsChecker:
    """Checks the membership events of every process against each other and its table."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._told: dict[int, Told] = {}
        self._names: dict[str, set[str]] = {}
        """The names under which processes have run, by member ID."""

    def stepped(self, host: Host, peer: Peer, clock: int) -> None:
        """A process handled a datagram, a timer or a call; `clock` is its own monotonic time."""
        told = self._told.get(host.index)
        if told is None or told.boot != host.boots:
            told = self._told[host.index] = Told(host.boots)
        told.clock = clock
        if told.name != peer.name:
            told.name = peer.name
            self._names.setdefault(member_id(peer._membership.me.key).hex(), set()).add(peer.name)

    def told(self, host: Host, peer: Peer, event: MemberEvent, now: int) -> None:
        """A process reported a membership event to its user."""
        member, claim = event.member, peer._membership.get(event.member.name)
        told = self._told[host.index]
        is_freed = isinstance(event, MemberLeft) and (claim is None or claim.state.running)
        if is_freed and self._names.get(member.id, set()) - {member.name}:
            told.last.pop(member.name, None)  # a renamed member frees its old name immediately
            return
        if isinstance(event, NameConflict) or claim is None:
            return
        last = told.last.get(member.name)
        self._report.checked("told")
        if member.state not in SAYS[type(event)] or not _follows(event, last, claim):
            before = f"after {last.member.state}" if last else "not reported before"
            detail = f"{type(event).__name__} of {member.name}, {member.state}, {before}"
            self._report("told", host.name, now, detail)
        # The claim may be of a later boot already: any other event still belongs to the last one.
        epoch = claim.epoch if last is None or isinstance(event, BEGINS) else last.epoch
        told.last[member.name] = Last(member, epoch, told.clock)

    def look(self, host: Host, peer: Peer, now: int) -> None:
        """Compare the table of a process with its events, unless some are still to be reported."""
        told, version = self._told[host.index], peer._membership.version
        pending = any(isinstance(effect, MemberEvent) for effect in peer._outbox.effects)
        if pending or told.version == version:
            return
        told.version = version
        members = {each.name: each for each in peer.members() if each.name != peer.name}
        for member in members.values():
            last = told.last.get(member.name)
            if not _agree(last, member):
                words = "nothing" if last is None else f"{last.member.state} {last.member.tags}"
                detail = f"{member.name} is {member.state} {member.tags}, reported was {words}"
                self._report("told", host.name, now, detail)
        for name in [name for name in told.last if name not in members]:
            last = told.last.pop(name)
            self._report.checked("listed")
            listed = told.clock - last.at
            if last.member.state in THERE or listed < peer._timing.reap_after:
                detail = f"{name}, {last.member.state}, was dropped after {listed / SECOND:.1f} s"
                self._report("listed", host.name, now, detail)


def _follows(event: MemberEvent, last: Last | None, claim: Claim) -> bool:
    """Whether an event is possible after the last one about its member."""
    if last is None:
        return isinstance(event, MemberJoined)
    if claim.epoch != last.epoch and isinstance(event, BEGINS):
        return True
    return last.member.state in FOLLOWS[type(event)]


def _agree(last: Last | None, member: Member) -> bool:
    """Whether the last event about a member matches the table."""
    if last is None:
        return member.state in GONE  # first heard of as gone: no event is due
    told = last.member
    if told.state == member.state == "alive":
        return (told.id, told.address, told.tags) == (member.id, member.address, member.tags)
    return told.state == member.state or (told.state, member.state) in UNTOLD
