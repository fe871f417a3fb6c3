"""Checks the membership events that a process reports against its member table.

An application may build its own member list from the events alone, so the events must produce the
same list as the table. Each event must be a valid transition from the previous event for that
member, no event may be duplicated, and the latest event must match the table. The same comparison
detects a member that is dropped from the table too early.
"""

from collections import defaultdict
from dataclasses import dataclass, field

from coterie import gossip
from coterie.gossip import Member, MemberEvent, Peer
from coterie.gossip.identity import member_id
from coterie.gossip.member import Claim
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report, Rule
from coterie.sim.invariants.peer_state import ProcessId, process_id

RUNNING_STATES = ("alive", "suspect")
STOPPED_STATES = ("failed", "left")

ALLOWED_PREVIOUS_STATES: dict[type[MemberEvent], tuple[str, ...]] = {
    gossip.MemberSuspected: ("alive", "failed"),
    gossip.MemberRecovered: ("suspect", "failed"),
    gossip.MemberUpdated: RUNNING_STATES,
    gossip.MemberFailed: RUNNING_STATES,
    gossip.MemberLeft: (*RUNNING_STATES, "failed"),
    gossip.MemberJoined: STOPPED_STATES,
}
"""For each event type, the states that the previous event for the same epoch may have reported."""

ALLOWED_STATES: dict[type[MemberEvent], tuple[str, ...]] = {
    gossip.MemberSuspected: ("suspect",),
    gossip.MemberRecovered: ("alive",),
    # Large tags may arrive after their member has become a suspect.
    gossip.MemberUpdated: RUNNING_STATES,
    gossip.MemberFailed: ("failed",),
    gossip.MemberLeft: ("left",),
    gossip.MemberJoined: RUNNING_STATES,
}
"""For each event type, the member's allowed states. A new member may already be a suspect."""

EPOCH_START_EVENTS = (gossip.MemberJoined, gossip.MemberFailed, gossip.MemberLeft)
"""The event types that may be the first for a new epoch."""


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

    own_name: str = ""
    clock: int = 0
    """The monotonic time of the process's last step."""
    table_version: int = -1
    """The version of the member table at the last check."""
    last_events: dict[str, LastEvent] = field(default_factory=dict)


class MemberEventsChecker:
    """Checks that the membership events of each process are consistent and match its table."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._reported: defaultdict[ProcessId, ReportedEvents] = defaultdict(ReportedEvents)
        self._names_by_id: defaultdict[str, set[str]] = defaultdict(set)

    def on_step(self, host: Host, peer: Peer, clock: int) -> None:
        """Record the clock and the current name of a process after a step."""
        reported = self._reported[process_id(host)]
        reported.clock = clock
        if reported.own_name != peer.name:
            reported.own_name = peer.name
            self._names_by_id[member_id(peer.components.membership.me.key).hex()].add(peer.name)
            last = reported.last_events.get(peer.name)
            if last is not None and last.member.state in STOPPED_STATES:
                # The name of a failed or departed member is free, and this process has taken it.
                del reported.last_events[peer.name]

    def on_member_event(self, host: Host, peer: Peer, event: MemberEvent, now: int) -> None:
        """Check that `event` is a valid transition from the previous event for its member."""
        member = event.member
        claim = peer.components.membership.get(member.name)
        reported = self._reported[process_id(host)]
        is_freed = isinstance(event, gossip.MemberLeft) and (claim is None or claim.state.running)
        if is_freed and self._was_renamed(member):
            # A renamed member releases its old name immediately.
            reported.last_events.pop(member.name, None)
            return
        if isinstance(event, gossip.NameConflict) or claim is None:
            return
        last = reported.last_events.get(member.name)
        self._report.checked(Rule.EVENTS_MATCH_TABLE)
        if not _is_valid_transition(event, last, claim):
            history = f"after {last.member.state}" if last else "as its first event"
            subject = f"{member.name} ({member.state})"
            detail = f"unexpected {type(event).__name__} for {subject} {history}"
            self._report(Rule.EVENTS_MATCH_TABLE, host.name, now, detail)
        # The claim may already belong to a later epoch. Unless the event can start an epoch, it
        # still belongs to the epoch of the previous event.
        epoch = claim.epoch if last is None or isinstance(event, EPOCH_START_EVENTS) else last.epoch
        reported.last_events[member.name] = LastEvent(member, epoch, reported.clock)

    def check(self, host: Host, peer: Peer, now: int) -> None:
        """Compare the member table with the reported events, unless events are still queued."""
        reported = self._reported[process_id(host)]
        has_queued_events = any(
            isinstance(effect, MemberEvent) for effect in peer.components.outbox.effects
        )
        if has_queued_events or reported.table_version == peer.components.membership.version:
            return
        reported.table_version = peer.components.membership.version
        members = {member.name: member for member in peer.members() if member.name != peer.name}
        for member in members.values():
            last = reported.last_events.get(member.name)
            if not _matches_table(last, member):
                shown = "unknown" if last is None else f"{last.member.state} {last.member.tags}"
                detail = f"{member.name} is {member.state} {member.tags}, but reported as {shown}"
                self._report(Rule.EVENTS_MATCH_TABLE, host.name, now, detail)
        for name in [name for name in reported.last_events if name not in members]:
            last = reported.last_events.pop(name)
            self._report.checked(Rule.NO_EARLY_REAPING)
            if last.member.state == "left" and self._was_renamed(last.member):
                # The old name of a renamed member is released without a second leave event.
                continue
            listed_for = reported.clock - last.at
            if (
                last.member.state in RUNNING_STATES
                or listed_for < peer.components.timing.reap_after
            ):
                seconds = listed_for / SECOND
                detail = f"{name} ({last.member.state}) was dropped after {seconds:.1f} s"
                self._report(Rule.NO_EARLY_REAPING, host.name, now, detail)

    def _was_renamed(self, member: Member) -> bool:
        """Return whether a process with the ID of `member` has run under another name."""
        return bool(self._names_by_id[member.id] - {member.name})


def _is_valid_transition(event: MemberEvent, last: LastEvent | None, claim: Claim) -> bool:
    if event.member.state not in ALLOWED_STATES[type(event)]:
        return False
    if last is None:
        return isinstance(event, gossip.MemberJoined)
    if claim.epoch != last.epoch and isinstance(event, EPOCH_START_EVENTS):
        return True
    return last.member.state in ALLOWED_PREVIOUS_STATES[type(event)]


def _matches_table(last: LastEvent | None, member: Member) -> bool:
    """Return whether the last event for `member` matches its entry in the table."""
    if last is None:
        # No event is expected for a member that had failed or left when it was first seen.
        return member.state in STOPPED_STATES
    old = last.member
    if old.state == member.state == "alive":
        return (old.id, old.address, old.tags) == (member.id, member.address, member.tags)
    # Once a member has left, a claim that it failed does not produce an event.
    return old.state == member.state or (old.state, member.state) == ("left", "failed")
