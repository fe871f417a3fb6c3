"""Checks that a member erases its sharded entries when it learns of an erasure that it missed."""

from collections.abc import Iterable
from typing import NamedTuple

from coterie.crdt.core.context import Span
from coterie.gossip import Peer
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Exemption, Report, Rule
from coterie.sim.invariants.exemptions import Exemptions


class Erasure(NamedTuple):
    """A client's request to erase the entries of a sharded map, or one entry."""

    at: int
    updates: Span
    """The updates of the request. A member knows of the erasure once it has seen all of them."""
    prefix: bytes
    """The prefix of all keys of the map."""
    key: bytes | None
    until: int
    """The latest timestamp that is erased."""


class ErasureChecker:
    """Checks each member once per erasure, in the step in which it learns of the erasure."""

    def __init__(self, exemptions: Exemptions, report: Report) -> None:
        self._exemptions = exemptions
        self._report = report
        self._pending: dict[str, list[Erasure]] = {}
        """The erasures that each member has not learned of yet."""

    def on_erased(self, erasure: Erasure, members: Iterable[str]) -> None:
        """Record an erasure that `members` must apply."""
        for name in members:
            self._pending.setdefault(name, []).append(erasure)

    def on_step(self, host: Host, peer: Peer, now: int) -> None:
        """Report an entry that `peer` still stores although it has learned of its erasure."""
        pending = self._pending.get(peer.name, [])
        for erasure in [e for e in pending if peer.store.context.holds(*e.updates)]:
            pending.remove(erasure)
            error = self._exemptions.clocks.slack + self._exemptions.clocks.clock_spread(erasure.at)
            if now - erasure.at + error >= peer.components.timing.horizon:
                self._report.exempt(Exemption.BEYOND_HORIZON)
                continue
            self._report.checked(Rule.SHARD_ERASURE)
            for replica in peer.components.rebalancer.replicas.by_shard.values():
                for key in replica.shard.all_keys():
                    if not key.startswith(erasure.prefix) or erasure.key not in (None, key):
                        continue
                    oldest_timestamp, *_ = replica.shard.writes(key)[-1]
                    if oldest_timestamp <= erasure.until:
                        detail = f"{key.removeprefix(erasure.prefix)!r} is still stored"
                        self._report(Rule.SHARD_ERASURE, host.name, now, detail)
