"""Shard numbers, and sets of them as bitmaps.

The entries of all sharded maps are divided into `SHARDS` shards by a hash of the map name and the
key. A simulator plan can lower that number, so the protocol reads it from this module at run time.
"""

from hashlib import blake2b

SHARDS = 1024

ShardSet = int
"""A set of shards as a bitmap, in which bit `n` stands for shard `n`. `a | b` is the union,
`a & b` the intersection, and `a & ~b` the difference.
"""

NO_SHARDS: ShardSet = 0


def shard_of(key: bytes) -> int:
    """Return the shard number of `key`, which includes the prefix that identifies its map."""
    return int.from_bytes(blake2b(key, digest_size=2).digest(), "big") % SHARDS


def check_shard_id(shard_id: object) -> int:
    """Return `shard_id` if it is a shard number, and raise `ValueError` otherwise."""
    if type(shard_id) is not int or not 0 <= shard_id < SHARDS:
        raise ValueError(f"invalid shard number {shard_id!r}")
    return shard_id


def has_shard(bitmap: int, shard_id: int) -> bool:
    return bool(bitmap >> shard_id & 1)


def all_shards() -> int:
    """Return the bitmap of all shards."""
    return (1 << SHARDS) - 1


def bitmap_bytes() -> int:
    """Return the size of an encoded bitmap of shards."""
    return (SHARDS + 7) // 8


def bit_positions(bitmap: int) -> list[int]:
    """Return the positions of the set bits in `bitmap`."""
    lowest_first = bin(bitmap)[:1:-1]
    return [position for position, bit in enumerate(lowest_first) if bit == "1"]
