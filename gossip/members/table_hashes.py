"""Incremental hashes of the member table, for table sync.

The hashes cover the name, epoch and incarnation of each live member. Failed and departed members
are excluded, because new members never learn about them and each member reaps them at a different
time. Members are assigned to buckets by a hash of the name, so that a difference can be narrowed
down to a few buckets.
"""

from collections.abc import Iterable
from functools import reduce
from hashlib import blake2b
from operator import xor

from coterie.gossip.member import Claim
from coterie.gossip.wire.messages import BUCKETS, HASH_BYTES


class TableHashes:
    """The XOR of the claim hashes in each bucket, and in the whole table (the digest)."""

    def __init__(self) -> None:
        self._buckets = [0] * BUCKETS
        self._digest = 0

    def replace(self, previous: Claim | None, claim: Claim) -> bytes:
        """Update the hashes when `claim` replaces `previous`, and return the new digest."""
        change = _hash(claim) ^ (_hash(previous) if previous is not None else 0)
        self._buckets[bucket_of(claim.name)] ^= change
        self._digest ^= change
        return self._digest.to_bytes(HASH_BYTES, "big")

    def buckets(self) -> tuple[bytes, ...]:
        return tuple(bucket.to_bytes(HASH_BYTES, "big") for bucket in self._buckets)

    def check(self, claims: Iterable[Claim]) -> None:
        """Assert that the hashes match a table that contains `claims`."""
        buckets = [0] * BUCKETS
        for claim in claims:
            buckets[bucket_of(claim.name)] ^= _hash(claim)
        assert buckets == self._buckets, "the bucket hashes do not match the table"
        assert reduce(xor, buckets) == self._digest, "the digest does not match the table"


def bucket_of(name: str) -> int:
    return blake2b(name.encode(), digest_size=1).digest()[0] % BUCKETS


def _hash(claim: Claim) -> int:
    if not claim.state.running:
        return 0
    text = f"{claim.name}\0{claim.epoch}\0{claim.incarnation}".encode()
    return int.from_bytes(blake2b(text, digest_size=HASH_BYTES).digest(), "big")
