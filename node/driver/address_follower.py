"""Makes a member that is bound to a wildcard address follow the addresses of its host.

The votes of other members (`gossip/members/address_discovery.py`) do not suffice. Suppose that the
host gets a new DHCP lease. The other processes of the host have lost the same address, so none of
them can vote. Other hosts do not vote while they reach a dual-stack member at its second address,
although the clients of its services use the first address.

The follower therefore checks that the host still has the advertised addresses, and otherwise
repeats the choice of the node's start. An address that the host has never had, such as the address
of a NAT, is left to the votes.

A replacement is provisional, because a host between two leases may have only a container bridge,
loopback or the other IP family. The follower keeps repeating the choice, and moves the member
whenever the result changes. This must end, or a VPN that takes the default route next week would
move the member away from a working address. The choice is therefore final when the lost address
has returned, or when the member reaches another host from a replacement of the same family.
"""

import logging
from collections.abc import Callable, Collection
from enum import Enum, auto

import trio

from coterie.gossip import Address
from coterie.gossip.member import is_same_family
from coterie.node.concurrency.node_lock import uninterrupted
from coterie.node.driver.driver import Driver
from coterie.node.logs.events import log_event
from coterie.node.network import udp
from coterie.node.network.addresses import format_addresses
from coterie.node.peer_clock import clock

log = logging.getLogger("coterie")

MAX_CHECK_INTERVAL_SECONDS = 2.0
"""The interval between checks while the addresses are stable."""

MIN_CHECK_INTERVAL_SECONDS = 0.1
"""The interval after a change. After a brief outage, the member must leave loopback before other
hosts act on that address.
"""

CHECK_BACKOFF_FACTOR = 1.2

MAX_SEEDS = 16
"""Maximum number of join addresses whose routes a choice examines."""


class State(Enum):
    """Whether the follower keeps choosing the first address."""

    FINAL = auto()
    """The address stays until the host loses it."""
    PROVISIONAL = auto()
    """The address is loopback or a replacement, and follows each change of the choice."""


