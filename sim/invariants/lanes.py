"""Checks that each counter lane has one writer at a time.

Breaking a rule of `coterie.gossip.counters.lanes` loses increments only in rare histories, and
only then does the oracle notice. This checker detects the first write that breaks a rule, so a
sweep finds the bug much sooner.
"""

from __future__ import annotations

from coterie.crdt import PNCounter, Store
from coterie.crdt.core.fragment import Write
from coterie.crdt.core.lanes import lane_of
from coterie.crdt.maintenance.part_archive import locate
from coterie.crdt.store.store import counter_part
from coterie.crdt.types.counter import MAX_COUNTER_TOTAL
from coterie.gossip import Peer
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report, Rule
from coterie.sim.invariants.exemptions import Exemptions, Origin


class LanesChecker:
    """Tracks the increments in every lane."""

    def __init__(self, exemptions: Exemptions, report: Report) -> None:
        self._exemptions = exemptions
        self._report = report
        self.is_purging = False
        """Whether `erase` is removing stable tombstones, which it does in every lane."""
        self._latest_increments: dict[str, Origin] = {}
        self._totals: dict[bytes, tuple[int, int]] = {}
        """The sums of the increments and of the decrements of each part, as last written."""

    def on_write(self, store: Store, key: bytes, write: Write | None, origin: Origin) -> None:
        """Check a write or a removal if `key` belongs to a part of a counter."""
        if store.schema.leaf_type(key) is not PNCounter:
            return
        if write is not None and not PNCounter.is_visible((write,)):
            # Any member may reset a part, whether or not it owns the lane.
            return
        lane = lane_of(counter_part(key))
        self._report.checked(Rule.ONE_LANE_OWNER)
        is_recorded = self.is_purging or (write is None and _is_archived(origin.process.peer, key))
        detail = "" if is_recorded else self._describe_other_owner(lane, store)
        # The owner may not have seen an erased or archived tombstone, and then continues the part.
        if write is None and not is_recorded:
            self._totals[key] = MAX_COUNTER_TOTAL, MAX_COUNTER_TOTAL
        elif write is not None:
            detail = self._describe_unseen_increment(lane, store) or detail
            self._latest_increments[lane] = origin
            _, _, _, (up, down, up_reset, down_reset, *_) = write
            if self._is_reused(key, up, down, up_reset, down_reset):
                detail = "the writer reused the key of a completely reset part"
            self._totals[key] = up, down
        if detail and not self._exemptions.lanes_were_shared(origin.at):
            self._report(Rule.ONE_LANE_OWNER, origin.process.host.name, origin.at, detail)

    def on_step(self, host: Host, peer: Peer, now: int) -> None:
        """Check that a process has seen all increments in the lanes that it owns."""
        for lane in peer._components.lanes._owned:
            detail = self._describe_unseen_increment(lane, peer.store)
            if detail and not self._exemptions.lanes_were_shared(now):
                self._report(Rule.ONE_LANE_OWNER, host.name, now, detail)

    def _describe_unseen_increment(self, lane: str, store: Store) -> str:
        latest = self._latest_increments.get(lane)
        if latest is None or latest.dot in store.context:
            return ""
        return f"the owner has not seen an increment by {latest.process.host.name} in its lane"

    def _describe_other_owner(self, lane: str, writer: Store) -> str:
        for process in self._exemptions.by_host.values():
            store = process.peer.store
            is_owner = store.lanes and store.lanes.lane == lane
            if is_owner and store is not writer and process.exited_at is None:
                return f"the writer changed a part in a lane owned by {process.host.name}"
        return ""

    def _is_reused(self, key: bytes, up: int, down: int, up_reset: int, down_reset: int) -> bool:
        if key not in self._totals:
            return False
        last_up, last_down = self._totals[key]
        return (last_up, last_down) == (up_reset, down_reset) or up < last_up or down < last_down


def _is_archived(peer: Peer, key: bytes) -> bool:
    location, archive = locate(counter_part(key)), peer._components.lanes.archive
    return location is not None and location.offset in archive.totals_of(location.block)
