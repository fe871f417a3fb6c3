"""The fates of single datagrams that a plan sets, in place of those that the network draws."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from coterie.sim.environment.event_queue import nanoseconds
from coterie.sim.environment.link import Copy, Way
from coterie.sim.environment.network import Network
from coterie.sim.simulation import Simulation


class Fates:
    """Wraps a network, and decides the fate of datagrams for which a plan set one."""

    def __init__(self, network: Network) -> None:
        self._carry = network.carry
        self._befell = network.befell
        self._due: dict[Way, deque[tuple[int, ...]]] = {}

    def lay_down(self, way: Way, arrives: tuple[int, ...]) -> None:
        """Set the fate of the next datagram of this way that has none yet: it arrives once for each
        of these delays in nanoseconds.
        """
        self._due.setdefault(way, deque()).append(arrives)

    def carry(self, source: int, destination: int, datagram: bytes, now: int = 0) -> Sequence[Copy]:
        """The copies that arrive of a datagram. The network draws its fate in any case, so that
        other datagrams keep theirs; a cut stays a cut.
        """
        cut = self._befell["cut"]
        copies = self._carry(source, destination, datagram, now)
        due = self._due.get((source, destination))
        if not due:
            return copies
        fate = due.popleft()
        if self._befell["cut"] > cut:
            return copies
        return tuple(Copy(delay, datagram) for delay in fate)


def lay_down(sim: Simulation, a: str, b: str, arrives: Sequence[float]) -> None:
    """Set the fate of the next datagram from a to b: it arrives once for each of these delays in
    seconds, and is lost when there are none.
    """
    world = sim._world
    world.calm = False
    fates = getattr(world.network.carry, "__self__", None)
    if not isinstance(fates, Fates):
        fates = Fates(world.network)
        setattr(world.network, "carry", fates.carry)  # noqa: B010  # this network alone
    index = {host.name: host.index for host in world.hosts}
    fates.lay_down((index[a], index[b]), tuple(nanoseconds(each, "arrives") for each in arrives))
