"""Tells the operator when the node's own address is the reason why a datagram cannot be sent."""

from __future__ import annotations

import logging
import math

import trio

from coterie.gossip import Address, Peer
from coterie.node.logs.events import log_event
from coterie.node.network.udp import is_loopback
from coterie.node.system import Socket, System

log = logging.getLogger("coterie")

LOST_ADDRESS_LOG_INTERVAL_SECONDS = 600.0
"""Minimum interval between warnings that the host has lost the socket's address."""

MAX_UNREACHABLE_WARNINGS = 64
"""Maximum number of destinations that are logged as unreachable from the local address."""


class AddressWarnings:
    """The warnings for one socket, limited so that retransmissions cannot flood the log."""

    def __init__(self, peer: Peer, system: System) -> None:
        self._peer = peer
        self._system = system
        self._logged_unreachable: set[Address] = set()
        self._lost_address_warning_at = -math.inf

    def on_no_route(self, sock: Socket, destination: Address) -> None:
        """Log why `destination` is unreachable, if the local address is the cause.

        Each destination is logged once. A lost local address is logged periodically.
        """
        lost_address = self._system.lost_address(sock)
        if lost_address is not None:
            self._log_lost_address(lost_address)
            return
        reason = _unreachable_reason(self._peer.address, destination)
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

    def _log_lost_address(self, address: str) -> None:
        now = trio.current_time()
        if now >= self._lost_address_warning_at:
            self._lost_address_warning_at = now + LOST_ADDRESS_LOG_INTERVAL_SECONDS
            text = "this host no longer has the address %s, so this node cannot reach any member"
            log.warning(text, address, extra=log_event("address.lost", "address"))


def _unreachable_reason(local: Address, destination: Address) -> str:
    """Return why a socket at `local` cannot reach `destination`, or "" if it should be able to."""
    is_ipv6 = ":" in destination.host
    if is_ipv6 != (":" in local.host):
        return f"without {'IPv6' if is_ipv6 else 'IPv4'}: other members have to relay probes"
    if is_loopback(local.host) and not is_loopback(destination.host):
        return f"with the loopback address {local}: bind another address"
    return ""
