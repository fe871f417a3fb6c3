"""Checks the membership events that a process reports against its member table.

An application may build its own member list from the events alone, so the events must produce the
same list as the table. Each event must be a valid transition from the previous event for that
member, no event may be duplicated, and the latest event must match the table. The same comparison
detects a member that is dropped from the table too early.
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

RUNNING_STATES = ("alive", "suspect")
GONE_STATES = ("failed", "left")

ALLOWED_PREVIOUS_STATES: dict[type[MemberEvent], tuple[str, ...]] = {
    MemberSuspected: ("alive", "failed"),
    MemberRecovered: ("suspect", "failed"),
    MemberUpdated: RUNNING_STATES,
    MemberFailed: RUNNING_STATES,
    MemberLeft: (*RUNNING_STATES, "failed"),
    MemberJoined: GONE_STATES,
}
"""For each event type, the states that the previous event for the same epoch may have reported."""

ALLOWED_STATES: dict[type[MemberEvent], tuple[str, ...]] = {
    MemberSuspected: ("suspect",),
    MemberRecovered: ("alive",),
    # Large tags may arrive after their member has become a suspect.
    MemberUpdated: RUNNING_STATES,
    MemberFailed: ("failed",),
    MemberLeft: ("left",),
    MemberJoined: RUNNING_STATES,
}
"""For each event type, the member's allowed states. A new member may already be a suspect."""

EPOCH_START_EVENTS = (MemberJoined, MemberFailed, MemberLeft)
"""The event types that may be the first for a new epoch."""

UNREPORTED_TRANSITIONS = {("left", "failed")}
"""The (last reported state, table state) pairs that may differ. Once a member has left, a claim
that it failed does not produce an event.
"""


@dataclass(slots=True)
class LastEvent:
    """The last event that a process reported about a member."""

    member: Member
    epoch: int
    at: int
    """The time of the event, on the reporting process's clock."""


@dataclass(slots=True)
class ReportedEvents:
    """The events reported by a process."""

    boot: int
    name: str = ""
    clock: int = 0
    """The monotonic time of the process's last step."""
    version: int = -1
    """The version of the member table at the last check."""
    last: dict[str, LastEvent] = field(default_factory=dict)
    """The last event for each member, by name."""


class MemberEventsChecker:
    """Checks that the membership events of each process are consistent and match its table."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._reported: dict[int, ReportedEvents] = {}
        self._names: dict[str, set[str]] = {}
        """The names under which processes have run, by member ID."""

    def on_step(self, host: Host, peer: Peer, clock: int) -> None:
        """Record the clock and the current name of a process after a step."""
        reported = self._reported.get(host.index)
        if reported is None or reported.boot != host.boots:
            reported = self._reported[host.index] = ReportedEvents(host.boots)
        reported.clock = clock
        if reported.name != peer.name:
            reported.name = peer.name
            self._names.setdefault(member_id(peer._membership.me.key).hex(), set()).add(peer.name)
            last = reported.last.get(peer.name)
            if last is not None and last.member.state in GONE_STATES:
                # The name of a failed or departed member is free, and this process has taken it.
                del reported.last[peer.name]

    def on_member_event(self, host: Host, peer: Peer, event: MemberEvent, now: int) -> None:
        """Check that `event` is a valid transition from the previous event for its member."""
        member, claim = event.member, peer._membership.get(event.member.name)
        reported = self._reported[host.index]
        is_freed = isinstance(event, MemberLeft) and (claim is None or claim.state.running)
        if is_freed and self._was_renamed(member):
            # A renamed member releases its old name immediately.
            reported.last.pop(member.name, None)
            return
        if isinstance(event, NameConflict) or claim is None:
            return
        last = reported.last.get(member.name)
        self._report.checked("told")
        if member.state not in ALLOWED_STATES[type(event)] or not _is_valid_transition(
            event, last, claim
        ):
            before = f"after {last.member.state}" if last else "as its first event"
            detail = (
                f"unexpected {type(event).__name__} for {member.name} ({member.state}) {before}"
            )
            self._report("told", host.name, now, detail)
        # The claim may already belong to a later epoch. Unless the event can start an epoch, it
        # still belongs to the epoch of the previous event.
        epoch = claim.epoch if last is None or isinstance(event, EPOCH_START_EVENTS) else last.epoch
        reported.last[member.name] = LastEvent(member, epoch, reported.clock)

    def check(self, host: Host, peer: Peer, now: int) -> None:
        """Compare the member table with the reported events, unless events are still queued."""
        reported, version = self._reported[host.index], peer._membership.version
        pending = any(isinstance(effect, MemberEvent) for effect in peer._outbox.effects)
        if pending or reported.version == version:
            return
        reported.version = version
        members = {each.name: each for each in peer.members() if each.name != peer.name}
        for member in members.values():
            last = reported.last.get(member.name)
            if not _matches_table(last, member):
                shown = "unknown" if last is None else f"{last.member.state} {last.member.tags}"
                detail = f"{member.name} is {member.state} {member.tags}, but reported as {shown}"
                self._report("told", host.name, now, detail)
        for name in [name for name in reported.last if name not in members]:
            last = reported.last.pop(name)
            self._report.checked("listed")
            if last.member.state == "left" and self._was_renamed(last.member):
                # The old name of a renamed member is released without a second leave event.
                continue
            listed_for = reported.clock - last.at
            if last.member.state in RUNNING_STATES or listed_for < peer._timing.reap_after:
                detail = (
                    f"{name} ({last.member.state}) was dropped after {listed_for / SECOND:.1f} s"
                )
                self._report("listed", host.name, now, detail)

    def _was_renamed(self, member: Member) -> bool:
        """Return whether a process with the ID of `member` has run under another name."""
        return bool(self._names.get(member.id, set()) - {member.name})


def _is_valid_transition(event: MemberEvent, last: LastEvent | None, claim: Claim) -> bool:
    """Return whether `event` is a valid transition from `last`."""
    if last is None:
        return isinstance(event, MemberJoined)
    if claim.epoch != last.epoch and isinstance(event, EPOCH_START_EVENTS):
        return True
    return last.member.state in ALLOWED_PREVIOUS_STATES[type(event)]


def _matches_table(last: LastEvent | None, member: Member) -> bool:
    """Return whether the last event for `member` matches its entry in the table."""
    if last is None:
        # No event is expected for a member that was already gone when it was first seen.
        return member.state in GONE_STATES
    reported = last.member
    if reported.state == member.state == "alive":
        return (reported.id, reported.address, reported.tags) == (
            member.id,
            member.address,
            member.tags,
        )
    return (
        reported.state == member.state or (reported.state, member.state) in UNREPORTED_TRANSITIONS
    )
