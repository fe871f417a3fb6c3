"""Tells the operator why this host cannot send a datagram, if the kernel knows the reason."""

import errno
import logging
import math
from typing import NamedTuple

import trio

from coterie.gossip import Address, Peer
from coterie.node import platform
from coterie.node.logs.events import log_event
from coterie.node.network.error_queue import errno_name
from coterie.node.network.udp import can_send, is_loopback
from coterie.node.system import Socket, System

log = logging.getLogger("coterie")

LOG_INTERVAL_SECONDS = 600.0
"""Minimum interval between warnings about a lost address, and about failed join requests."""

MAX_UNREACHABLE_WARNINGS = 64
"""Maximum number of destinations that are logged as unreachable from the local address."""

JOIN_FAILURE_TTL_SECONDS = 60.0
"""How long a failed join request counts as current. This exceeds the interval between retries."""

JOIN_REMEDIES = {
    errno.EPERM: "allow outgoing UDP in the firewall of this host",
    errno.EACCES: "allow UDP in the firewalls, routes and security policies of both hosts",
    errno.ENETUNREACH: "check the network connection and the routes of this host",
    errno.EADDRNOTAVAIL: "check the network connection and the addresses of this host",
    errno.EHOSTUNREACH: "check that the other host is up, and that no route or firewall rejects it",
}
"""The remedy for each error with which the kernel explains a failed join request."""


class JoinFailure(NamedTuple):
    """A join request that the kernel could not deliver."""

    destination: Address
    number: int
    """The errno value."""
    at: float

    @property
    def reason(self) -> str:
        return f"{platform.describe_socket_error(self.number)} ({errno_name(self.number)})"

    @property
    def what(self) -> str:
        return f"cannot send join requests to {self.destination}: {self.reason}"

    @property
    def remedy(self) -> str:
        return JOIN_REMEDIES[self.number]


class AddressWarnings:
    """The warnings for one socket, limited so that retransmissions cannot flood the log."""

    def __init__(self, peer: Peer, system: System, sock: Socket) -> None:
        self._peer = peer
        self._system = system
        self._sock = sock
        self._wildcard = system.wildcard_address(sock)
        self._logged_unreachable: set[Address] = set()
        self._lost_address_warning_at = -math.inf
        self._join_failure: JoinFailure | None = None
        self._failed_seeds: set[Address] = set()
        """The join addresses to which a request has failed since the failures began."""
        self._join_warning_at = -math.inf

    def on_undelivered(self, destination: Address, number: int | None) -> None:
        """Log the error `number` for a datagram to `destination` if it prevents the join."""
        is_seed = self._peer.components.reconnect.addresses.is_configured
        if not is_seed(destination) or number not in JOIN_REMEDIES:
            return
        now = trio.current_time()
        earlier = self._failed_seeds if self._has_recent_join_failure() else ()
        self._failed_seeds = {destination, *filter(is_seed, earlier)}
        self._join_failure = JoinFailure(destination, number, now)
        if now < self._join_warning_at or (failure := self.join_failure()) is None:
            return
        # A lost address has its own warning.
        if self._system.lost_address(self._sock) is None:
            self._join_warning_at = now + LOG_INTERVAL_SECONDS
            event = log_event("join.undelivered", address=destination, reason=failure.reason)
            log.warning("%s; try: %s", failure.what, failure.remedy, extra=event)

    def _has_recent_join_failure(self) -> bool:
        failure = self._join_failure
        return failure is not None and trio.current_time() < failure.at + JOIN_FAILURE_TTL_SECONDS

    def join_failure(self) -> JoinFailure | None:
        """Return the latest failed join request, if the requests to all join addresses fail.

        Return None if this member has found a member on another host anyway.
        """
        components = self._peer.components
        addresses = components.reconnect.addresses
        seeds = {at for at in addresses.names if addresses.is_configured(at)}
        if not all(map(addresses.is_own, seeds - self._failed_seeds)):
            return None
        hosts = {other.address.host for other in components.membership.others()}
        has_joined = bool(hosts - {self._peer.address.host} or addresses.running_seeds())
        return self._join_failure if self._has_recent_join_failure() and not has_joined else None

    def on_no_route(self, destination: Address) -> None:
        """Log why `destination` is unreachable, if the local address is the cause.

        Each destination is logged once. A lost local address is logged periodically.
        """
        lost_address = self._system.lost_address(self._sock)
        if lost_address is not None:
            self.on_address_lost(lost_address)
            return
        local = self._peer.address
        if self._wildcard and can_send(self._wildcard, destination):
            # A node without a network recovers by itself, so `bind` is not to blame. Nor does a
            # dual-stack member need a relay.
            pairs = self._peer.components.membership.second_addresses
            if is_loopback(local.host) or destination in pairs or destination in pairs.values():
                return
        reason = _unreachable_reason(local, destination)
        logged = self._logged_unreachable
        if not reason or destination in logged or len(logged) >= MAX_UNREACHABLE_WARNINGS:
            return
        logged.add(destination)
        members = (member for member in self._peer.members() if member.address == destination)
        if names := ", ".join(member.name for member in members):
            text = "%s at %s cannot be reached from here %s"
            event = log_event("address.unreachable", "member", "address", "reason")
            log.warning(text, names, destination, reason, extra=event)
        else:
            event = log_event("address.unreachable", "address", "reason")
            log.warning("%s cannot be reached from here %s", destination, reason, extra=event)

    def on_address_lost(self, host: str) -> None:
        """Log that this host no longer has the advertised address `host`."""
        now = trio.current_time()
        if now >= self._lost_address_warning_at:
            self._lost_address_warning_at = now + LOG_INTERVAL_SECONDS
            text = "this host no longer has the address %s, so this node cannot reach any member"
            log.warning(text, host, extra=log_event("address.lost", "address"))


def _unreachable_reason(local: Address, destination: Address) -> str:
    """Return why a socket at `local` cannot reach `destination`, or "" if it should be able to."""
    is_ipv6 = ":" in destination.host
    if is_ipv6 != (":" in local.host):
        return f"without {'IPv6' if is_ipv6 else 'IPv4'}: other members have to relay probes"
    if is_loopback(local.host) and not is_loopback(destination.host):
        return f"with the loopback address {local}: bind another address"
    return ""
