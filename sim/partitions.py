"""Partition shapes, and validation of the partitions and cuts that scenarios request.

A `Grudge`, which is named as in Jepsen, describes a cut by mapping each sender to the nodes that it
cannot reach. Grudges are directed, so they can describe any partition. The functions below build
the common shapes from a list of node names. The order of the names matters: a different order
produces a different partition of the same shape.
"""

from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from itertools import count

from coterie.sim.environment.host import look_up_node
from coterie.sim.errors import SimError

Grudge = Mapping[str, Collection[str]]
"""Maps each sender to the nodes that it cannot reach."""


def grudge(pairs: Iterable[tuple[str, str]]) -> dict[str, frozenset[str]]:
    """Return the grudge that blocks exactly the given (source, destination) pairs."""
    cut: dict[str, frozenset[str]] = {}
    for source, destination in pairs:
        cut[source] = cut.get(source, frozenset()) | {destination}
    return cut


def between(*groups: Collection[str], one_way: bool = False) -> dict[str, frozenset[str]]:
    """Block all traffic between `groups`. With `one_way`, block only traffic from the first."""
    all_nodes = frozenset(name for group in groups for name in group)
    cut: dict[str, frozenset[str]] = {}
    cut_off = groups[:1] if one_way else groups
    for group in cut_off:
        # The whole group shares a single set.
        others = all_nodes - frozenset(group)
        cut |= dict.fromkeys(sorted(group), others)
    return cut


def halves(names: Sequence[str]) -> dict[str, frozenset[str]]:
    """Split `names` into two halves. If the count is odd, the second half is larger."""
    middle = len(names) // 2
    return between(names[:middle], names[middle:])


def isolate(names: Sequence[str]) -> dict[str, frozenset[str]]:
    """Isolate the first node from all remaining nodes."""
    return between(names[:1], names[1:])


def bridge(names: Sequence[str]) -> dict[str, frozenset[str]]:
    """Split the nodes into two halves, except for the first node, which reaches both halves."""
    return halves(names[1:])


def ring(names: Sequence[str]) -> dict[str, frozenset[str]]:
    """Connect each node to a different majority, made up of its neighbors in a ring."""
    size = len(names)
    majority = size // 2 + 1
    cut: dict[str, frozenset[str]] = {}
    for index, source in enumerate(names):
        reached = {names[(index + step - (majority - 1) // 2) % size] for step in range(majority)}
        cut[source] = frozenset(names) - reached
    return cut


def mute(names: Sequence[str]) -> dict[str, frozenset[str]]:
    """Block all traffic from the first node, which can still receive."""
    return between(names[:1], names[1:], one_way=True)


def deaf(names: Sequence[str]) -> dict[str, frozenset[str]]:
    """Block all traffic to the first node, which can still send."""
    return between(names[1:], names[:1], one_way=True)


SHAPES: dict[str, Callable[[Sequence[str]], dict[str, frozenset[str]]]] = {
    shape.__name__: shape for shape in (halves, isolate, bridge, ring, mute, deaf)
}
"""All shapes, by the name used in plans."""


class ActivePartition:
    """An active cut, in terms of host indices.

    Flapping needs no events, because the current phase is computed from the time.
    """

    def __init__(
        self, cut: Mapping[int, frozenset[int]], since: int, flap: int, *, refuses: bool = False
    ) -> None:
        self.refuses = refuses
        """Whether the sender of a blocked datagram receives ICMP port unreachable."""
        self._cut = cut
        self._since = since
        self._flap = flap

    def blocks(self, source: int, destination: int, now: int) -> bool:
        """Return whether the link from `source` to `destination` is blocked at time `now`."""
        if self._flap and (now - self._since) // self._flap % 2:
            return False
        return destination in self._cut.get(source, ())


class Cut:
    """A handle for healing a single cut."""

    def __init__(
        self, name: str, cuts: Mapping[str, ActivePartition], on_heal: Callable[[str], object]
    ) -> None:
        """Refer to the cut that is currently stored under `name` in `cuts`."""
        self.name = name
        self._cuts = cuts
        self._partition = cuts[name]
        self._on_heal = on_heal

    def __repr__(self) -> str:
        return f"<cut {self.name}, {'active' if self.active else 'healed'}>"

    @property
    def active(self) -> bool:
        """Whether the cut is still in effect, that is, neither healed nor replaced."""
        return self._cuts.get(self.name) is self._partition

    def heal(self) -> None:
        """Remove only this cut. Has no effect if the cut is no longer active."""
        if self.active:
            self._on_heal(self.name)


# Validation of scenario arguments. These functions convert node names to host indices.


def check_groups(groups: Iterable[object], hosts: Mapping[str, int]) -> list[list[int]]:
    """Return the groups of a partition as host indices. Raise `SimError` if a group is invalid."""
    group_of: dict[str, int] = {}
    indices = []
    for number, group in enumerate(groups):
        if isinstance(group, str):
            raise SimError(f"a group must be a collection of names, got the string {group!r}")
        if not isinstance(group, Collection):
            raise SimError(f"a group must be a collection of names, got {group!r}")
        indices.append(sorted(look_up_node(name, hosts) for name in group))
        for name in group:
            if group_of.setdefault(name, number) != number:
                raise SimError(f"{name} is in two groups")
    return indices


def check_cut(cut: object, hosts: Mapping[str, int]) -> dict[int, frozenset[int]]:
    """Convert a grudge or a list of pairs to host indices. Raise `SimError` if it is invalid."""
    if isinstance(cut, str | bytes) or not isinstance(cut, Iterable):
        raise SimError(f"a cut must be a set of (from, to) pairs or a grudge, got {cut!r}")
    if isinstance(cut, Mapping):
        targets_by_source = [(source, _check_names(others)) for source, others in cut.items()]
    else:
        targets_by_source = [(source, [other]) for source, other in map(_check_pair, cut)]
    blocked: dict[int, frozenset[int]] = {}
    for source, others in targets_by_source:
        index = look_up_node(source, hosts)
        destinations = frozenset(look_up_node(other, hosts) for other in others)
        if index in destinations:
            raise SimError(f"a cut must be between two nodes, got {source} twice")
        blocked[index] = blocked.get(index, frozenset()) | destinations
    return blocked


def resolve_cut_name(name: object, taken: Container[str]) -> str:
    """Return `name`, or generate a name that is not in `taken` if `name` is empty."""
    if not isinstance(name, str):
        raise SimError(f"the name of a cut must be a string, got {name!r}")
    return name or next(free for number in count() if (free := f"cut {number}") not in taken)


def _check_names(others: object) -> Collection[str]:
    if isinstance(others, str) or not isinstance(others, Collection):
        raise SimError(f"a grudge must map each sender to a collection of names, got {others!r}")
    return others


def _check_pair(pair: object) -> tuple[str, str]:
    if isinstance(pair, str) or not isinstance(pair, Sequence) or len(pair) != 2:
        raise SimError(f"a cut must consist of (from, to) pairs, got {pair!r}")
    return pair[0], pair[1]
