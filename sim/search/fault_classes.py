"""The fault classes of random plans, by name.

There are two kinds: *weather*, faults of the network for the whole run, and *episodes*, which begin
and end. A class draws its own intensity; `swarm.py` decides which classes a plan has.

The names and the order of the classes decide what a seed draws, so a new one goes to the end.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, NamedTuple

from coterie.sim.driver import FIRST
from coterie.sim.environment.byzantine import LIES
from coterie.sim.partitions import SHAPES
from coterie.sim.plans.distributions import between, chance

Did = tuple[str, dict[str, Any]]
"""An action by its name, with its arguments."""

Episode = tuple[list[Did], list[Did]]
"""The actions at its begin, and at its end."""

# Weather.

WEATHER: dict[str, Callable[[Random], dict[str, float]]] = {
    "loss": lambda random: {"loss": chance(random)},
    "bursts": lambda random: {
        "burst": chance(random, 0.001, 0.05),
        "burst_length": random.randint(3, 40),
    },
    "duplicates": lambda random: {"duplicate": chance(random)},
    "reordering": lambda random: {"reorder": chance(random)},
    "corruption": lambda random: {"corrupt": chance(random, 0.002, 0.1)},
    "crossed wires": lambda random: {"crosswire": chance(random, 0.002, 0.1)},
    "delay": lambda random: {
        "delay": chance(random, 0.0001, 0.1),
        "jitter": chance(random, 0.001, 0.1),
    },
    "long tail": lambda random: {
        "tail": chance(random, 0.001, 0.1),
        "slow": chance(random, 0.002, 0.1),
        "slow_delay": chance(random, 0.1, 3.0),
    },
    "small datagrams": lambda random: {"mtu": random.randint(600, 1400)},
    "narrow": lambda random: {
        "bandwidth": round(between(random, 1_000, 50_000)),
        "queue": round(between(random, 1_000, 32_000)),
    },
    "send errors": lambda random: {"send_error": chance(random)},
    "forgetful NAT": lambda random: {"rebind": chance(random, 0.0005, 0.02)},
    "firewalls": lambda random: {"silent": random.choice([1.0, chance(random)])},
    "replays": lambda random: {"replay": chance(random, 0.01, 0.5)},
    "distance": lambda random: {"delay": chance(random, 0.05, 0.4)},
}
"""Each class of faults of the network draws fields of `Faults`."""


# Episodes of nodes.


class Scene(NamedTuple):
    """What an episode is drawn from."""

    random: Random
    """The random stream of this episode."""
    names: Sequence[str]
    """The nodes."""
    tag: str
    """A name that no other episode has, for a cut or a snapshot."""

    def node(self) -> str:
        """A random node."""
        return self.random.choice(self.names)


def crash(scene: Scene) -> Episode:
    """A process crashes and is started again."""
    node = scene.node()
    return [("crash", {"node": node})], [("restart", {"node": node})]


def power(scene: Scene) -> Episode:
    """A host, or every host, loses power, and with it the writes that were not synced."""
    nodes = list(scene.names) if scene.random.random() < 0.1 else [scene.node()]
    down: list[Did] = [("crash", {"node": node, "power": True}) for node in nodes]
    return down, [("restart", {"node": node}) for node in nodes]


def wipe(scene: Scene) -> Episode:
    """A host comes back with an empty disk."""
    node = scene.node()
    begin: list[Did] = [("crash", {"node": node, "power": True})]
    return begin, [("restart", {"node": node, "lose_disk": True})]


def rollback(scene: Scene) -> Episode:
    """A host comes back with an old snapshot of its disk."""
    node = scene.node()
    begin: list[Did] = [("snapshot", {"node": node, "name": scene.tag})]
    return begin, [
        ("crash", {"node": node, "power": True}),
        ("restart", {"node": node, "snapshot": scene.tag}),
    ]


def clone(scene: Scene) -> Episode:
    """A host comes back with a copy of another host's disk."""
    node, other = scene.random.sample(scene.names, 2)
    return [("crash", {"node": node})], [("restart", {"node": node, "clone": other})]


def leave(scene: Scene) -> Episode:
    """A member leaves and comes back."""
    node = scene.node()
    return [("leave", {"node": node})], [("restart", {"node": node})]


