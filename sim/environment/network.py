"""The network between the hosts: its links, and the cuts that are in force.

A host is known by its index here. `link.py` decides the fate of a datagram, `partitions.py` which
ways a cut closes. A link is made when its datagrams can meet a fault, so a thousand hosts over a
good network cost nothing.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping, Sequence

from coterie.sim.environment.event_queue import nanoseconds
from coterie.sim.environment.faults import Faults, probability
from coterie.sim.environment.link import Copy, Link, Way, copy_of
from coterie.sim.partitions import Severance

__all__ = ["Faults", "Network", "probability"]

RECENT = 32
"""Latest datagrams of the whole network whose bytes a crosswired one can get."""

QUOTED = 520
"""Bytes of a datagram that a refusal repeats: as many as those of Linux over IPv4."""

PARTITION = "partition"
"""The name of the cut that `partition` makes and replaces."""


class Network:
    """Every link, and the cuts that are in force."""

    def __init__(self, hosts: int, seed: int, faults: Faults) -> None:
        self.faults = faults
        """The faults of a link for which none were set."""
        self.befell: Counter[str] = Counter()
        """How often each fault happened to a datagram so far."""
        self.cuts: dict[str, Severance] = {}
        """The cuts in force, by their names."""
        self.intact = not (faults.bending or faults.replay)
        """Whether no datagram can have arrived with altered bytes, or at another member."""
        self.tuned = False
        """Whether faults of its own were ever set for a link."""
        self.on_rebind: Callable[[int], object] = int
        """Called with the host that a NAT forgot; without a driver, this does nothing."""
        self._hosts = hosts
        self._seed = seed
        self._good = None if faults.chancy else nanoseconds(faults.delay, "delay")
        self._links: dict[Way, Link] = {}
        self._crossing = bool(faults.crosswire)
        self._recent: deque[tuple[Way, bytes]] = deque(maxlen=RECENT)

    def carry(self, source: int, destination: int, datagram: bytes, now: int = 0) -> Sequence[Copy]:
        """The copies that arrive of a datagram that is sent now: none, one or two."""
        way = (source, destination)
        link = self._links.get(way)
        if link is None and self._good is None:
            link = self._link(way)
        if self._crossing:
            self._recent.append((way, datagram))
        if self.cuts and self._severed(source, destination, now):
            self.befell["cut"] += 1
            if link is not None:
                link.skip()
            return ()
        if link is None:
            assert self._good is not None
            return (copy_of((self._good, datagram, False)),)
        if not link.chancy:
            link.skip()
            return (copy_of((link.delay, datagram, False)),)
        if link.faults.rebind and link.forgotten():
            self.on_rebind(source)
        return link.carry(datagram, now, self._recent, self.befell)

    def repeated(self, source: int, destination: int) -> tuple[int, int] | None:
        """Whether somebody repeats the datagram that this way has carried last: after how many
        nanoseconds, and to which host.
        """
        link = self._links.get((source, destination))
        if link is None or not link.faults.replay:
            return None
        return link.repeated(self._hosts)

    def repeat(self, source: int, destination: int, now: int) -> bool:
        """Whether what is repeated to a host arrives: it does not get through a cut."""
        if self.cuts and source != destination and self._severed(source, destination, now):
            self.befell["cut"] += 1
            return False
        self.befell["replayed"] += 1
        return True

    def refuse(self, source: int, destination: int, now: int) -> int | None:
        """Nanoseconds until a refusal arrives, this way; None when it never does.

        A refusal meets the firewall, the cuts, the losses and the delays of its way, and no other
        fault.
        """
        if self.cuts and self._severed(source, destination, now):
            self.befell["refusal lost"] += 1
            return None
        link = self._links.get((source, destination))
        if link is None and self._good is not None and not self.faults.silent:
            return self._good
        return (link or self._link((source, destination))).refuse(self.befell)

    def partition(self, groups: Sequence[Collection[int]], *, one_way: bool, now: int = 0) -> bytes:
        """Let only hosts of one group reach each other; hosts in no group form one more. With
        `one_way`, only what the first group sends to the others is lost. Returns the payload of its
        record in the trace.
        """
        everybody = frozenset(range(self._hosts))
        rest = everybody.difference(*groups)
        cut: dict[int, frozenset[int]] = {}
        for group in groups[:1] if one_way else (*groups, rest):
            cut |= dict.fromkeys(sorted(group), everybody.difference(group))
        self.cut(PARTITION, cut, now)
        return repr((groups, one_way)).encode()

    def rejected(self, source: int, destination: int, now: int) -> int | None:
        """Nanoseconds until a refusal comes back of a datagram that is sent now, from the firewall
        that cuts this way; None when there is none, or when it drops datagrams without a word.
        """
        for cut in self.cuts.values():
            if cut.refuses and cut.severs(source, destination, now):
                return self._link((source, destination)).delay
        return None

    def cut(
        self,
        name: str,
        cut: Mapping[int, frozenset[int]],
        now: int,
        flap: int = 0,
        *,
        refuses: bool = False,
    ) -> bytes:
        """Cut these ways, in place of the cut of this name; with `flap`, in turns of that many
        nanoseconds. Returns the payload of its record in the trace.
        """
        self.cuts[name] = Severance(name, cut, now, flap, refuses=refuses)
        ways = [(source, sorted(cut[source])) for source in sorted(cut)]
        return repr((name, ways, flap, refuses) if refuses else (name, ways, flap)).encode()

    def heal(self) -> None:
        """End every cut; links keep what was set for them."""
        self.cuts.clear()

    def set_link(self, source: int, destination: int, faults: Faults) -> None:
        """Set the faults of one direction between two hosts, until they are set again."""
        self._link((source, destination)).set(faults)
        self.tuned = True
        self.intact = self.intact and not (faults.bending or faults.replay)
        self._crossing = self._crossing or bool(faults.crosswire)

    def _link(self, way: Way) -> Link:
        link = self._links.get(way)
        if link is None:
            link = self._links[way] = Link(self._seed, way, self.faults)
        return link

    def _severed(self, source: int, destination: int, now: int) -> bool:
        return any(cut.severs(source, destination, now) for cut in self.cuts.values())
