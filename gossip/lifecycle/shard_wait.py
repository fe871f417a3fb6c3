"""Decides whether a leaving member keeps waiting for other members to store its shards.

The rebalancer moves the shards of a leaving member. This module decides only what to do if that has
not finished in the usual time.
"""

from functools import partial

from coterie.gossip.member import Claim, State
from coterie.gossip.sharding.rebalancing import Rebalancer

from .handoff import Handoff


def should_wait_for_shards(handoff: Handoff, rebalancer: Rebalancer, now: int) -> bool:
    """Return whether to extend the handoff of shards beyond its deadline."""
    progress = rebalancer.leave_progress
    may_store = partial(_may_store_shards, rebalancer)
    rebalancer.placement.refresh()
    if not handoff.may_extend(now) or not progress.has_transferable_replicas():
        return False
    recipients = list(filter(may_store, handoff.remaining_members()))
    if recipients:
        handoff.update_progress(now)
        if handoff.is_progressing(now):
            return True
    # A suspected recipient soon either responds or is replaced by another member.
    if handoff.has_contact and any(member.state is State.SUSPECT for member in recipients):
        return True
    # Nothing is moving, so wait only if writes would otherwise be lost.
    recipients += filter(may_store, handoff.unreachable_members(now))
    return bool(recipients) and progress.has_endangered_writes()


def _may_store_shards(rebalancer: Rebalancer, member: Claim) -> bool:
    status = rebalancer.placement.announcements.statuses.get(member.name)
    # A starting member announces its status only once it has caught up.
    if status is None or status.epoch != member.epoch:
        return True
    return status.weight > 0 and not status.is_leaving
