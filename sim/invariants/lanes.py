"""Checks that each counter lane has one writer at a time.

A lane passes from process to process, and its parts store running totals. If two processes both
raised a total from 5 to 6, one increment would be lost. Three rules prevent this:

1. Only the owner of a lane changes or removes its parts. Other members may reset a part, and may
   remove a reset part if they record its totals, as erasure and archiving do.
2. The owner has seen all earlier increments in the lane.
3. The key of a completely reset part is never used again.

A reset records a part's current totals, so that only later increments count. A completely reset
part remains as a tombstone. An erasure removes such tombstones, and so does the cleanup of a lane
that has lost its owner. Both keep the removed totals in the archive, in case the owner returns with
a later version.

Breaking a rule changes the value of a counter only in rare histories. This checker detects the
first write that breaks a rule, so random simulations find the bug much sooner.
"""

from typing import NamedTuple

from coterie.crdt import PNCounter, Store
from coterie.crdt.core.fragment import Write
from coterie.crdt.core.lanes import lane_of
from coterie.crdt.maintenance.part_archive import locate
from coterie.crdt.store.formats import counter_part
from coterie.crdt.types.counter import MAX_COUNTER_TOTAL
from coterie.gossip import Peer
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report, Rule
from coterie.sim.invariants.exemptions import Exemptions
from coterie.sim.invariants.processes import WriteSource


class Totals(NamedTuple):
    """The sums of the increments and of the decrements in a part."""

    up: int
    down: int


REMOVED = Totals(MAX_COUNTER_TOTAL, MAX_COUNTER_TOTAL)
"""The totals of a removed part. Any later write has lower totals, and so counts as a reuse."""


class LanesChecker:
    """Tracks the increments in every lane."""

    def __init__(self, exemptions: Exemptions, report: Report) -> None:
        self._exemptions = exemptions
        self._report = report
        self.is_purging = False
        """Whether an erasure is removing stable tombstones, which it does in every lane. `purge` in
        `sim/maintenance.py` sets this flag.
        """
        self._latest_increments: dict[str, WriteSource] = {}
        self._totals: dict[bytes, Totals] = {}
        """The totals of each part, as last written."""

    def on_write(self, store: Store, key: bytes, write: Write | None, origin: WriteSource) -> None:
        """Check a write or a removal if `key` belongs to a part of a counter."""
        if store.schema.leaf_type(key) is not PNCounter:
            return
        if write is not None and not PNCounter.is_visible((write,)):
            # Any member may reset a part, whether or not it owns the lane.
            return
        lane = lane_of(counter_part(key))
        self._report.checked(Rule.ONE_LANE_OWNER)
        if write is None:
            detail = self._record_removal(store, key, lane, origin)
        else:
            detail = self._record_increment(store, key, lane, write, origin)
        if detail and not self._exemptions.lanes_were_shared(origin.at):
            self._report(Rule.ONE_LANE_OWNER, origin.process.host.name, origin.at, detail)

    def _record_removal(self, store: Store, key: bytes, lane: str, origin: WriteSource) -> str:
        """Record the removal of a part, and describe the rule that it breaks, if any."""
        # The owner may not have seen an erased or archived tombstone, and then continues the part.
        if self.is_purging or _is_archived(origin.process.peer, key):
            return ""
        self._totals[key] = REMOVED
        return self._describe_other_owner(lane, store)

    def _record_increment(
        self, store: Store, key: bytes, lane: str, write: Write, origin: WriteSource
    ) -> str:
        """Record an increment or a decrement, and describe the rule that it breaks, if any."""
        _, _, _, (up, down, up_reset, down_reset, *_) = write
        totals = Totals(up, down)
        reset = Totals(up_reset, down_reset)
        detail = self._describe_unseen_increment(lane, store)
        if key in self._totals and _is_reused(self._totals[key], totals, reset):
            detail = "the writer reused the key of a completely reset part"
        elif not detail and not self.is_purging:
            detail = self._describe_other_owner(lane, store)
        self._latest_increments[lane] = origin
        self._totals[key] = totals
        return detail

    def on_step(self, host: Host, peer: Peer, now: int) -> None:
        """Check that a process has seen all increments in the lanes that it owns."""
        for lane in peer.components.lanes.ownership.owned:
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


def _is_reused(previous: Totals, totals: Totals, reset: Totals) -> bool:
    """Return whether a write continues a completely reset part, or starts a part over."""
    return previous == reset or totals.up < previous.up or totals.down < previous.down


def _is_archived(peer: Peer, key: bytes) -> bool:
    location = locate(counter_part(key))
    archive = peer.components.lanes.archive
    return location is not None and location.offset in archive.totals_of(location.block)
