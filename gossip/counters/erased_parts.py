"""Keeps counters exact after `Node.erase` has removed the tombstones of their parts.

An erasure removes every trace of a value. The tombstone of a part says how much was reset, but also
contains the name of its counter, so it is removed too, even if the owner of its lane is absent.
Suppose that a part was reset at 5, while its absent owner had already counted to 6. When the owner
returns, the counter would read 6, not 1.

The erasure therefore leaves an anonymous record in a replicated map: the name of the part, which is
unique in the cluster, and the totals that were reset. A member that has both a record and a later
version of the part writes the tombstone again. A record does not name its counter, so the member
must scan all keys for the part. Only the owner of the lane removes the record, once the restored
tombstones are stable.

This module mirrors the records in `LaneWriter.erased`, by lane and part. Adding "lanes" to the
pending work schedules a call of `run_pending`.
"""

from coterie.crdt import CausalContext
from coterie.crdt.core.lanes import SEPARATOR, lane_of
from coterie.crdt.maintenance.erasure import ERASED_PARTS, parse_totals, restore_tombstone
from coterie.crdt.store.formats import counter_part
from coterie.gossip.counters.lane_ownership import LaneOwnership
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import MILLISECOND

MAX_CHECKED_KEYS_PER_SLICE = 2000
"""Maximum number of keys to compare with the records in one slice."""


class ErasedParts:
    """Applies the records of erased counter parts, and removes those that are no longer needed."""

    def __init__(self, shared: PeerContext, ownership: LaneOwnership) -> None:
        self._timers = shared.timers.scope(ErasedParts)
        self._work = shared.work
        self._store = ownership.store
        self._writer = ownership.writer
        self._map = ownership.maps.open(ERASED_PARTS, self._on_record)
        self._has_new_records = False
        self._obsolete: list[str] = []
        """The parts whose records can be removed once `_applied` is stable. Emptying this list
        restarts the wait, because `_remove_obsolete` then refills it with a newer context.
        """
        self._applied = CausalContext()
        """The store's context when `_obsolete` was filled. It includes the restored tombstones."""

    def _on_record(self, part: str | bytes) -> None:
        if not isinstance(part, str):
            return
        lane = lane_of(part.encode())
        erased = self._writer.erased
        known = erased.get(lane, {}).get(part)
        versions = (parse_totals(value) for _, value in self._map.versions(part))
        totals = max(filter(None, versions), default=None)
        if totals is not None:
            erased.setdefault(lane, {})[part] = totals
            self._has_new_records |= totals != known
        elif known is not None:
            del erased[lane][part]
            if not erased[lane]:
                del erased[lane]
        self._work.add("lanes")

    def run_pending(self, owned: tuple[str, ...], now: int) -> None:
        """Check the next slice of keys, and remove the records in the `owned` lanes."""
        store = self._store
        if not self._writer.erased:
            store.queues.disable_unchecked_keys()
            self._obsolete = []
            return
        # The queue is None until the first scan. From then on, the store adds every written key.
        unchecked = store.queues.unchecked_keys
        # A scan of all keys begins only once the previous scan is about to end.
        is_scan_ending = len(unchecked or ()) <= MAX_CHECKED_KEYS_PER_SLICE
        if unchecked is None or (self._has_new_records and is_scan_ending):
            unchecked = store.queues.enable_unchecked_keys(store.entries)
            self._has_new_records = False
            self._obsolete = []
        # The most recently written keys are checked first. A part that was here before its record
        # arrived counts in full until the scan reaches it.
        for _ in range(min(len(unchecked), MAX_CHECKED_KEYS_PER_SLICE)):
            key, _ = unchecked.popitem()
            self._check(key)
        if unchecked:
            self._timers.set("check", now + MILLISECOND, lambda _: self._work.add("lanes"))
        else:
            self._remove_obsolete(owned)

    def _check(self, key: bytes) -> None:
        """Restore the tombstone of `key` if the key is a counter part that has a record."""
        if SEPARATOR not in key or key not in self._store.entries:
            return
        part = counter_part(key)
        totals = self._writer.erased.get(lane_of(part), {}).get(part.decode())
        if totals is not None and restore_tombstone(self._store, key, *totals):
            # The record must stay until this tombstone is stable too.
            self._obsolete = []

    def _remove_obsolete(self, owned: tuple[str, ...]) -> None:
        """Remove the records in the `owned` lanes, once all members have the restored tombstones.

        The owner has seen every increment in its lane, so no unknown version of a part can return.
        """
        if self._store.queues.unsent:
            # A local increment may continue an erased part, and its key has not been checked yet.
            return
        if not self._obsolete:
            self._obsolete = [part for lane in owned for part in self._writer.erased.get(lane, ())]
            if self._obsolete:
                self._applied = self._store.context.copy()
        if self._obsolete and self._store.stable.covers(self._applied):
            self._store.remove([self._map.store_key(part) for part in self._obsolete])
            self._obsolete = []
