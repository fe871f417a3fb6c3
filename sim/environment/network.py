"""The simulated network: the links between hosts, and the cuts that block some of them.

Hosts are identified by index. `link.py` decides the outcome of each datagram, and `partitions.py`
decides which directions a cut blocks. A link is created only when faults can affect its datagrams,
so a fault-free network of a thousand hosts needs no per-link state.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping, Sequence

from coterie.sim.environment.event_queue import nanoseconds
from coterie.sim.environment.faults import Faults
from coterie.sim.environment.link import Arrival, Direction, Link, Replay, make_arrival
from coterie.sim.partitions import ActivePartition

__all__ = ["Faults", "Network"]

MAX_RECENT_DATAGRAMS = 32
"""The number of recent datagrams, across all links, that are kept for the fault `crosswire`. It
replaces the contents of a datagram with those of a datagram from another link.
"""

ICMP_QUOTED_BYTES = 520
"""The number of bytes of a datagram that an ICMP error quotes, as on Linux with IPv4."""

PARTITION_CUT_NAME = "partition"
"""The name of the cut that `Network.partition` creates or replaces."""


class Network:
    """All links and active cuts."""

    def __init__(self, hosts: int, seed: int, faults: Faults) -> None:
        self.faults = faults
        """The default faults, for links without an override."""
        self.fault_counts: Counter[str] = Counter()
        """The number of times that each fault has occurred."""
        self.cuts: dict[str, ActivePartition] = {}
        """The active cuts, by name."""
        self.is_intact = not (faults.can_corrupt or faults.replay)
        """Whether members have had no reason to reject a datagram. Corruption and replays are such
        reasons. The simulator also clears this flag when a member lies or the keyring changes.
        """
        self.has_link_overrides = False
        """Whether `set_link` has ever been called."""
        self.on_rebind: Callable[[int], object] = lambda _: None
        """Called with the index of a host whose NAT mapping changed."""
        self._host_count = hosts
        self._seed = seed
        self._fault_free_delay = None if faults.has_faults else nanoseconds(faults.delay, "delay")
        self._links: dict[Direction, Link] = {}
        self._has_crosswire = bool(faults.crosswire)
        self._recent: deque[tuple[Direction, bytes]] = deque(maxlen=MAX_RECENT_DATAGRAMS)

    def carry(
        self, source: int, destination: int, datagram: bytes, now: int = 0
    ) -> Sequence[Arrival]:
        """Return the arrivals of a datagram sent at `now`: none, one, or two if duplicated."""
        direction = (source, destination)
        link = self._links.get(direction)
        if link is None and self._fault_free_delay is None:
            link = self._link(direction)
        if self._has_crosswire:
            self._recent.append((direction, datagram))
        if self.cuts and self._is_cut(source, destination, now):
            self.fault_counts["cut"] += 1
            if link is not None:
                link.skip()
            return ()
        if link is None:
            assert self._fault_free_delay is not None
            return (make_arrival((self._fault_free_delay, datagram, False)),)
        if not link.has_faults:
            link.skip()
            return (make_arrival((link.delay, datagram, False)),)
        if link.faults.rebind and link.draw_rebind():
            self.on_rebind(source)
        return link.carry(datagram, now, self._recent, self.fault_counts)

    def draw_replay(self, source: int, destination: int) -> Replay | None:
        """Return the replay of the link's last datagram, or None if it is not replayed."""
        link = self._links.get((source, destination))
        if link is None or not link.faults.replay:
            return None
        return link.draw_replay(self._host_count)

    def admit_replay(self, source: int, destination: int, now: int) -> bool:
        """Count a replayed datagram and return whether it arrives. Only a cut can block it."""
        if self.cuts and source != destination and self._is_cut(source, destination, now):
            self.fault_counts["cut"] += 1
            return False
        self.fault_counts["replayed"] += 1
        return True

    def icmp_delay(self, source: int, destination: int, now: int) -> int | None:
        """Return the latency of an ICMP error in nanoseconds, or None if the error is lost.

        ICMP errors are subject only to the firewall, cuts, loss and latency of their direction.
        """
        if self.cuts and self._is_cut(source, destination, now):
            self.fault_counts["refusal lost"] += 1
            return None
        link = self._links.get((source, destination))
        if link is None and self._fault_free_delay is not None and not self.faults.silent:
            return self._fault_free_delay
        return (link or self._link((source, destination))).draw_icmp_delay(self.fault_counts)

    def partition(self, groups: Sequence[Collection[int]], *, one_way: bool, now: int = 0) -> bytes:
        """Block traffic between `groups`, and return the payload for the trace record.

        Hosts that are in no group form an additional group. With `one_way`, only traffic from the
        first group to the remaining hosts is blocked.
        """
        all_hosts = frozenset(range(self._host_count))
        rest = all_hosts.difference(*groups)
        cut: dict[int, frozenset[int]] = {}
        cut_off = groups[:1] if one_way else (*groups, rest)
        for group in cut_off:
            cut |= dict.fromkeys(sorted(group), all_hosts.difference(group))
        self.cut(PARTITION_CUT_NAME, cut, now)
        return repr((groups, one_way)).encode()

    def firewall_icmp_delay(self, source: int, destination: int, now: int) -> int | None:
        """Return the nanoseconds until a rejecting firewall's ICMP error arrives, if any does."""
        for cut in self.cuts.values():
            if cut.refuses and cut.blocks(source, destination, now):
                return self._link((source, destination)).delay
        return None

    def cut(
        self,
        name: str,
        cut: Mapping[int, frozenset[int]],
        now: int,
        flap: int = 0,
        *,
        refuses: bool = False,
    ) -> bytes:
        """Create or replace the cut called `name`, and return the payload for the trace record.

        `cut` maps each source to its blocked destinations. With `flap`, the cut switches on and off
        every `flap` nanoseconds.
        """
        self.cuts[name] = ActivePartition(cut, now, flap, refuses=refuses)
        blocked = [(source, sorted(cut[source])) for source in sorted(cut)]
        return repr((name, blocked, flap, refuses) if refuses else (name, blocked, flap)).encode()

    def heal(self) -> None:
        """Remove all cuts. Link overrides stay in effect."""
        self.cuts.clear()

    def faults_of(self, source: int, destination: int) -> Faults:
        """Return the faults of the link from `source` to `destination`."""
        link = self._links.get((source, destination))
        return self.faults if link is None else link.faults

    def set_link(self, source: int, destination: int, faults: Faults) -> None:
        """Override the faults of the link from `source` to `destination`."""
        self._link((source, destination)).set(faults)
        self.has_link_overrides = True
        self.is_intact = self.is_intact and not (faults.can_corrupt or faults.replay)
        self._has_crosswire = self._has_crosswire or bool(faults.crosswire)

    def _link(self, direction: Direction) -> Link:
        link = self._links.get(direction)
        if link is None:
            link = Link(self._seed, direction, self.faults)
            self._links[direction] = link
        return link

    def _is_cut(self, source: int, destination: int, now: int) -> bool:
        return any(cut.blocks(source, destination, now) for cut in self.cuts.values())
