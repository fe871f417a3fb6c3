"""Decides whether a sharded write with a TTL may have expired, or must have expired.

The executor of a write assigns its expiry time, so the answer depends on clocks. `slack` is the
tolerance for their drift.
"""

from __future__ import annotations

from collections.abc import Sequence

from coterie.gossip.sharding.executor import MAX_WRITE_AGE_NS
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Exemption, Report
from coterie.sim.invariants.peer_state import current_peers
from coterie.sim.invariants.sharding.writes import Write
from coterie.sim.invariants.wrong_clocks import WrongClocks


class WriteExpiry:
    """Bounds the time at which a write expires."""

    def __init__(self, hosts: Sequence[Host], clocks: WrongClocks, report: Report) -> None:
        self._hosts = hosts
        self._clocks = clocks
        self._report = report

    def must_have_expired(self, write: Write, at: int) -> bool:
        """Return whether a read that starts at the time `at` must not return `write`."""
        if not write.ttl or write.acked_at is None:
            return False
        # A delayed copy of the write may reach a second executor up to `MAX_WRITE_AGE_NS` later.
        overdue = at - (write.acked_at + write.ttl + MAX_WRITE_AGE_NS + self._clocks.slack)
        return overdue > 0 and not self._is_within_clock_error(write, overdue)

    def may_have_expired(self, write: Write, is_final: bool) -> bool:
        """Return whether `write` may be invisible by now.

        A wrong clock may hide an entry temporarily. At the end of the run (`is_final`) the entry
        must be back, unless the executor had a wrong clock and could not correct the expiry time.
        """
        if not write.ttl:
            return False
        remaining = (
            write.started_at + write.ttl - self._clocks.slack - self._hosts[0].clocks.elapsed
        )
        if remaining <= 0:
            return True
        if not self._is_within_clock_error(write, remaining):
            return False
        if not is_final or self._clocks.most_clocks_were_wrong(write.started_at):
            return True
        if self._clocks.half_of_the_clocks_were_wrong(write.started_at):
            return True
        # The expiry must be corrected if its executor still runs and now has the right time.
        has_executor = any(
            write.dot in replica.own_dots
            for peer in current_peers(host for host in self._hosts if not host.clocks.error)
            if (replica := peer.rebalancer.replicas.by_shard.get(write.shard))
        )
        return self._report.exempt(Exemption.EXPIRY_NOT_CORRECTED, when=not has_executor)

    def _is_within_clock_error(self, write: Write, error: int) -> bool:
        """Return whether wrong clocks may have moved the expiry of `write` by `error`."""
        is_within = error <= self._clocks.clock_spread(write.started_at)
        return self._report.exempt(Exemption.SHARD_CLOCK_WRONG, when=is_within)