def pause(scene: Scene) -> Episode:
    """A process is paused."""
    node = scene.node()
    return [("pause", {"node": node})], [("resume", {"node": node})]


def slow(scene: Scene) -> Episode:
    """A process needs long for every event, and its socket overflows."""
    node, takes = scene.node(), chance(scene.random, 0.001, 0.5)
    inbox = scene.random.choice([4, 64, 256])
    begin: list[Did] = [("slow", {"node": node, "seconds": takes, "inbox": inbox})]
    return begin, [("slow", {"node": node, "seconds": 0.0})]


def wall(scene: Scene) -> Episode:
    """A wall clock is wrong, by milliseconds or by months, and is then corrected."""
    node, by = scene.node(), chance(scene.random, 0.001, 1e7) * scene.random.choice([1, -1])
    return [("jump", {"node": node, "seconds": by})], [("jump", {"node": node, "seconds": -by})]


def drift(scene: Scene) -> Episode:
    """The clocks of a machine run too fast or too slow."""
    node, rate = scene.node(), chance(scene.random, 0.0001, 0.1) * scene.random.choice([1, -1])
    return [("drift", {"node": node, "rate": rate})], [("drift", {"node": node, "rate": 0.0})]


def sleep(scene: Scene) -> Episode:
    """A machine wakes from a suspension that it did not notice."""
    node, by = scene.node(), chance(scene.random, 0.1, 1e4)
    return [("jump", {"node": node, "seconds": by, "monotonic": True})], []


def liar(scene: Scene) -> Episode:
    """A member lies about another, in its own name or in that of a third."""
    node, about, third = scene.random.sample(scene.names, 3)
    what, accuser = scene.random.choice([*LIES]), scene.random.choice([node, third])
    return [("lie", {"node": node, "what": what, "about": about, "accuser": accuser})], []


def nat(scene: Scene) -> Episode:
    """A member can be answered but not called, until its port is forwarded again."""
    node = scene.node()
    return [("rebind", {"node": node, "forwarded": False})], [("rebind", {"node": node})]


def bad_disk(scene: Scene) -> Episode:
    """A disk syncs late, fails to sync, or is full; its process may end because of that."""
    node = scene.node()
    health: dict[str, float] = scene.random.choice(
        [
            {"sync": chance(scene.random, 0.5, 5.0)},
            {"torn": chance(scene.random, 0.1, 0.9)},
            {"error": chance(scene.random, 0.005, 0.5)},
            {"capacity": scene.random.randint(200, 5000)},
        ]
    )
    begin: list[Did] = [("disk", {"node": node, **health})]
    return begin, [("disk", {"node": node}), ("restart", {"node": node})]


def rot(scene: Scene) -> Episode:
    """Records on a disk rot, and the next process reads them."""
    node = scene.node()
    begin: list[Did] = [("rot", {"node": node, "records": scene.random.randint(1, 3)})]
    return begin, [("crash", {"node": node}), ("restart", {"node": node})]


def damaged_memory(scene: Scene) -> Episode:
    """Draw a process that loses an entry from its memory."""
    entry = {"name": "settings", "key": scene.tag}
    put = {"node": scene.node(), **entry, "value": scene.tag}
    return [("put", put)], [("damage", {"node": scene.node(), **entry})]


def all_but_one(scene: Scene) -> Episode:
    """All processes but one crash together, and are started again."""
    rest = scene.random.sample(scene.names, len(scene.names) - 1)
    return [("crash", {"node": node}) for node in rest], [
        ("restart", {"node": node}) for node in rest
    ]


# Episodes of the network.


def partition(scene: Scene) -> Episode:
    """Some nodes do not reach others, both ways."""
    shape = scene.random.choice(["halves", "isolate", "bridge", "ring"])
    return _cut(scene, shape)


def rejecting_firewall(scene: Scene) -> Episode:
    """Draw a partition by a firewall that rejects datagrams, as a host without the process does."""
    ((do, given),), end = partition(scene)
    return [(do, given | {"refuses": True})], end


def one_way(scene: Scene) -> Episode:
    """One node hears the others and is not heard, or the other way round."""
    return _cut(scene, scene.random.choice(["mute", "deaf"]))


def flapping(scene: Scene) -> Episode:
    """A partition that comes and goes."""
    return _cut(scene, scene.random.choice(list(SHAPES)), flap=chance(scene.random, 0.1, 5.0))


