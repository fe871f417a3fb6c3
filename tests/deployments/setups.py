"""The ways in which a team can set up a cluster. Every other setting keeps its default."""

from dataclasses import dataclass, replace
from random import Random

SLOW_LINK_BYTES_PER_SECOND = 40_000
"""With this bandwidth, the data of a `is_large` setup takes several seconds to cross a link."""

DISTANT_LINK_DELAY_SECONDS = 0.04

DISTANT_LINK_BYTES_PER_SECOND = 150_000

SLOW_COMMIT_SECONDS = 0.3

MAX_WORKERS = 4
"""The processes on a large host. Beside one other process, they are most of the cluster."""


@dataclass(frozen=True, kw_only=True)
class Setup:
    """The setup of one history."""

    is_small: bool
    """Whether the history has few members, and the low thresholds of `thresholds.py`."""
    has_disks: bool
    has_fixed_names: bool
    """Whether a process restarts with its name, host and disk, as in a StatefulSet. Otherwise its
    replacement has a new name and an empty disk, as in a Deployment.
    """
    seeds: str
    """What `join` lists: "one" host, "several" hosts, or a "dns" name for all running processes."""
    hosts: int
    workers: int
    """The number of processes on each host, except for `large_host`."""
    large_host: int | None
    """The host that has `MAX_WORKERS` processes."""
    is_large: bool
    """Whether the data is large for the links."""
    uses_shards: bool
    """Whether clients use a sharded map. Without one, members start and leave much sooner."""
    uses_counters: bool
    """Without counters and shards, a leaver needs no successor, which could hide a bad handoff."""
    sets_expected: bool
    uses_exact_limits: bool
    """Whether clients use exact limiters, for which `expected` lists the members' names."""
    loss: float
    commit_seconds: float
    """How long a disk takes to commit a transaction."""
    has_zones: bool
    """Whether the hosts alternate between two zones."""
    handicap: str
    """What sets some hosts apart: "slow link", "slow disk", "no disk" or "nothing"."""
    handicaps_new_hosts: bool
    """Whether all later hosts have the handicap, as in a move to another site, so that only slow
    members stay in a rollout. Otherwise every third host has it.
    """
    forbids_bootstrap: bool = False
    """Whether the operator sets `bootstrap = false` once the cluster exists."""
    lowers_horizon: bool = True
    """Whether a small history lowers the setting `horizon_events`."""
    horizon: float | None = None
    """The setting `horizon` in seconds, if it differs from the default."""
    past_starts: int = 0
    """The number of exited processes that the first member remembers."""
    uses_jobs: bool = False
    """Whether the processes work on a queue."""

    @classmethod
    def draw(cls, random: Random, *, is_small: bool) -> Setup:
        """Return a random setup."""
        workers, has_disks = random.choice([1, 1, 1, 2]), random.random() < 0.6
        hosts = {1: [2, 3, 3, 3, 4], 2: [2]} if is_small else {1: [3, 4, 5], 2: [2, 3]}
        handicaps = ["nothing", "slow link", "slow link"]
        handicaps += ["slow disk", "slow disk", "no disk"] * has_disks
        is_minimal = random.random() < 0.2
        setup = cls(
            is_small=is_small,
            has_disks=has_disks,
            has_fixed_names=random.random() < 0.75,
            seeds=random.choice(["one", "several", "dns", "dns"]),
            hosts=random.choice(hosts[workers]),
            workers=workers,
            large_host=None,
            is_large=random.random() < 0.15,
            sets_expected=random.random() < 0.4,
            uses_exact_limits=False,
            loss=random.choice([0, 0, 0.01]),
            commit_seconds=random.choice([0.001, 0.02, 0.1]),
            uses_shards=random.random() < 0.9 and not is_minimal,
            uses_counters=not is_minimal,
            has_zones=random.random() < 0.2,
            handicap=random.choice(handicaps),
            handicaps_new_hosts=random.random() < (0.6 if is_minimal else 0.25),
        )
        if random.random() < 0.1:
            setup = replace(setup, hosts=2, workers=1, large_host=random.randrange(2))
        if setup.has_fixed_names and random.random() < (0.6 if setup.is_durable else 0.1):
            setup = replace(setup, sets_expected=True, uses_exact_limits=True)
        return replace(setup, forbids_bootstrap=random.random() < 0.5)

    def workers_on(self, host: int) -> range:
        return range(MAX_WORKERS if host == self.large_host else self.workers)

    def handicap_of(self, host: int) -> str:
        is_affected = host >= self.hosts if self.handicaps_new_hosts else host % 3 == 1
        return self.handicap if is_affected else "nothing"

    def has_disk(self, host: int) -> bool:
        return self.has_disks and self.handicap_of(host) != "no disk"

    def tags_of(self, host: int) -> dict[str, str]:
        return {"zone": self.site_of(host)} if self.has_zones else {}

    def site_of(self, host: int) -> str:
        """Return the zone of `host`, or the host itself if there are no zones."""
        return f"zone{host % 2}" if self.has_zones else f"host{host}"

    @property
    def can_saturate_links(self) -> bool:
        """Whether a download or a handoff can occupy a link for longer than a call waits (A21)."""
        return self.is_large and self.handicap == "slow link"

    @property
    def is_durable(self) -> bool:
        """Whether every process restarts from its data directory."""
        return self.has_disks and self.has_fixed_names and self.handicap != "no disk"

    @property
    def size(self) -> int:
        """The usual number of processes."""
        return sum(len(self.workers_on(host)) for host in range(self.hosts))

    @property
    def expected(self) -> list[str] | int | None:
        """The setting `expected`."""
        if self.uses_exact_limits:
            return [
                fixed_name(h, worker) for h in range(self.hosts) for worker in self.workers_on(h)
            ]
        return self.size if self.sets_expected else None

    @property
    def keeps_hosts(self) -> bool:
        """Whether no operation may add, remove or replace a host (P4)."""
        return self.uses_exact_limits or self.large_host is not None

    @property
    def seed_hosts(self) -> range:
        """The hosts whose addresses are in `join`. These hosts are never replaced."""
        return range({"one": 1, "several": min(3, self.hosts), "dns": 0}[self.seeds])


def fixed_name(host: int, worker: int) -> str:
    """Return the name of a member in a setup with `has_fixed_names`."""
    return f"host{host}-{worker}"
