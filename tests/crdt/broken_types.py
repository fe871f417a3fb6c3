"""Mutants of the CRDT types. `mutants.py` pairs each mutant with its catching test."""

from collections.abc import Callable, Collection
from typing import Any

import pytest

from coterie.crdt import (
    BoundedCounter,
    Delta,
    HybridClock,
    LWWMap,
    MVRegister,
    ORMap,
    PNCounter,
    Store,
)
from coterie.crdt.core.fragment import PAYLOAD, STAMP, Entry, join_entries
from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.values import Value
from coterie.crdt.types.pncounter import Part

Join = Callable[..., Entry]


def _join_with(patch: pytest.MonkeyPatch, mutant: Join) -> None:
    """Replace `join_entries` both for merging states and for joining deltas."""
    patch.setattr("coterie.crdt.core.kernel.join_entries", mutant)
    patch.setattr("coterie.crdt.core.fragment.join_entries", mutant)


def drops_the_losing_sibling(patch: pytest.MonkeyPatch) -> None:
    """Keep only the latest concurrent write. This shows when a delete has seen only the winner."""

    def mutant(local: Entry, *others: Any) -> Entry:
        joined = join_entries(local, *others)
        return joined[:1] if joined and joined[0][STAMP] else joined

    _join_with(patch, mutant)


def breaks_ties_by_arrival(patch: pytest.MonkeyPatch) -> None:
    """Break timestamp ties by arrival order."""

    def mutant(local: Entry, *others: Any) -> Entry:
        joined = join_entries(local, *others)
        return tuple(sorted(joined, key=lambda write: (-write[STAMP], write not in local)))

    _join_with(patch, mutant)


def lets_removals_win(patch: pytest.MonkeyPatch) -> None:
    """Treat a remotely empty key as removed, even if the remote side never saw the key."""

    def mutant(local: Entry, *others: Any) -> Entry:
        *_, remote, _ = others
        return join_entries(local, *others) if remote else ()

    _join_with(patch, mutant)


def lets_disabling_win(patch: pytest.MonkeyPatch) -> None:
    """Let a disable win. Flags use the same kernel as sets, so the defect is the same."""
    lets_removals_win(patch)


def deletes_without_a_tombstone(patch: pytest.MonkeyPatch) -> None:
    """Delete map entries by observed removal, so that an older concurrent put survives."""

    def mutant(self: LWWMap, key: str | bytes) -> Delta:
        if key not in self:
            raise KeyError(key)
        return self._change([], [encode_key(key)])

    patch.setattr(LWWMap, "delete", mutant)


def resets_without_a_tombstone(patch: pytest.MonkeyPatch) -> None:
    """Reset by removing the parts, so that a concurrent increment restores its entire part."""
    patch.setattr(PNCounter, "reset", lambda self: self._change([], list(self._keys())))


def sums_concurrent_resets(patch: pytest.MonkeyPatch) -> None:
    """Subtract the same amount twice if two concurrent resets have both seen the amount."""

    def mutant(entry: Entry) -> Part:
        parts = [write[PAYLOAD] for write in entry] or [(0, 0, 0, 0)]
        ups, downs, up_resets, down_resets = zip(*parts, strict=True)
        return max(ups), max(downs), sum(up_resets), sum(down_resets)

    patch.setattr("coterie.crdt.types.pncounter._merge_parts", mutant)


def sums_concurrent_parts(patch: pytest.MonkeyPatch) -> None:
    """Add up the concurrent totals of a part, although the later total includes the earlier."""

    def mutant(entry: Entry) -> Part:
        parts = [write[PAYLOAD] for write in entry] or [(0, 0, 0, 0)]
        return tuple(map(sum, zip(*parts, strict=True)))

    patch.setattr("coterie.crdt.types.pncounter._merge_parts", mutant)


def deletes_only_the_first_level(patch: pytest.MonkeyPatch) -> None:
    """Skip nested maps when an `ORMap` key is deleted."""
    original = ORMap.delete

    def mutant(self: ORMap, key: str | bytes) -> Delta:
        kernel, keys = self._kernel, self._kernel.keys
        with pytest.MonkeyPatch.context() as inner_patch:
            inner_patch.setattr(
                kernel,
                "keys",
                lambda prefix: [k for k in keys(prefix) if k[len(prefix)] != ORMap.KIND],
            )
            try:
                return original(self, key)
            except KeyError:
                return self._change([])

    patch.setattr(ORMap, "delete", mutant)


def spends_without_rights(patch: pytest.MonkeyPatch) -> None:
    """Let every replica of a bounded counter decrement without rights."""
    patch.setattr(BoundedCounter, "_fund_own_row", lambda self, n: self._own_row())


def keeps_transferred_rights(patch: pytest.MonkeyPatch) -> None:
    """Let a replica keep its rights after a transfer."""

    def mutant(self: BoundedCounter) -> int:
        rows = self._rows()
        local = rows.get(self.replica)
        received = sum(n for row in rows.values() for to, n in row.transfers if to == self.replica)
        return received + (local.increments - local.decrements if local else 0)

    patch.setattr(BoundedCounter, "rights", property(mutant))


def hides_concurrent_values(patch: pytest.MonkeyPatch) -> None:
    """Make a multi-value register return only its first value."""
    original = vars(MVRegister)["value"]

    def mutant(self: MVRegister) -> list[Value]:
        values: list[Value] = original.fget(self)
        return values[:1]

    patch.setattr(MVRegister, "value", property(mutant))


def ignores_drift_limit(patch: pytest.MonkeyPatch) -> None:
    """Let a timestamp from the far future advance the clock, which affects all keys."""

    def mutant(self: HybridClock, stamps: Collection[int]) -> None:
        self._last = max([self._last, *stamps])

    patch.setattr(HybridClock, "observe", mutant)


def ignores_replaced_timestamp(patch: pytest.MonkeyPatch) -> None:
    """Ignore the timestamp of the replaced write, even if it came from a fast clock."""
    original = HybridClock.tick
    patch.setattr(HybridClock, "tick", lambda self, after=0: original(self))


def shows_expired_writes(patch: pytest.MonkeyPatch) -> None:
    """Ignore the clock in reads, so nothing expires."""
    patch.setattr(HybridClock, "current_time", lambda self: 0)


def drops_expired_writes_early(patch: pytest.MonkeyPatch) -> None:
    """Drop a write immediately after local expiry."""
    original = Store.drop_expired

    def drop_expired(self: Store, key: bytes, *, include_unstable: bool) -> bool:
        return original(self, key, include_unstable=True)

    patch.setattr(Store, "drop_expired", drop_expired)


def hashes_expiring_writes(patch: pytest.MonkeyPatch) -> None:
    """Include expiring writes in the hashes that members compare."""
    patch.setattr("coterie.crdt.store.leaf_hashes.non_expiring", lambda entry: entry)
