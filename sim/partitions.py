"""Partitions and cuts: their shapes, and the checks of what a scenario asks for.

A grudge lists, for each sender, the nodes that it does not reach. It is directed, so it can
describe any partition. The functions below make the usual shapes from the names of nodes. The order
of the names counts: another order gives another partition of the same shape.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from itertools import count

from coterie.sim.environment.host import named
from coterie.sim.errors import SimError

Grudge = Mapping[str, Collection[str]]
"""For each sender, the nodes that it does not reach."""


def grudge(pairs: Iterable[tuple[str, str]]) -> dict[str, frozenset[str]]:
    """The grudge that cuts exactly these ways, each from the first to the second."""
    cut: dict[str, frozenset[str]] = {}
    for source, destination in pairs:
        cut[source] = cut.get(source, frozenset()) | {destination}
    return cut


def between(*groups: Collection[str], one_way: bool = False) -> dict[str, frozenset[str]]:
    """No node reaches another group; with `one_way`, only the nodes of the first group do not."""
    everybody = frozenset(name for group in groups for name in group)
    cut: dict[str, frozenset[str]] = {}
    for group in groups[:1] if one_way else groups:
        others = everybody - frozenset(group)  # one set, shared by the whole group
        cut |= dict.fromkeys(sorted(group), others)
    return cut


def halves(names: Sequence[str]) -> dict[str, frozenset[str]]:
    """Two halves; of an odd number, the second half has one more."""
    middle = len(names) // 2
    return between(names[:middle], names[middle:])


def isolate(names: Sequence[str]) -> dict[str, frozenset[str]]:
    """The first node alone, and all others."""
    return between(names[:1], names[1:])


def bridge(names: Sequence[str]) -> dict[str, frozenset[str]]:
    """Two halves that do not reach each other, and the first node, which reaches both."""
    return halves(names[1:])


def ring(names: Sequence[str]) -> dict[str, frozenset[str]]:
    """Each node hears a majority, its neighbours in a ring, and no two nodes hear the same one."""
    count = len(names)
    majority = count // 2 + 1
    cut: dict[str, frozenset[str]] = {}
    for place, source in enumerate(names):
        reached = {names[(place + step - (majority - 1) // 2) % count] for step in range(majority)}
        cut[source] = frozenset(names) - reached
    return cut


def mute(names: Sequence[str]) -> dict[str, frozenset[str]]:
    """The first node hears the others, and they do not hear it."""
    return between(names[:1], names[1:], one_way=True)


def deaf(names: Sequence[str]) -> dict[str, frozenset[str]]:
    """The others hear the first node, and it does not hear them."""
    return between(names[1:], names[:1], one_way=True)


SHAPES: dict[str, Callable[[Sequence[str]], dict[str, frozenset[str]]]] = {
    shape.__name__: shape for shape in (halves, isolate, bridge, ring, mute, deaf)
}
"""Every shape by its name."""


class Severance:
    """A cut in force, between the indices of hosts. Flapping costs no events: it follows from
    `now`.
    """

    def __init__(
        self,
        name: str,
        cut: Mapping[int, frozenset[int]],
        since: int,
        flap: int,
        *,
        refuses: bool = False,
    ) -> None:
        self.name = name
        self.refuses = refuses
        """Whether the sender of a datagram is told that no process has its port."""
        self._cut = cut
        self._since = since
        self._flap = flap

    def severs(self, source: int, destination: int, now: int) -> bool:
        """Whether this way is cut at this moment."""
        if self._flap and (now - self._since) // self._flap % 2:
            return False
        return destination in self._cut.get(source, ())


class Cut:
    """A cut as a scenario holds it, to be healed alone."""

    def __init__(
        self, name: str, cuts: Mapping[str, Severance], mend: Callable[[str], object]
    ) -> None:
        """The cut that is in force under this name, among those of a network."""
        self.name = name
        self._cuts = cuts
        self._made = cuts[name]
        self._mend = mend

    def __repr__(self) -> str:
        return f"<cut {self.name}, {'in force' if self.active else 'healed'}>"

    @property
    def active(self) -> bool:
        """Whether it is in force: until it is healed, alone or with everything, or replaced."""
        return self._cuts.get(self.name) is self._made

    def heal(self) -> None:
        """End this cut alone; without effect when it has ended already."""
        if self.active:
            self._mend(self.name)


# What a scenario says, checked: nodes by name go in, and hosts by index come out.


def grouped(groups: Iterable[object], hosts: Mapping[str, int]) -> list[list[int]]:
    """The groups of a partition; `SimError` for what is none."""
    placed: dict[str, int] = {}
    checked = []
    for number, group in enumerate(groups):
        if isinstance(group, str):
            raise SimError(f"a group is a collection of names, not the one name {group!r}")
        if not isinstance(group, Collection):
            raise SimError(f"a group is a collection of names, not {group!r}")
        checked.append(sorted(named(name, hosts) for name in group))
        for name in group:
            if placed.setdefault(name, number) != number:
                raise SimError(f"{name} is in two groups")
    return checked


def severed(cut: object, hosts: Mapping[str, int]) -> dict[int, frozenset[int]]:
    """The ways of a cut, from a grudge or from pairs; `SimError` for what is neither."""
    if isinstance(cut, str | bytes) or not isinstance(cut, Iterable):
        raise SimError(f"a cut is a set of pairs (from, to), or a grudge, not {cut!r}")
    if isinstance(cut, Mapping):
        lists = [(source, _names(others)) for source, others in cut.items()]
    else:
        lists = [(source, [other]) for source, other in map(_pair, cut)]
    ways: dict[int, frozenset[int]] = {}
    for source, others in lists:
        index = named(source, hosts)
        cut_off = frozenset(named(other, hosts) for other in others)
        if index in cut_off:
            raise SimError(f"a cut is between two nodes, and {source} is one")
        ways[index] = ways.get(index, frozenset()) | cut_off
    return ways


def cut_name(name: object, taken: Container[str]) -> str:
    """The name of a cut: the given one, or for an empty one a name that no other cut has."""
    if not isinstance(name, str):
        raise SimError(f"the name of a cut is text, not {name!r}")
    return name or next(free for number in count() if (free := f"cut {number}") not in taken)


def _names(others: object) -> Collection[str]:
    if isinstance(others, str) or not isinstance(others, Collection):
        raise SimError(f"a grudge is a collection of names for each sender, not {others!r}")
    return others


def _pair(pair: object) -> tuple[str, str]:
    if isinstance(pair, str) or not isinstance(pair, Sequence) or len(pair) != 2:
        raise SimError(f"a cut is a set of pairs (from, to), not of {pair!r}")
    return pair[0], pair[1]
