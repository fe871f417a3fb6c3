"""Remembers the last replicas that were on members without a data directory, to detect a loss.

When such a member stops, some shards may be left without a complete replica on any running member.
If no such replica turns up, another member rebuilds the shard by declaring its own replica
complete, even if that is empty (`catch_up.py`). Only then is the loss reported.
"""

from collections.abc import Callable

from coterie.gossip.member import LEFT, has_disk
from coterie.gossip.peer_context import PeerContext

from .announcements import Inventory
from .placement import Placement, union
from .shard_numbers import all_shards, has_shard


class LostReplicas:
    """Tracks the shards that have had no running replica since a diskless member stopped.

    Args:
        on_lost: Called with the name of such a member when one of its shards is rebuilt.
    """

    def __init__(
        self, shared: PeerContext, placement: Placement, on_lost: Callable[[str], None]
    ) -> None:
        self._membership = shared.membership
        self._placement = placement
        self._on_lost = on_lost
        self._diskless: dict[str, Inventory] = {}
        """The inventory of each running participant that has data and no data directory."""
        self._possibly_lost: dict[str, int] = {}
        """For each member that has stopped, a bitmap of its shards that no member is known to have.
        Announcements can lag, so a loss is certain only when a shard has to be rebuilt.
        """
        self._once_sufficient = 0
        """A bitmap of the shards that this member has seen sufficiently replicated."""

    def update(self) -> None:
        """Compare the running participants with those of the previous call."""
        running = self._placement.running
        announcements = self._placement.announcements
        inventories = {name: announcements.inventory_of(name) for name in running}
        for name, inventory in self._diskless.items():
            if name not in running or inventories[name].epoch != inventory.epoch:
                written = inventory.shards & ~inventory.empty
                self._possibly_lost[name] = self._possibly_lost.get(name, 0) | written
        if self._once_sufficient != all_shards() and self._placement.knows_participants:
            self._once_sufficient |= all_shards() & ~self._placement.insufficiently_replicated()
        self._diskless = {
            name: inventory
            for name, inventory in inventories.items()
            if inventory.has_data and not has_disk(running[name].extensions)
        }
        available = union(inventory.shards for inventory in inventories.values())
        remaining = {name: shards & ~available for name, shards in self._possibly_lost.items()}
        self._possibly_lost = {name: shards for name, shards in remaining.items() if shards}

    def on_rebuilt(self, shard_id: int, *, has_writes: bool) -> None:
        """Report the members that had the last complete replicas of a shard that was rebuilt."""
        if has_writes and not has_shard(self._once_sufficient, shard_id):
            # A new cluster's first writes reach all holders before their replicas are complete.
            return
        names = [
            name for name, shards in self._possibly_lost.items() if has_shard(shards, shard_id)
        ]
        for name in names:
            del self._possibly_lost[name]
            claim = self._membership.get(name)
            # With `force-leave`, an operator has accepted the loss.
            if claim is None or claim.state is not LEFT or not claim.accuser:
                self._on_lost(name)
