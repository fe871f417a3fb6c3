"""Makes a leaver without a disk wait while another member may be at a silent join address.

Suppose that B joins A, and that neither has a disk. A restarts just as the network fails, hears
from nobody, and becomes ready. The rollout then stops B, which has the only copy of the data. B
knows that A has left, but not that A is back, so it must ask A's address until it gets an answer.

The member table does not tell whether a leaver is the last member, because the listed members may
be leaving too, or may have restarted during the outage. Only the response of a member that stays
does.
"""

from coterie.gossip.member import ALIVE, Address, has_disk
from coterie.gossip.members.reconnect import Reconnect
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.sharding.replicas import ShardReplicas

from .handoff import Handoff


class SilentAddresses:
    """Asks the join addresses at which this member has known a full member."""

    def __init__(
        self, shared: PeerContext, reconnect: Reconnect, handoff: Handoff, replicas: ShardReplicas
    ) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._warnings = shared.warnings
        self._reconnect = reconnect
        self._handoff = handoff
        self._replicas = replicas
        self._began_at = 0
        self._ask_at = 0
        self._addresses: list[Address] = []
        """The addresses that have been silent since `begin`."""

    def begin(self, now: int) -> None:
        """Start to await the addresses, if this member has data and keeps it only in memory.

        Each address counts as silent again, unless `ClosedPorts` knows it to be closed.
        """
        if has_disk(self._membership.me.extensions):
            return
        if self._handoff.copies.has_application_data() or self._replicas.measure() > 0:
            self._began_at = now
            self._ask_at = now
            self._addresses = self._reconnect.addresses.once_occupied()
            self._reconnect.closed_ports.on_leave(now)

    def is_waiting(self, now: int) -> bool:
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
        if now < self._ask_at or not self.is_waiting(now):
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
        if waited >= usual_wait and self.is_waiting(now):
            self._warnings.warn("awaiting successor", now, self._addresses[0])