def grudge(scene: Scene) -> Episode:
    """Random ways are cut."""
    pairs = [[a, b] for a in scene.names for b in scene.names if a != b]
    cut = scene.random.sample(pairs, scene.random.randint(1, len(pairs) // 2))
    return [("cut", {"name": scene.tag, "pairs": cut})], [("mend", {"name": scene.tag})]


def bad_link(scene: Scene) -> Episode:
    """One direction between two nodes is bad."""
    a, b = scene.random.sample(scene.names, 2)
    kind = scene.random.choice(["loss", "delay"])
    worse = chance(scene.random, 0.1, 1.0) if kind == "loss" else chance(scene.random, 0.01, 2.0)
    return [("link", {"a": a, "b": b, kind: worse})], [("link", {"a": a, "b": b})]


def moved_volumes(scene: Scene) -> Episode:
    """Two hosts come back with the disks of each other."""
    a, b = scene.random.sample(scene.names, 2)
    down: list[Did] = [(scene.random.choice(["crash", "leave"]), {"node": node}) for node in (a, b)]
    return down, [
        ("swap", {"a": a, "b": b}),
        ("restart", {"node": a}),
        ("restart", {"node": b}),
    ]


# Episodes of operators.


def further_secret(scene: Scene) -> Episode:
    """A secret is added, and this or the first one is removed."""
    node, gone = scene.node(), scene.random.choice([scene.tag, FIRST])
    begin: list[Did] = [("add_secret", {"node": node, "secret": scene.tag})]
    return begin, [("remove_secret", {"node": node, "secret": gone})]


def expulsion(scene: Scene) -> Episode:
    """A member is expelled, in half of the cases while the cluster is cut in two; then another
    operator may expel one on the other side, or add a secret there. Most nodes are never expelled.
    """
    thieves = scene.names[len(scene.names) // 2 + 1 :]
    who = scene.random.choice(thieves)
    node, other = scene.random.sample([name for name in scene.names if name != who], 2)
    begin: list[Did] = [("expel", {"node": node, "who": who, "secret": scene.tag})]
    if scene.random.random() < 0.5:
        return begin, []
    rest = [name for name in scene.names if name not in (node, other)]
    scene.random.shuffle(rest)
    half = len(scene.names) // 2
    order = [node, *rest[: half - 1], other, *rest[half - 1 :]]
    cut: Did = ("sever", {"name": scene.tag, "shape": "halves", "nodes": order})
    there: dict[str, Any] = {"node": other, "secret": f"{scene.tag} there"}
    whom = scene.random.choice(thieves)
    if whom == other or scene.random.random() < 0.5:
        begin = [cut, *begin, ("add_secret", there)]
    else:
        begin = [cut, *begin, ("expel", there | {"who": whom})]
    return begin, [("mend", {"name": scene.tag})]


def _cut(scene: Scene, shape: str, flap: float = 0.0) -> Episode:
    order = scene.random.sample(scene.names, len(scene.names))
    often = {"flap": flap} if flap else {}
    begin: list[Did] = [("sever", {"name": scene.tag, "shape": shape, "nodes": order, **often})]
    return begin, [("mend", {"name": scene.tag})]


EPISODES: dict[str, Callable[[Scene], Episode]] = {
    episode.__name__.replace("_", " "): episode
    for episode in (
        crash, power, wipe, rollback, clone, leave, pause, slow, wall, drift, sleep, liar, nat,
        bad_disk, rot, partition, one_way, flapping, grudge, bad_link,
        moved_volumes, all_but_one, further_secret, expulsion, rejecting_firewall, damaged_memory,
    )
}  # fmt: skip
"""Each class of faults that begin and end."""

RUINOUS = frozenset({"wipe", "rollback", "clone", "rot", "bad disk"})
"""The classes that may lose a write without a bug in coterie."""

KEYED = frozenset({"further secret", "expulsion"})
"""The classes that change secrets."""

LATER = ("replays", *sorted(KEYED), "distance", "rejecting firewall", "damaged memory")
"""Classes with draws of their own, in few plans, so that other seeds stand for what they did."""

FORGETFUL = RUINOUS | {"moved volumes"}
"""The classes after which a node may have a new key, or the key of another node. An expulsion lets
only known keys in, so these classes are not combined with it."""
