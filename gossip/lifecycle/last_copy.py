"""Protects the last copy of the data during a leave, and warns if this member leaves with it.

A leaver without a disk waits while another member may be at a silent join address.

Suppose that B joins A, and that neither has a disk. A restarts just as the network fails, hears
from nobody, and becomes ready. The rollout then stops B, which has the only copy of the data. B
knows that A has left, but not that A is back, so it must ask A's address until it gets an answer.

The member table does not tell whether a leaver is the last member, because the listed members may
be leaving too, or may have restarted during the outage. Only the response of a member that stays
does.
"""

from collections.abc import Callable

from coterie.crdt import CausalContext
from coterie.gossip.member import ALIVE, Address, has_disk
from coterie.gossip.members.reconnect import Reconnect
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.sharding.rebalancing import Rebalancer

from .handoff import Handoff


class LastCopy:
    """Asks the join addresses at which this member has known a full member, and logs losses."""

    def __init__(
        self, shared: PeerContext, reconnect: Reconnect, handoff: Handoff, rebalancer: Rebalancer
    ) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._warnings = shared.warnings
        self._reconnect = reconnect
        self._handoff = handoff
        self._rebalancer = rebalancer
        self._began_at = 0
        self._ask_at = 0
        self._addresses: list[Address] = []
        """The addresses that have been silent since `begin`."""
        self._relies_on_memory_of_others = False
        """Whether this member has left without a warning, and no running member has a disk."""
        self.has_lost_data = False
        """Whether data ends with this process, although other members remain."""
        self.is_standalone = False
        """Whether the settings allow for no cluster, as in a unit test. The driver may set this."""

    # Asking the join addresses.

    def begin(self, now: int) -> None:
        """Start to await the addresses, if this member has data and keeps it only in memory.

        Each address counts as silent again, unless `ClosedPorts` knows it to be closed.
        """
        if has_disk(self._membership.me.extensions):
            return
        if self._handoff.copies.has_application_data() or self._rebalancer.replicas.measure():
            self._began_at = now
            self._ask_at = now
            self._addresses = self._reconnect.addresses.once_occupied()
            self._reconnect.closed_ports.on_leave(now)

    def awaits_silent_address(self, now: int) -> bool:
        """Return whether an address was silent at the latest `update`, and is worth waiting for."""
        return bool(self._addresses) and self._may_wait(now)

    def _may_wait(self, now: int) -> bool:
        return not self._handoff.has_staying_member() and self._handoff.may_extend(now)

    def update(self, now: int) -> None:
        """Stop awaiting the addresses that are closed, or that lead to another leaving member."""
        if not self._may_wait(now):
            return
        reconnect = self._reconnect
        of_leavers = {
            address
            for name in self._handoff.leaving_names()
            for address in reconnect.addresses.leading_to(name)
        }
        self._addresses = [
            address
            for address in self._addresses
            if address not in of_leavers and reconnect.addresses.open_destinations(address)
        ]

    def ask(self, now: int) -> None:
        """Send join requests if they are due, and log the reason for a wait that is not brief."""
        if now < self._ask_at or not self.awaits_silent_address(now):
            return
        interval = self._timing.pull_delay
        waited = now - self._began_at
        self._ask_at = now + interval
        if waited < interval:
            # A running member usually responds to a poll, which costs less than a join request.
            self._reconnect.ask(self._reconnect.addresses.unresponsive(self._addresses))
            return
        self._reconnect.addresses.check_local_ports(self._addresses)
        self._reconnect.ask(self._addresses)
        # The check of the local ports may have found some addresses closed.
        self.update(now)
        may_respond = any(other.state is ALIVE for other in self._handoff.remaining_members())
        usual_wait = self._timing.leave_timeout // 3 if may_respond else 2 * interval
        if waited >= usual_wait and self.awaits_silent_address(now):
            self._warnings.warn("awaiting successor", now, self._addresses[0])

    # Warning the operator.

    def warn_before_announcement(self, goal: CausalContext, now: int) -> None:
        """Warn about data that no other member has, and set `has_lost_data`."""
        copies = self._handoff.copies
        remaining = self._handoff.remaining_members()
        others = self._membership.full_others()
        # The copies of members that are leaving too count only if no other member remains.
        is_unique = copies.has_unique_data(goal, remaining or others)
        if not is_unique and not self._rebalancer.leave_progress.has_unique_entries():
            members = (self._membership.me, *others)
            has_any_disk = any(has_disk(member.extensions) for member in members)
            self._relies_on_memory_of_others = not has_any_disk
        elif has_disk(self._membership.me.extensions):
            self._warnings.warn("last holder", now)
        elif not self._is_disposable():
            # Either the whole cluster has stopped ("last copy"), or the handoff has failed.
            is_last = not remaining and not copies.may_failed_member_have_data()
            self._warnings.warn("last copy" if is_last else "data lost", now)
            self.has_lost_data = bool(remaining)

    def _is_disposable(self) -> bool:
        """Return whether the data was meant to end with this member, which nobody has joined."""
        return self.is_standalone and len(list(self._membership.claims())) == 1

    def warn_after_announcement(self, has_ack_from: Callable[[str], bool], now: int) -> None:
        """Warn if the data is only in the memory of members that may not outlive this member.

        The others may all have left at the same time, each relying on the rest. And a member that
        does not respond may be dead, or may only be cut off.
        """
        if not self._relies_on_memory_of_others or self._is_disposable():
            return
        copies = self._handoff.copies
        running = [other.name for other in self._membership.full_others()]
        if any(has_ack_from(name) or self._handoff.has_confirmed_any(name) for name in running):
            return
        has_data = copies.has_application_data() and not copies.is_on_stopped_disks()
        if has_data or self._rebalancer.replicas.measure():
            may_survive = running or copies.may_failed_member_have_data()
            self._warnings.warn("maybe last copy" if may_survive else "last copy", now)
