"""Records the ports of join addresses at which no member of this cluster is listening.

A missing response proves nothing, because the network may be down. A port counts as closed only if
its host returns an ICMP error, if the process there cannot read the join request, or if the driver
finds the port vacant on this host.

Linux sends only one ICMP error per second to each host. Twelve workers that each needed their own
error would wait for twelve seconds, so the members of a host pass the errors on to each other.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress

from coterie.gossip.member import MAX_MEMBERS, Address, Claim
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.rpc import Responder, Rpc
from coterie.gossip.wire.envelope import MIN_QUOTED_BYTES
from coterie.gossip.wire.rpc_kinds import RpcKind

MAX_RECORDED_REQUESTS = 256


class ClosedPorts:
    """Collects closed ports while a starting or leaving member needs them."""

    def __init__(self, shared: PeerContext, rpc: Rpc) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._rpc = rpc
        self.addresses: set[Address] = set()
        """The ports that were found closed during the current search or leave."""
        self.is_vacant: Callable[[Address], bool] = lambda _: False
        """Returns whether an address is an unused port of this host. The driver may set this."""
        self._is_searching = True
        self._is_leaving = False
        self._requests: OrderedDict[bytes, Address] = OrderedDict()
        """The destination of each recent join request, by the start of its datagram."""
        rpc.handlers[RpcKind.CLOSED_PORT] = self._on_report

    @property
    def _is_collecting(self) -> bool:
        return self._is_searching or self._is_leaving

    def on_search_ended(self) -> None:
        self._is_searching = False
        if not self._is_leaving:
            self._clear()

    def on_leave(self) -> None:
        """Collect afresh, because a process may have opened a port since its last error."""
        self._is_leaving = True
        self._clear()

    def _clear(self) -> None:
        self.addresses.clear()
        self._requests.clear()

    def add(self, address: Address) -> None:
        if self._is_collecting and len(self.addresses) < MAX_MEMBERS:
            self.addresses.add(address)

    def check_vacancy(self, addresses: Iterable[Address]) -> None:
        """Add the `addresses` that are vacant on this host. Only Linux reports ICMP errors."""
        for address in filter(self.is_vacant, addresses):
            self.add(address)

    def record_request(self, datagram: bytes, destination: Address) -> None:
        if self._is_collecting:
            self._requests[datagram[:MIN_QUOTED_BYTES]] = destination
            if len(self._requests) > MAX_RECORDED_REQUESTS:
                self._requests.popitem(last=False)

    def on_port_unreachable(self, quoted: bytes, now: int) -> None:
        """Record a closed port if `quoted` is the start of a recent join request."""
        address = self._requests.pop(quoted[:MIN_QUOTED_BYTES], None)
        if address is None:
            return
        self.add(address)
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
