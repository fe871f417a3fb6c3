"""Independent random streams for the protocol components.

All streams derive from the single `Random` that a peer is given. Adding a component, or a draw in
one component, does not affect any other stream, so saved simulation seeds remain useful.
"""

from hashlib import blake2b
from random import Random


class RandomStreams:
    """Derives named random streams from one seed."""

    def __init__(self, random: Random) -> None:
        self._seed = random.randbytes(32)

    def stream(self, name: str) -> Random:
        """Return the stream for `name`, which must be unique to the calling component."""
        return Random(blake2b(name.encode(), key=self._seed).digest())
