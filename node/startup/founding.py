"""Decides whether a node without data may found a cluster where all join addresses are vacant.

A closed port does not show that its host has no data. Suppose that a worker without a disk joins a
service, and starts while the service's host boots: the network is up, and the service is not. If
the worker founded a cluster, it would read 700 points as absent, and overwrite them with 1.

A node without a disk runs that risk at every start, so it may found a cluster only if `join` is
empty or names it. A node with a disk runs the risk only once, and a first rollout may be waiting
for it. `gossip/lifecycle/search.py` makes the other nodes wait.
"""

import socket
from functools import cache

from coterie.gossip import Address, Peer
from coterie.node.context import NodeContext
from coterie.node.network.seeds import Seeds
from coterie.node.network.udp import is_loopback
from coterie.node.startup.options import StartOptions
from coterie.node.system import with_default_port


class FoundingRight:
    """The right of one run of a node, whose socket has `local_address`."""

    def __init__(
        self,
        node: NodeContext,
        options: StartOptions,
        peer: Peer,
        seeds: Seeds,
        local_address: Address,
    ) -> None:
        config = node.config
        self._config = config
        self._peer = peer
        self._seeds = seeds
        # The storage member of a pool worker opens the directory on the worker's behalf.
        has_disk = config.data_dir is not None or options.needs_remote_disk
        self._is_unconditional = has_disk or options.inherits_founding_right
        self._port = local_address.port
        # `bind` may name an interface, whose addresses can vanish while the node runs.
        self._has_fixed_port = bool(config.bind_address.port)
        advertised = (with_default_port(at, local_address) for at in config.advertise_addresses)
        bound = (Address(at.host, local_address.port) for at in config.bind_addresses)
        self._addresses = {local_address, *advertised, *bound}
        # Members with different loopback addresses stand for different hosts.
        self._is_on_loopback = is_loopback(config.bind_address.host)
        # A waiting node asks at every step, and each test opens a socket.
        self._is_local = cache(node.system.is_local)

    def required_seeds(self) -> list[Address]:
        """Return the join addresses if the node needs a member at one of them, or else []."""
        seeds = self._seeds.resolved
        if self._is_unconditional or any(map(self._is_own, seeds)) or self._has_own_host_name():
            return []
        return seeds

    def _is_own(self, seed: Address) -> bool:
        own = {*self._addresses, self._peer.address}
        is_here = any(seed.host == address.host for address in own) or (
            not self._is_on_loopback and self._is_local(seed.host)
        )
        return is_here and (self._is_any_port_own or any(seed.port == at.port for at in own))

    def _has_own_host_name(self) -> bool:
        """Return whether `join` names this node by a host name that does not resolve."""
        name = socket.gethostname()
        ports = [port for host, port in self._seeds.never_resolved if host == name]
        return bool(ports) if self._is_any_port_own else self._port in ports

    @property
    def _is_any_port_own(self) -> bool:
        """Whether the host is enough. Any process of a local group may take its host's ports."""
        return self._config.application is not None

    def describe_listing(self) -> str:
        """Return how an operator gives the node the right."""
        address = self._peer.address
        if self._is_any_port_own:
            return f"add its own address {address.host} to `join`"
        if self._has_fixed_port:
            return f"add its own address {address} to `join`"
        return "give it a fixed port in `bind`, and add its own address to `join`"
