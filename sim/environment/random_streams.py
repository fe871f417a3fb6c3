"""Independent random streams derived from the seed of a run.

Each entity has a separate stream, derived from the seed and the entity's name, so an extra draw at
one node does not change the draws at any other node. Shrinking depends on this: after a step is
removed, the rest of the run still gets the same random numbers.
"""

from hashlib import blake2b
from random import Random


def derive_bytes(seed: int, *name: str | int, size: int = 32) -> bytes:
    """Return `size` pseudorandom bytes (at most 64) that depend only on `seed` and `name`."""
    # No name component contains a tab, so distinct names always produce distinct paths.
    path = "\t".join(map(str, (seed, *name)))
    return blake2b(path.encode(), digest_size=size, person=b"coterie.sim").digest()


def stream(seed: int, *name: str | int) -> Random:
    """Return the random stream called `name`. Its `randbytes` method provides seeded entropy."""
    return Random(derive_bytes(seed, *name))
