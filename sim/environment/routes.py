"""Maps addresses to hosts, including the addresses that NATs assign."""

from collections.abc import Sequence

from coterie.gossip import Address
from coterie.gossip.members.address_discovery import AddressFrom
from coterie.sim.environment.host import Host

NAT_PORT = 1024
"""The port of every NAT-assigned address. A rebind changes only the IP address."""


class Routes:
    """The addresses at which the hosts are reachable."""

    def __init__(self, hosts: Sequence[Host]) -> None:
        self._hosts = hosts
        self.hosts_by_address: dict[Address, Host] = {host.address: host for host in hosts}
        """The host that receives the datagrams for each address. Other datagrams are lost."""
        self.rejecting_addresses: dict[Address, Host] = {}
        """The addresses at which a host's firewall answers every datagram with an ICMP error."""
        self._nat_addresses: dict[Address, Host] = {}
        """Every address that a NAT has ever assigned, with its host."""

    def rebind(self, host: Host, *, forwarded: bool) -> None:
        """Assign a new NAT address to `host`, as the source of its datagrams.

        Datagrams to the previous NAT address are lost. Datagrams to the member's advertised address
        are also lost, unless `forwarded` is true.
        """
        if host.source_address != host.address:
            del self.hosts_by_address[host.source_address]
        number = len(self._nat_addresses) + 1
        ip = f"100.{64 + (number >> 16)}.{number >> 8 & 255}.{number & 255}"
        self.set_source_address(host, Address(ip, NAT_PORT))
        if forwarded:
            self.hosts_by_address[host.address] = host
        else:
            self.hosts_by_address.pop(host.address, None)

    def set_source_address(self, host: Host, address: Address) -> None:
        """Make `host` send from `address`, and receive the replies."""
        host.source_address = address
        self.hosts_by_address[address] = host
        self._nat_addresses[address] = host

    def forward_all(self) -> None:
        """Make every address that a host has ever had reachable again.

        Members may have learned any of these addresses. Without this, a member that knows only
        stale addresses could never reconnect.
        """
        self.hosts_by_address |= self._nat_addresses
        for host in self._hosts:
            self.hosts_by_address[host.address] = host
            if host.address_from is AddressFrom.GUESS:
                self.hosts_by_address[host.guessed_address] = host
