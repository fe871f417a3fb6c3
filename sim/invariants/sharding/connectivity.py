"""Decides whether members are connected well enough for the guarantees of sharded maps to apply.

A host with a nonzero `service_time_ns` has a slow CPU.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import product

from coterie.gossip.member import ALIVE
from coterie.gossip.wire.envelope import MAX_DATAGRAM
from coterie.sim.environment.event_queue import SECOND, nanoseconds
from coterie.sim.environment.faults import Faults
from coterie.sim.environment.host import Host
from coterie.sim.environment.network import Network

MAX_PROPAGATION_NS = 5 * SECOND
"""How long all members must be connected before every read must reflect a write (SHARD-1)."""

MAX_LOSS = 0.1
MAX_DELAY_NS = SECOND // 50
"""Maximum packet loss and latency at which members still count as connected."""


class Connectivity:
    """Tracks for how long all members have been connected."""

    def __init__(self, hosts: Sequence[Host]) -> None:
        self._hosts = hosts
        self.since: int | None = None
        """The time since which all members have been connected, or None while they are not."""
        self.expelled: set[str] = set()
        """The names of the hosts that an operator has expelled. They need not be connected."""
        self._disruptions = 0
        """The number of address changes and expulsions at the latest check."""

    def interrupt(self) -> None:
        """End the current period of connectivity."""
        self.since = None

    def update(self, network: Network, now: int) -> None:
        """Start or end a period of connectivity, according to the state of the cluster."""
        if not self.poll(network):
            self.interrupt()
        elif self.since is None:
            self.since = now

    def is_settled(self, now: int) -> bool:
        """Return whether all members have been connected for `MAX_PROPAGATION_NS`."""
        return self.since is not None and now - self.since >= MAX_PROPAGATION_NS

    def unexpelled_hosts(self) -> list[Host]:
        """Return the hosts that still belong to the cluster."""
        return [host for host in self._hosts if host.name not in self.expelled]

    def poll(self, network: Network) -> bool:
        """Return whether all running members are mutually reachable and listed as running.

        An address change or an expulsion is too brief to observe, so the next poll returns False.
        """
        link_faults = {network.faults, *(link.faults for link in network._links.values())}
        if network.cuts or not all(map(_is_healthy_link, link_faults)):
            return False
        # The count "rebound" is the number of NAT address changes.
        disruptions = network.fault_counts["rebound"] + len(self.expelled)
        if disruptions != self._disruptions:
            self._disruptions = disruptions
            return False
        hosts = [host for host in self.unexpelled_hosts() if host.peer is not None]
        if any(host.paused or host.service_time_ns for host in hosts):
            return False
        for host, other in product(hosts, [host for host in hosts if host.running]):
            claim = host.process.components.membership.get(other.member)
            if claim is None or not claim.state.running or claim.address != other.source_address:
                return False
        return True


def can_hand_off(leaver: Host, other: Host, network: Network, now: int) -> bool:
    """Return whether `other` is on the same side of every partition as `leaver`."""
    directions = (leaver.index, other.index), (other.index, leaver.index)
    is_cut = any(network._is_cut(source, destination, now) for source, destination in directions)
    return not is_cut and other.member not in leaver.process.components.roster.failed()


def is_reachable(reader: Host, other: Host, network: Network, now: int) -> bool:
    """Return whether two members list each other as alive, and exchange datagrams promptly."""
    for source, target in ((reader, other), (other, reader)):
        claim = source.process.components.membership.get(target.member)
        link = network._links.get((source.index, target.index))
        if (
            claim is None
            or (claim.state, claim.epoch) != (ALIVE, target.process.components.membership.me.epoch)
            or claim.address != target.source_address
            or target.paused
            or target.service_time_ns
            or network._is_cut(source.index, target.index, now)
            or not _is_healthy_link(network.faults if link is None else link.faults)
        ):
            return False
    return True


def _is_healthy_link(faults: Faults) -> bool:
    """Return whether a link with `faults` delivers most datagrams promptly."""
    other_faults = replace(
        faults, loss=0.0, delay=0.0, duplicate=0.0, reorder=0.0, replay=0.0, silent=0.0, mtu=0.0
    )
    if 0 < faults.mtu < MAX_DATAGRAM:
        return False
    is_fast = nanoseconds(faults.delay, "delay") <= MAX_DELAY_NS
    return other_faults == replace(Faults(), delay=0.0) and is_fast and faults.loss <= MAX_LOSS
