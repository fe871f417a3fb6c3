"""Checks that each counter lane has one writer at a time.

A second writer loses increments only if both writers change the same counter and both survive. This
checker notices the second writer at its first increment, so a sweep finds the bug much sooner.
"""

from __future__ import annotations

from coterie.crdt import PNCounter, Store
from coterie.crdt.paths import walk
from coterie.crdt.schema import TYPES
from coterie.sim.invariants.exemptions import Exemptions, Origin
from coterie.sim.invariants.promises import Report


class LanesChecker:
    """Follows the increments in every lane."""

    def __init__(self, exemptions: Exemptions, report: Report) -> None:
        self._exemptions = exemptions
        self._report = report
        self._latest: dict[bytes, Origin] = {}
        """The latest increment in each lane."""

    def wrote(self, store: Store, key: bytes, origin: Origin) -> None:
        """Check a write, if it increments or decrements a counter."""
        if store.schema.leaf_type(key) is not PNCounter or not store.shown(key):
            return
        *_, counter = walk(key, TYPES)
        lane = key[counter.end :].partition(b"/")[0]
        previous, self._latest[lane] = self._latest.get(lane), origin
        self._report.checked("one-writer")
        if previous is None or previous.dot in store.context:
            return
        if not self._exemptions.lanes_were_shared(origin.at):
            detail = f"it has not seen an increment of {previous.boot.host.name} in the same lane"
            self._report("one-writer", origin.boot.host.name, origin.at, detail)
