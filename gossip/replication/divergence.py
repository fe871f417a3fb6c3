"""Repairs a member that has seen the same updates as another member, but holds different values.

Only corruption or a bug can cause this to last. A pull would find nothing to send, because it
compares causal contexts. The repair is therefore a range sync, which compares the values.
"""

from typing import NamedTuple

from coterie.crdt import Store
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import SECOND

from .data_hash import DataHash, has_leaf_digest
from .range_sync_client import RangeSyncClient

REPAIR_DELAY_NS = 10 * SECOND
"""How long two members with equal causal contexts must hold different data before a repair starts.
This is longer than any transient difference can last.
"""


class Mismatch(NamedTuple):
    """When any member first differed from one version of the local store."""

    store_version: int
    since: int


class DivergenceRepair:
    """Compares leaf digests, and starts a range sync if a difference persists."""

    def __init__(
        self, shared: PeerContext, store: Store, data_hash: DataHash, range_sync: RangeSyncClient
    ) -> None:
        self._membership = shared.membership
        self._warnings = shared.warnings
        self._store = store
        self._data_hash = data_hash
        self._range_sync = range_sync
        self.differs_since: dict[str, int] = {}
        """The time since which each member has reported only different leaves."""
        self._mismatch: Mismatch | None = None
        self._reported_repairs = 0

    def forget(self, name: str) -> None:
        """Discard the comparisons with a member that is gone or has restarted."""
        self.differs_since.pop(name, None)

    def compare(self, name: str, remote: bytes, now: int) -> None:
        """Compare leaves with the member `name`, whose hash `remote` shows the same updates."""
        local = self._data_hash.compute(even_uncommitted=True)
        if not (has_leaf_digest(remote) and has_leaf_digest(local)):
            return
        if remote == local:
            self.differs_since.pop(name, None)
        else:
            self._on_different_leaves(name, now)

    def _on_different_leaves(self, name: str, now: int) -> None:
        """Start a repair if the difference has lasted for `REPAIR_DELAY_NS`.

        In a large cluster, the next probe of the same member is far off, so any two mismatches with
        an unchanged store count. A busy store never stays unchanged, so two mismatches with the
        same member count too.
        """
        if self._mismatch is None or self._mismatch.store_version != self._store.version:
            self._mismatch = Mismatch(self._store.version, now)
        since = min(self._mismatch.since, self.differs_since.setdefault(name, now))
        if now - since >= REPAIR_DELAY_NS and (member := self._membership.get(name)) is not None:
            self._range_sync.repair(member, now)

    def start_repair(self, name: str, now: int) -> bool:
        """Start a range sync with `name` on freshly computed hashes. Return whether it started."""
        member = self._membership.get(name)
        if self._range_sync.is_syncing or member is None or not member.state.running:
            return False
        if name == self._membership.me.name:
            # No response would ever come, and the open sync would block all others.
            return False
        self._store.hashes.invalidate_all()
        self._range_sync.repair(member, now)
        return True

    def on_range_sync_done(self, name: str, now: int) -> None:
        """Warn the operator if the range sync with the member `name` has repaired any value."""
        member = self._membership.get(name)
        repairs = self._store.range_merger.repaired
        if repairs > self._reported_repairs and member is not None:
            self._warnings.warn("repaired", now, member.address, member.name)
        self._reported_repairs = repairs
