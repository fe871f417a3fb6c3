"""Checks that each counter lane has one writer at a time.

A broken rule of `coterie.gossip.replication.lanes` loses increments only in rare histories, which
the oracle then notices. This checker notices the broken rule at its first write, so a sweep finds
it much sooner.
"""

from __future__ import annotations

from coterie.crdt import PNCounter, Store
from coterie.crdt.counter import LIMIT
from coterie.crdt.fragment import Write
from coterie.crdt.lanes import lane_of
from coterie.crdt.paths import walk
from coterie.crdt.schema import TYPES
from coterie.gossip import Peer
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report
from coterie.sim.invariants.exemptions import Exemptions, Origin


class LanesChecker:
    """Follows the increments in every lane."""

    def __init__(self, exemptions: Exemptions, report: Report) -> None:
        self._exemptions = exemptions
        self._report = report
        self._latest: dict[str, Origin] = {}
        """The latest increment in each lane."""
        self._totals: dict[bytes, tuple[int, int]] = {}
        """The totals of each part after its latest increment."""

    def wrote(self, store: Store, key: bytes, write: Write | None, origin: Origin) -> None:
        """Check a write or a removal, if its key is a part of a counter."""
        if store.schema.leaf_type(key) is not PNCounter or (write and not store.shown(key)):
            return  # any member may reset a part
        *_, counter = walk(key, TYPES)
        lane = lane_of(key[counter.end :])
        self._report.checked("one-writer")
        detail = self._other_owner(lane, store)
        if write is None:
            self._totals[key] = LIMIT, LIMIT
        else:
            detail = self._unseen_increment(lane, store) or detail
            self._latest[lane] = origin
            if self._is_reused(key, *write[3][:4]):
                detail = "it uses the key of a part that was reset completely"
        if detail and not self._exemptions.lanes_were_shared(origin.at):
            self._report("one-writer", origin.boot.host.name, origin.at, detail)

    def stepped(self, host: Host, peer: Peer, now: int) -> None:
        """Check that a process has seen all increments in the lanes that it owns."""
        for lane in peer._lanes._owned:
            detail = self._unseen_increment(lane, peer.store)
            if detail and not self._exemptions.lanes_were_shared(now):
                self._report("one-writer", host.name, now, detail)

    def _unseen_increment(self, lane: str, store: Store) -> str:
        """Return a description of an increment in `lane` that `store` lacks, or ""."""
        latest = self._latest.get(lane)
        if latest is None or latest.dot in store.context:
            return ""
        return f"it has not seen an increment of {latest.boot.host.name} in its lane"

    def _other_owner(self, lane: str, writer: Store) -> str:
        """Return a description of another running process that increments in `lane`, or ""."""
        for boot in self._exemptions.boots.values():
            store = boot.peer.store
            if (
                boot.exited is None
                and store is not writer
                and store.lanes
                and store.lanes.lane == lane
            ):
                return f"it changes a part in the lane of {boot.host.name}"
        return ""

    def _is_reused(self, key: bytes, up: int, down: int, up_reset: int, down_reset: int) -> bool:
        before, self._totals[key] = self._totals.get(key), (up, down)
        if before is None:
            return False
        return before == (up_reset, down_reset) or up < before[0] or down < before[1]
