"""Warns the operator if this member leaves with the last copy of some data."""

from collections.abc import Callable

from coterie.crdt import CausalContext
from coterie.gossip.member import has_disk
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.sharding.rebalancing import Rebalancer

from .handoff import Handoff


class LastCopy:
    """Finds out whether a leave loses data, before and after its announcement."""

    def __init__(self, shared: PeerContext, handoff: Handoff, rebalancer: Rebalancer) -> None:
        self._membership = shared.membership
        self._warnings = shared.warnings
        self._handoff = handoff
        self._rebalancer = rebalancer
        self._relies_on_memory_of_others = False
        """Whether this member has left without a warning, and no running member has a disk."""
        self.has_lost_data = False
        """Whether data ends with this process, although other members remain."""
        self.is_standalone = False
        """Whether the settings allow for no cluster, as in a unit test. The driver may set this."""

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
        has_shard_data = self._rebalancer.replicas.measure() > 0
        if has_data or has_shard_data:
            may_survive = running or copies.may_failed_member_have_data()
            self._warnings.warn("maybe last copy" if may_survive else "last copy", now)
