"""What the simulated operator remembers between the steps of a scenario, including the secrets."""

from typing import NamedTuple

from coterie.crdt.types.shard import Shard
from coterie.sim.environment.network import Network
from coterie.sim.environment.random_streams import derive_bytes
from coterie.sim.invariants import Checkers

INITIAL_SECRET_NAME = "first"  # noqa: S105
"""The name that plans use for the secret in every node's initial configuration."""


class LatestErasure(NamedTuple):
    """An erasure of one `key` of a value, or of the whole value if `key` is None."""

    barrier_dot: tuple[str, int]
    """The update that follows the erasure. Tombstones are purged once all members have it."""
    key: str | None


class OperatorState:
    """The secrets of the cluster, and the operator's earlier actions that later steps depend on."""

    def __init__(self, seed: int, network: Network, checkers: Checkers) -> None:
        self._seed = seed
        self._network = network
        self._checkers = checkers
        self.initial_secret = derive_bytes(seed, "cluster secret")
        self.expelled: set[str] = set()
        """The nodes that an operator has expelled, on any side of a partition."""
        self.unreachable: set[int] = set()
        """The indexes of the hosts whose keyrings `configured_secret` ignores."""
        self.erasures: dict[str, LatestErasure] = {}
        """The latest erasure of each name."""
        self.shard_snapshots: dict[int, Shard] = {}
        """The latest snapshot that a plan step has taken of each shard."""

    def secret_of(self, name: str) -> bytes:
        """Return the secret that a plan calls `name`."""
        if name == INITIAL_SECRET_NAME:
            return self.initial_secret
        return derive_bytes(self._seed, "secret", name)

    def configured_secret(self) -> bytes:
        """Return the secret that a starting process finds in its configuration.

        When the initial secret is removed, operators configure a valid secret on every node. After
        an expulsion, the members rely on their saved keyrings instead.
        """
        # A keyring change clears `is_intact`, so an intact network still has the initial secret.
        if self._network.is_intact or self.expelled:
            return self.initial_secret
        rings = [
            process.peer.components.keys.ring
            for index, process in self._checkers.exemptions.by_host.items()
            if index not in self.unreachable
        ]
        # Of concurrent keyrings, the one with the highest `order` wins.
        valid = list(max(rings, key=lambda ring: ring.order).secrets) if rings else []
        if valid and self.initial_secret not in valid:
            return valid[0]
        return self.initial_secret
