"""Shares the file descriptors of a process between an agent's clients and the health checks.

Checks always get a quarter of the reserved descriptors. More checks run only on descriptors that
no client needs, so a check waits for a slot instead of failing with "Too many open files".
"""

from typing import Protocol
from weakref import WeakSet

import trio

from coterie.node.concurrency.node_lock import uninterrupted
from coterie.node.platform import file_limit

RESERVED_FDS = 128
"""File descriptors that client connections must leave for the rest of the process."""

MAX_CONCURRENT_CHECKS = 256
"""Maximum number of network checks that run at a time. Each needs a file descriptor."""

_budget = trio.lowlevel.RunVar["DescriptorBudget"]("descriptor_budget")


def connection_limit(fd_limit: int) -> int:
    """Return how many clients a process with a limit of `fd_limit` descriptors can serve."""
    return max(fd_limit - RESERVED_FDS, fd_limit // 2)


class Evictor(Protocol):
    def evict(self) -> bool:
        """Close an idle connection, and return whether there was one."""


@uninterrupted
class DescriptorBudget:
    """Counts the client connections and the running network checks of an event loop."""

    def __init__(self) -> None:
        self.check_slots = trio.CapacityLimiter(MAX_CONCURRENT_CHECKS)
        self.evictors: WeakSet[Evictor] = WeakSet()
        """The servers whose connections are counted."""
        self.connection_closed = trio.lowlevel.ParkingLot()
        """A server waits here until an evicted connection has finished closing."""
        self._connections = 0
        self.add_connections(0)

    def add_connections(self, count: int) -> None:
        """Count opened connections, or closed ones if `count` is negative."""
        self._connections += count
        # The Consul listener raises the limit after the start.
        fd_limit = file_limit()
        self._reserved_checks = (fd_limit - connection_limit(fd_limit)) // 4
        self._unused = max(0, connection_limit(fd_limit) - self._connections)
        # If checks could take all unused descriptors, slow checks would keep new clients out.
        slots = self._reserved_checks + self._unused // 2
        self.check_slots.total_tokens = min(slots, MAX_CONCURRENT_CHECKS)

    def has_room_for_connection(self) -> bool:
        return self._unused > max(0, self.check_slots.borrowed_tokens - self._reserved_checks)


def descriptor_budget() -> DescriptorBudget:
    """Return the budget of the current event loop."""
    try:
        return _budget.get()
    except LookupError:
        _budget.set(DescriptorBudget())
        return _budget.get()
