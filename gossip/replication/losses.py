"""Reports that data was lost with a member, for the log, the metrics and `coterie doctor`.

A member without a data directory loses data if it is gone before another member has that data. The
remaining members learn this from a flag in its leave announcement, or when they have to rebuild one
of its shards. They record the loss in an internal map, so that every member reports the loss, even
if the witnesses have been replaced since.
"""

from coterie.crdt import Store
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.replication.absences import is_publisher
from coterie.gossip.support.internal_maps import InternalMaps

LOSSES_MAP = "losses"

REPORT_TTL_SECONDS = 24 * 3600
"""How long a loss is reported, unless an operator dismisses the report."""


class Losses:
    """The members with which data was lost recently."""

    def __init__(self, shared: PeerContext, store: Store, maps: InternalMaps) -> None:
        self._shared = shared
        self._store = store
        self._maps = maps
        self._map = maps.open(LOSSES_MAP, self._on_entry_changed)
        self._unpublished: dict[str, None] = {}
        self._unlogged: dict[str, None] = {}

    def names(self) -> list[str]:
        """Return the names of the members with which data was lost, in order."""
        return sorted({*map(str, self._map), *self._unpublished})

    def on_announced(self, name: str) -> None:
        """Handle the member `name`, which has announced to all members that it lost data."""
        if is_publisher(self._shared.membership):
            self.report(name)

    def report(self, name: str) -> None:
        """Record that data was lost with the member `name`."""
        self._unpublished[name] = None
        self._unlogged[name] = None
        self._shared.work.add("losses")

    def dismiss(self, name: str) -> bool:
        """Remove the report about `name` throughout the cluster. Return whether one existed."""
        self._unpublished.pop(name, None)
        return name in self._map and self._store.remove([self._map.store_key(name)])

    def _on_entry_changed(self, name: str | bytes) -> None:
        if isinstance(name, str) and name in self._map:
            self._unlogged[name] = None
            self._shared.work.add("losses")

    def run_pending(self, now: int) -> None:
        """Log and publish the new reports."""
        names, self._unlogged = self._unlogged, {}
        for name in names:
            self._shared.warnings.warn("lost with member", now, member=name)
        if self._maps.is_open:
            names, self._unpublished = self._unpublished, {}
            for name in names:
                self._map.put_essential(name, 1, REPORT_TTL_SECONDS)
