"""Decides whether a member may miss a sharded write that still exists on another member.

A new replica of a shard normally waits for the shard's previous holders before it answers reads. It
cannot wait for a holder that it does not know, and it may give up on one that is gone.
"""

from __future__ import annotations

from collections.abc import Sequence

from coterie.gossip import Peer
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Exemption, Report
from coterie.sim.invariants.exemptions import Exemptions
from coterie.sim.invariants.peer_state import current_peers
from coterie.sim.invariants.sharding.writes import Write, has_write, replica_of


class MissedWrites:
    """Grants the exceptions for writes whose holders a member does not wait for."""

    def __init__(self, hosts: Sequence[Host], exemptions: Exemptions, report: Report) -> None:
        self._hosts = hosts
        self._exemptions = exemptions
        self._report = report

    def is_out_of_reach(self, peer: Peer, key: str, write: Write) -> bool:
        """Return whether `peer` may miss `write` because it does not wait for its holders."""
        return (
            self._was_given_up(key, write)
            or self._is_separate(peer, key, write)
            or self._was_displaced(peer, key, write)
        )

    def _was_given_up(self, key: str, write: Write) -> bool:
        """Return whether a replica lacks `write` and was allowed to stop waiting for holders."""
        for peer in current_peers(self._hosts):
            replica = replica_of(peer, key)
            if replica is None or write.dot in replica.seen:
                continue
            # A replica records each holder that it gave up on as the dot ("lost <name>", epoch).
            # It must have had a documented reason for each.
            reasons = [
                self._why_not_awaited(peer, name.removeprefix("lost "), epoch)
                for name, _, epoch in replica.seen.spans()
                if name.startswith("lost ")
            ]
            if reasons and all(reasons):
                assert reasons[0] is not None
                return self._report.exempt(reasons[0])
        return False

    def _why_not_awaited(self, peer: Peer, name: str, epoch: int) -> Exemption | None:
        """Return why `peer` need not wait for the shards of a process, or None if it must wait."""
        if self._exemptions.was_forced_out(name, epoch):
            return Exemption.HOLDER_FORCED_OUT
        claim, timing = peer.components.membership.last_claim(name), peer.components.timing
        for process in self._exemptions.by_replica.values():
            if name not in process.names or epoch not in process.epochs:
                continue
            # `refused` means that a probe of the member got an ICMP port unreachable error.
            is_unreachable = process.exited_at is not None or (claim is not None and claim.refused)
            if is_unreachable and process.directory is None:
                return Exemption.DISKLESS_HOLDER_EXITED
            # A member forgets a failed holder after `reap_after`. A member that joined later knows
            # the holder only from replicated records, which expire after `horizon`.
            limit = min(timing.reap_after, timing.horizon)
            if claim is None and self._exemptions.longest_absence(process) >= limit:
                return Exemption.HOLDER_ABSENT_TOO_LONG
        return None

    def _is_separate(self, peer: Peer, key: str, write: Write) -> bool:
        """Return whether `peer` started a new cluster, and never met a member that has `write`."""
        # An inventory is a participant's published list of the shards that it stores.
        inventories = peer.rebalancer.placement.announcements.inventories
        for host in self._hosts:
            may_have_write = host.peer is None or has_write(host.peer, key, write)
            if may_have_write and (
                peer.components.membership.get(host.member) or host.member in inventories
            ):
                return False
        return self._report.exempt(Exemption.READ_IN_SEPARATE_CLUSTER)

    def _was_displaced(self, peer: Peer, key: str, write: Write) -> bool:
        """Return whether `peer` lists a different member under the name of a holder of `write`."""
        for holder in current_peers(self._hosts):
            listed = peer.components.membership.get(holder.name)
            if listed is None or not listed.state.running or not has_write(holder, key, write):
                continue
            if listed.key != holder.components.membership.me.key:
                return self._report.exempt(Exemption.HOLDER_DISPLACED)
        return False
