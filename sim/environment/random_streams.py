"""Random streams, all derived from the one seed of a run.

Every entity draws from a stream of its own, derived from the seed and the entity's name, so one
draw more at one node changes no draw at another. Shrinking needs that: without one step, the rest
of the run still draws the same numbers.
"""

from __future__ import annotations

from hashlib import blake2b
from random import Random


def derived(seed: int, *name: str | int, size: int = 32) -> bytes:
    """`size` (at most 64) bytes that depend on nothing but the seed and the name."""
    # A tab joins the parts: none of our names has one, so no two names read the same.
    words = "\t".join(map(str, (seed, *name)))
    return blake2b(words.encode(), digest_size=size, person=b"coterie.sim").digest()


def stream(seed: int, *name: str | int) -> Random:
    """The random stream of one entity; also a source of seeded bytes, through its `randbytes`."""
    return Random(derived(seed, *name))
