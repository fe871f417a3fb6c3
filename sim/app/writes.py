"""The writes of a simulated application, and which of them have lost to concurrent writes."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from coterie.crdt import CausalContext
from coterie.crdt.core.context import Dot
from coterie.crdt.core.values import DELETED

COUNTERS = ("counter", "gcounter", "bounded")
LAST_WRITER_WINS = ("map", "register", "sharded map")

NEARBY_WRITES = 50
"""How many earlier and later writes to its place a removal is compared with."""

NO_KEY: Any = object()
"""The `key` of a value without entries, such as a register or a counter."""


class Place(NamedTuple):
    """What a write changes: a map entry, a set element, or a whole value of another type."""

    kind: str
    names: tuple[str | bytes, ...]
    """The name of the value, after the names of the maps in which it is nested."""
    key: Any = NO_KEY


@dataclass(eq=False, slots=True)
class AppWrite:
    """A write that the application made."""

    at: int
    position: int
    """The number of trace events before the write."""
    node: str
    place: Place
    value: Any
    """The written value or `DELETED`. For a counter, the amount and the node's new total."""
    stamp: int
    dot: Dot
    seen: CausalContext
    """The writes of other processes that the writer had received."""
    ttl: float = 0
    read_stamp: int | None = None
    """For a sharded write that followed a read of its key, the timestamp that was read."""
    is_removal: bool = False
    """Whether the write only removes what its writer had seen, and has no timestamp."""
    is_expiry: bool = False
    """Whether the node itself made this write, because the deadline of the name had passed."""
    lost_to: AppWrite | None = None
    """The concurrent write that prevailed, although its writer had not seen this write."""
    destroyed_by: str = ""
    """The event after which no node had this write."""

    @property
    def is_marked(self) -> bool:
        """Whether the write was lost or destroyed."""
        return bool(self.lost_to or self.destroyed_by)

    def has_seen(self, other: AppWrite) -> bool:
        """Return whether the writer had `other` when it made this write."""
        if self.read_stamp is not None:
            # The executor has seen all writes, but the application may have read an older value.
            return other.stamp <= self.read_stamp
        is_own = other.dot[0] == self.dot[0] and other.dot[1] < self.dot[1]
        return is_own or other.dot in self.seen


def mark_lost_writes(all_writes: list[AppWrite], survivors: set[Dot]) -> None:
    """Set `lost_to` for each write over which a concurrent write has prevailed.

    Suppose that A writes 1 and then 2 during a partition, and that B later writes 3. Only the 2
    has lost, because A itself replaced the 1. `survivors` has the writes that all nodes show.
    """
    by_place: dict[Place, list[AppWrite]] = {}
    for write in all_writes:
        if write.place.kind not in COUNTERS and not write.destroyed_by:
            by_place.setdefault(write.place, []).append(write)
    for place, writes in by_place.items():
        for index, write in enumerate(writes):
            if write.is_removal and not write.is_expiry:
                write.lost_to = _rival_of_removal(writes, index)
        if place.kind in LAST_WRITER_WINS:
            ranked = [write for write in writes if not write.is_removal]
            ranked.sort(key=lambda write: (write.stamp, write.dot))
            replaced = {*map(id, _replaced_knowingly(ranked, writes))}
            for index, write in enumerate(ranked[:-1]):
                # A write reappears if its winner expires.
                if id(write) not in replaced and write.dot not in survivors:
                    write.lost_to = _winner(write, ranked, index)


def _replaced_knowingly(ranked: list[AppWrite], writes: list[AppWrite]) -> Iterator[AppWrite]:
    """Yield the write among `ranked` that each of `writes` has replaced for its own writer."""
    ranks = {id(write): rank for rank, write in enumerate(ranked)}
    for write in writes:
        earlier = (ranked[rank] for rank in reversed(range(ranks.get(id(write), len(ranked)))))
        if (current := next(filter(write.has_seen, earlier), None)) is not None:
            yield current


def _rival_of_removal(writes: list[AppWrite], index: int) -> AppWrite | None:
    """Return a concurrent write that survived `writes[index]`, or else an earlier duplicate."""
    removal, nearby = writes[index], writes[max(0, index - NEARBY_WRITES) : index + NEARBY_WRITES]
    rivals = [w for w in nearby if not (w is removal or w.has_seen(removal) or removal.has_seen(w))]
    if survivors := [write for write in rivals if write.value is not DELETED]:
        return survivors[-1]
    return next((w for w in rivals if not w.is_expiry and w.position < removal.position), None)


def _winner(loser: AppWrite, writes: list[AppWrite], index: int) -> AppWrite | None:
    """Return the last of the writes that follow `writes[index]` without having seen it."""
    winner = None
    for other in range(index + 1, len(writes)):
        if writes[other].has_seen(loser):
            break
        winner = writes[other]
    return winner
