"""The ways in which a team can set up a cluster. Every other setting keeps its default."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

SLOW_LINK_BYTES_PER_SECOND = 60_000
"""With this bandwidth, the data of a `is_large` setup takes several seconds to cross a link."""


@dataclass(frozen=True, kw_only=True)
class Setup:
    """The setup of one history."""

    has_disks: bool
    has_fixed_names: bool
    """Whether a process restarts with its name, host and disk, as in a StatefulSet. Otherwise its
    replacement has a new name and an empty disk, as in a Deployment.
    """
    seeds: str
    """What `join` lists: "one" host, "several" hosts, or a "dns" name for all running processes."""
    hosts: int
    workers: int
    """The number of processes on each host."""
    is_large: bool
    """Whether the data is large for the links."""
    uses_shards: bool
    """Whether clients use a sharded map. Without one, members start and leave much sooner."""
    sets_expected: bool
    loss: float
    commit_seconds: float
    """How long a disk takes to commit a transaction."""

    @classmethod
    def draw(cls, random: Random) -> Setup:
        """Return a random setup."""
        workers = random.choice([1, 1, 1, 2])
        return cls(
            has_disks=random.random() < 0.5,
            has_fixed_names=random.random() < 0.6,
            seeds=random.choice(["one", "one", "several", "dns"]),
            hosts=random.choice([2, 3, 3, 3, 4, 5] if workers == 1 else [2, 2, 3]),
            workers=workers,
            is_large=random.random() < 0.3,
            sets_expected=random.random() < 0.4,
            loss=random.choice([0, 0, 0.01]),
            commit_seconds=random.choice([0.001, 0.02, 0.2]),
            uses_shards=random.random() < 0.7,
        )

    @property
    def size(self) -> int:
        """The usual number of processes."""
        return self.hosts * self.workers

    @property
    def seed_hosts(self) -> range:
        """The hosts whose addresses are in `join`. These hosts are never replaced."""
        return range({"one": 1, "several": min(3, self.hosts), "dns": 0}[self.seeds])
