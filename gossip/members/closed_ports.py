"""Records the ports of join addresses at which no member of this cluster is listening.

A missing response proves nothing, because the network may be down. A port counts as closed only if
its host returns an ICMP error, if the process there cannot read the join request, or if the driver
finds the port vacant on this host.

Linux sends only one ICMP error per second to each host. Twelve workers that each needed their own
error would wait for twelve seconds, so the members of a host pass the errors on to each other.

A leave needs new errors, because a member may have started behind an outage since the last error.
But the requests of `seed_watch.py` use up the errors of such a host. As long as these errors keep
arriving once a second, there is no outage, and the host's earlier errors remain valid.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import NamedTuple

from coterie.gossip.member import MAX_MEMBERS, Address, Claim
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.rpc import Responder, Rpc
from coterie.gossip.timing import MILLISECOND
from coterie.gossip.wire.envelope import MIN_QUOTED_BYTES
from coterie.gossip.wire.rpc_kinds import RpcKind

MAX_RECORDED_REQUESTS = 256

MIN_LIMITED_INTERVAL_NS = 700 * MILLISECOND
"""Errors that are this far apart show that the host does not report every request."""

MAX_LIMITED_INTERVAL_NS = 1400 * MILLISECOND
"""A longer interval may be an outage, in which a restarted seed has had time to become ready."""


class HostErrors(NamedTuple):
    latest_at: int
    is_rate_limited: bool


class ClosedPorts:
    """Matches ICMP errors to join requests, and keeps the results."""

    def __init__(self, shared: PeerContext, rpc: Rpc) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._rpc = rpc
        self.addresses: set[Address] = set()
        """The ports that were found closed since the start, or since the leave began."""
        self._before_leave: set[Address] = set()
        self._hosts: dict[str, HostErrors] = {}
        self.is_vacant: Callable[[Address], bool] = lambda _: False
        """Returns whether an address is an unused port of this host. The driver may set this."""
        self.is_searching = True
        self._is_leaving = False
        self._requests: OrderedDict[bytes, Address] = OrderedDict()
        """The destination of each recent join request, by the start of its datagram."""
        rpc.handlers[RpcKind.CLOSED_PORT] = self._on_report

    def on_leave(self, now: int) -> None:
        """Collect afresh, because a process may have opened a port since its last error."""
        self._is_leaving = True
        self._before_leave = self.addresses
        self.addresses = set()
        self._requests.clear()
        self._confirm_earlier_errors(now)

    def _confirm_earlier_errors(self, now: int) -> None:
        for address in self._before_leave:
            host = self._hosts.get(address.host)
            if host and host.is_rate_limited and now - host.latest_at <= MAX_LIMITED_INTERVAL_NS:
                self.addresses.add(address)

    def add(self, address: Address) -> None:
        if len(self.addresses) < MAX_MEMBERS:
            self.addresses.add(address)

    def forget(self, addresses: Iterable[Address]) -> None:
        """Forget the `addresses`, which have a member now, or are no longer join addresses."""
        for address in addresses:
            self.addresses.discard(address)
            self._before_leave.discard(address)
            self._hosts.pop(address.host, None)

    def check_local_ports(self, addresses: Iterable[Address]) -> None:
        """Add the `addresses` that are vacant on this host. Only Linux reports ICMP errors."""
        for address in filter(self.is_vacant, addresses):
            self.add(address)

    def record_request(self, datagram: bytes, destination: Address) -> None:
        self._requests[datagram[:MIN_QUOTED_BYTES]] = destination
        if len(self._requests) > MAX_RECORDED_REQUESTS:
            self._requests.popitem(last=False)

    def on_port_unreachable(self, quoted: bytes, now: int) -> None:
        """Record a closed port if `quoted` is the start of a recent join request."""
        address = self._requests.pop(quoted[:MIN_QUOTED_BYTES], None)
        if address is None:
            return
        self.add(address)
        previous = self._hosts.get(address.host)
        interval = 0 if previous is None else now - previous.latest_at
        is_rate_limited = MIN_LIMITED_INTERVAL_NS <= interval <= MAX_LIMITED_INTERVAL_NS
        self._hosts[address.host] = HostErrors(now, is_rate_limited)
        self._confirm_earlier_errors(now)
        if self.is_searching or self._is_leaving:
            self._share(address, now)

    def _share(self, address: Address, now: int) -> None:
        own_host = self._membership.me.address.host
        if address.host == own_host:
            return
        body = str(address).encode()
        deadline = now + self._timing.pull_delay
        for other in self._membership.full_others():
            if other.address.host == own_host:
                self._rpc.call(other, RpcKind.CLOSED_PORT, body, deadline, now, lambda *_: None)

    def _on_report(
        self, _caller: Claim, body: bytes, _deadline: int, respond: Responder, now: int
    ) -> None:
        with suppress(ValueError):
            self.add(Address.parse(body.decode()))
        respond(b"", now)