@uninterrupted
class AddressFollower:
    """Replaces the advertised addresses of a member when its host loses them.

    Args:
        driver: The driver of the member.
        bound: The wildcard address and the port of the member's socket.
        seeds: Returns the resolved join addresses.
    """

    def __init__(
        self, driver: Driver, bound: Address, seeds: Callable[[], Collection[Address]]
    ) -> None:
        self._driver = driver
        self._peer = driver.peer
        self._bound = bound
        self._seeds = seeds
        self._own_host = self._peer.address.host
        """The latest advertised host that was found on this host."""
        self._state = State.PROVISIONAL if udp.is_loopback(self._own_host) else State.FINAL
        self._last_choice = self._own_host
        """The result of the latest choice. It has a meaning only in the state `PROVISIONAL`."""
        self._lost: Address | None = None
        """The last final address that the host has lost."""
        self._changed_at: int | None = None
        """When the follower last replaced or removed an address."""
        self._interval = MAX_CHECK_INTERVAL_SECONDS
        self._sleep = trio.CancelScope()

    async def run(self) -> None:
        """Check the addresses periodically, until cancelled."""
        while True:
            with trio.CancelScope() as self._sleep:
                await trio.sleep(self._interval)
            self._interval = min(self._interval * CHECK_BACKOFF_FACTOR, MAX_CHECK_INTERVAL_SECONDS)
            if self._peer.phase == "running":
                self._check()

    def check_soon(self) -> None:
        """Check ahead of time, because a suspicion or a move of a member may concern this host."""
        soon = trio.current_time() + MIN_CHECK_INTERVAL_SECONDS
        self._sleep.deadline = min(self._sleep.deadline, soon)

    def _check(self) -> None:
        first = self._peer.address
        second = self._peer.components.address_discovery.second_address
        has_first = _is_assigned(first)
        if has_first:
            self._own_host = first.host
        is_lost = not has_first and first.host == self._own_host
        if self._state is State.FINAL and is_lost:
            self._lost = first
        elif self._state is State.PROVISIONAL and has_first and self._is_final(first):
            self._state = State.FINAL

        choice = None
        new_first = first
        if self._state is State.PROVISIONAL or is_lost or udp.is_loopback(first.host):
            # A name server may rotate its answers, which must not change the choice.
            choice = udp.choose_advertised_host(self._bound, sorted(self._seeds())[:MAX_SEEDS])
            if self._state is State.FINAL or is_lost or choice != self._last_choice:
                new_first = self._replacement(first, choice)
        new_second = self._choose_second(new_first, second, has_moved=new_first != first)

        is_change = (new_first, new_second) != (first, second)
        # Without a free file descriptor, every address looks as if it were lost.
        if (is_change or is_lost) and not udp.can_open_socket():
            return
        if choice is not None:
            self._state = State.PROVISIONAL
            self._last_choice = choice
        if is_change:
            self._advertise(new_first, new_second)
        elif is_lost and choice != first.host:
            self._driver.address_warnings.on_address_lost(first.host)

    def _choose_second(
        self, first: Address, current: Address | None, *, has_moved: bool
    ) -> Address | None:
        """Return the address of the other IP family to advertise beside `first`."""
        has_changed = self._changed_at is not None
        lacks_second = has_changed if current is None else not _is_assigned(current)
        if has_moved or lacks_second:
            return udp.other_family(self._bound, first._replace(port=self._bound.port))
        return current

    def _is_final(self, address: Address) -> bool:
        """Return whether the provisional `address`, which the host has, needs no further choice."""
        if address == self._lost:
            return True
        if self._changed_at is None or udp.is_loopback(address.host):
            return False
        if self._lost is not None and not is_same_family(address, self._lost):
            return False
        membership = self._peer.components.membership
        confirmed_at = membership.rtt.confirmed_at
        reached = {
            other.address.host
            for other in membership.others()
            if confirmed_at.get(other.name, 0) > self._changed_at
        }
        # The other members of this host do not count, even if they have yet to move. Nor does a
        # member that was reached from another source address, such as a link-local address.
        reached.discard(address.host)
        if self._lost is not None:
            reached.discard(self._lost.host)
        return address.host in map(udp.source_address_for, reached)

    def _replacement(self, current: Address, choice: str) -> Address:
        """Return the address to advertise instead of `current`, for the chosen host `choice`."""
        if not udp.is_loopback(choice):
            return Address(choice, self._bound.port)
        # A member on another host would take a loopback address for its own host, so loopback is
        # only for the sake of the members that run on this host or may start there.
        hosts = {other.address.host for other in self._peer.components.membership.others()}
        if hosts and current.host not in hosts and not any(map(udp.is_loopback, hosts)):
            return current
        return Address("::1" if ":" in current.host else "127.0.0.1", self._bound.port)

    def _advertise(self, first: Address, second: Address | None) -> None:
        previous = self._peer.address, self._peer.components.address_discovery.second_address
        log.warning(
            "the addresses of this host have changed, so this node advertises %s instead of %s",
            format_addresses(list(filter(None, (first, second)))),
            format_addresses(list(filter(None, previous))),
            extra=log_event("address.changed", address=first, former=self._peer.address),
        )
        if first != self._peer.address:
            self._own_host = first.host
        self._changed_at = clock()
        self._interval = MIN_CHECK_INTERVAL_SECONDS
        self._driver.report_host_addresses(first, second)


def _is_assigned(address: Address) -> bool:
    """Return whether this host has the IP address of `address`."""
    if udp.is_local(address.host):
        return True
    # The route to a secondary IPv4 address has the subnet's primary address as its source. Only an
    # assigned IPv4 address can be the source of a route, even if `ip_nonlocal_bind` is set.
    return ":" not in address.host and udp.has_route(address, address)
