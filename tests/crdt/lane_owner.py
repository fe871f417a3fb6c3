"""A store with the product's lanes and archive, whose merges and timers a model controls."""

from base64 import urlsafe_b64encode
from contextlib import nullcontext
from types import SimpleNamespace

from coterie.crdt import HybridClock, Store
from coterie.gossip.counters.lanes import Lanes
from coterie.gossip.lifecycle.saved_state import key_ranges
from coterie.gossip.member import DURABLE_FLAG, REPLICA_BYTES
from coterie.gossip.support.internal_maps import InternalMaps
from coterie.gossip.timing import Timing


class ManualTimers(dict):
    """The callbacks of the timers that are set, by name."""

    def scope(self, _):
        return self

    def set(self, name, _due, callback):
        self[name] = callback

    def stop(self, name):
        self.pop(name, None)


class LaneOwner:
    """A process that considers all other processes stopped, so no rule can rely on their state.

    All processes run on copies of one data directory, so each of them can claim a parked lane.
    """

    def __init__(self, number: int) -> None:
        replica = number.to_bytes(REPLICA_BYTES, "big")
        self.claim = SimpleNamespace(
            name=str(number), key=bytes(32), extensions=replica + DURABLE_FLAG, is_observer=False
        )
        self.store = Store(urlsafe_b64encode(replica).decode(), HybridClock(lambda: 0))
        self.timers, self._maps = ManualTimers(), InternalMaps(self.store)
        shared = SimpleNamespace(
            membership=SimpleNamespace(me=self.claim, others=list),
            timing=Timing(),
            timers=self.timers,
            work=set(),
            pacer=SimpleNamespace(slices=1),
            housekeeping=nullcontext,
        )
        self.lanes = Lanes(
            shared,
            self.store,
            self._maps,
            SimpleNamespace(handlers={}),
            flush=lambda _: None,
            when_saved=lambda callback, now: callback(now),
            has_data_of=lambda _: True,
        )

    def run_pending(self) -> None:
        """React to the changes of the store, as a peer does at the end of each step."""
        for _ in range(2):
            self.store.take_unsent()
            self._maps.run_callbacks()
            self.lanes.run_pending(0)

    def snapshot(self) -> list:
        """Return the present state of the store, for `merge_snapshot`."""
        ranges = key_ranges(self.store, self.store, None)
        return [(bounds, part._replace(known=part.known.copy())) for bounds, part in ranges]

    def merge_snapshot(self, snapshot: list) -> None:
        if snapshot:
            self.store.range_merger.begin()
        for bounds, part in snapshot:
            self.store.range_merger.join_range(bounds, part)
        self.run_pending()
