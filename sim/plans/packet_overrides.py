"""Lets a plan force the outcome of individual datagrams, overriding the random faults."""

from collections import deque
from collections.abc import Sequence

from coterie.sim.environment.event_queue import nanoseconds
from coterie.sim.environment.link import Arrival, Direction
from coterie.sim.environment.network import Network
from coterie.sim.simulation import Simulation


class PacketOverrides:
    """Wraps `Network.carry` and replaces the outcome of each datagram that has an override."""

    def __init__(self, network: Network) -> None:
        self._carry = network.carry
        self._fault_counts = network.fault_counts
        self._pending: dict[Direction, deque[tuple[int, ...]]] = {}

    def add(self, direction: Direction, delays: tuple[int, ...]) -> None:
        """Make the next datagram without an override arrive once per delay, in nanoseconds."""
        self._pending.setdefault(direction, deque()).append(delays)

    def carry(
        self, source: int, destination: int, datagram: bytes, now: int = 0
    ) -> Sequence[Arrival]:
        """Return the arrivals of a datagram, applying the next override if there is one.

        The network still makes its random draw, so that later datagrams keep their outcomes. An
        override cannot bypass a cut.
        """
        cut_count = self._fault_counts["cut"]
        arrivals = self._carry(source, destination, datagram, now)
        pending = self._pending.get((source, destination))
        if not pending:
            return arrivals
        delays = pending.popleft()
        if self._fault_counts["cut"] > cut_count:
            return arrivals
        return tuple(Arrival(delay, datagram) for delay in delays)


def override_next_datagram(sim: Simulation, a: str, b: str, arrives: Sequence[float]) -> None:
    """Deliver the next datagram from `a` to `b` once per delay in `arrives`, given in seconds."""
    driver = sim._driver
    driver.recorder.is_fault_free = False
    overrides = getattr(driver.network.carry, "__self__", None)
    if not isinstance(overrides, PacketOverrides):
        overrides = PacketOverrides(driver.network)
        # Patch only this instance, so that other simulations are unaffected.
        setattr(driver.network, "carry", overrides.carry)  # noqa: B010
    delays = tuple(nanoseconds(delay, "arrives") for delay in arrives)
    overrides.add((sim._indices[a], sim._indices[b]), delays)
