"""Ranks shard transfers by the risk of losing the shard if the leaving members are killed."""

from enum import IntEnum, auto

from coterie.gossip.member import has_disk

from .placement import Placement


class Urgency(IntEnum):
    """How soon a shard must be transferred while members leave. The lowest value goes first.

    Except in the last case, all complete replicas are on leaving members. Each member starts with
    the shards of which it is the first holder, so that every shard soon has one replica that stays.
    """

    IN_MEMORY_FIRST_HOLDER = auto()
    IN_MEMORY = auto()
    ON_DISK_FIRST_HOLDER = auto()
    ON_DISK = auto()
    REPLICA_STAYS = auto()


def urgency(placement: Placement, me: str, shard_id: int) -> Urgency:
    """Return how soon the member `me` must transfer a shard."""
    names = placement.complete_replica_members(shard_id)
    if any(not placement.statuses[name].is_leaving for name in names):
        return Urgency.REPLICA_STAYS
    is_first = placement.holders(shard_id)[:1] == [me]
    if any(has_disk(placement.running[name].extensions) for name in names):
        return Urgency.ON_DISK_FIRST_HOLDER if is_first else Urgency.ON_DISK
    return Urgency.IN_MEMORY_FIRST_HOLDER if is_first else Urgency.IN_MEMORY
