"""The workload of users: small changes to every type of data, events, queries and tags."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

from coterie.sim.environment.random_streams import stream
from coterie.sim.plans.actions import ACTIONS, CHANGES
from coterie.sim.plans.distributions import amount, between
from coterie.sim.simulation import Simulation

RATE = 10.0
"""Changes per virtual second in the whole cluster, on average. Few enough for the cluster to be
quiet between them, and many enough for most to meet a fault."""

KEYS = 20
"""Different elements and keys: few, so that changes concern the same ones."""

Change = tuple[str, dict[str, Any]]
"""An action and its arguments."""


@dataclass(frozen=True, slots=True)
class Work:
    """The changes of the values of one type."""

    names: Sequence[str]
    more: Sequence[str]
    """The changes that add something, each as often as it is listed."""
    less: Sequence[str]
    """The changes that remove something, each as often as it is listed."""


WORK: Mapping[str, Work] = {
    "counter": Work(["visitors", "downloads"], ["increment"], ["decrement"] * 5 + ["reset"]),
    "gcounter": Work(["odometer"], ["increment"], ["increment"]),
    "bounded": Work(["tickets"], ["increment"] * 2 + ["transfer"], ["decrement"]),
    "flag": Work(["maintenance", "read-only"], ["enable"], ["disable"]),
    "register": Work(["headline"], ["assign"], ["assign"]),
    "mvregister": Work(["opening hours"], ["assign"], ["assign"]),
    "set": Work(["shopping"], ["add"], ["discard"] * 6 + ["remove"] * 3 + ["clear"]),
    "map": Work(["settings"], ["put"] * 5 + ["update"], ["delete"]),
    "ormap": Work(["catalogue"], [], ["delete"]),
}
"""The workload of each type. For an `ormap`, `more` is a change of one of the values in it."""

INSIDE = ("counter", "flag", "register", "mvregister", "set")
"""The types of the values in an `ormap`."""

DRAWN: Mapping[str, Callable[[Random, int, Sequence[str]], Any]] = {
    "amount": lambda random, *_: random.randint(1, 9),
    "to": lambda random, _, nodes: random.choice(nodes),
    "element": lambda _, key, __: f"marmalade-{key}",
    "key": lambda _, key, __: f"cardamom-{key}",
    "value": lambda random, *_: plain(random),
    "entries": lambda random, key, _: {
        f"cardamom-{each}": plain(random) for each in range(key, key + 3)
    },
}
"""How each argument is drawn, for one of the `KEYS`."""


def plain(random: Random) -> Any:
    """A value of plain data: a number, and sometimes nested data."""
    number = random.randrange(1000)
    return number if random.random() < 0.8 else {"cinnamon": [number, {"saffron": True}]}


def change(random: Random, kind: str, key: int, nodes: Sequence[str], *, more: bool) -> Change:
    """One change of a value of this type, by the user of one of the nodes, at one of the `KEYS`."""
    names = WORK[kind].names
    given: dict[str, Any] = {"node": random.choice(nodes), "name": names[key % len(names)]}
    if kind == "ormap" and more:
        kind, more = random.choice(INSIDE), random.random() < 0.6
        given["path"] = "/".join(way(random, key, kind))
    elif kind == "ormap":
        path = way(random, key, random.choice(INSIDE))
        *around, last = path[: random.randint(1, len(path))]
        given |= {"type": kind, "key": last} | ({"path": "/".join(around)} if around else {})
        return "delete", given
    do = random.choice(WORK[kind].more if more else WORK[kind].less)
    kinds, takes = CHANGES[do]
    if kind != kinds.split()[0]:
        given["type"] = kind
    return do, given | {name: DRAWN[name](random, key, nodes) for name in takes.split()}


# Events, queries and tags.

TOPICS = ("weather", "auction", "football")

TALK: Mapping[str, float] = {"broadcast": 6.0, "query": 2.0, "set_tags": 1.0}
"""The actions among these, and their weights."""


def saying(random: Random, nodes: Sequence[str]) -> Change:
    """One event or query of the user of one of the nodes, or new tags of that node."""
    do, node = random.choices([*TALK], [*TALK.values()])[0], random.choice(nodes)
    if do == "set_tags":
        names = random.sample(["rack", "zone", "colour"], random.randint(0, 3))
        size = random.choice([60, 60, 1300])  # the longest do not fit into a claim
        return do, {"node": node, "tags": {name: words(random, size) for name in names}}
    given: dict[str, Any] = {"node": node, "topic": random.choice(TOPICS)}
    given["payload"] = plain(random) if random.random() < 0.7 else words(random, 300)
    if do == "broadcast":
        return do, given | ({"times": amount(random, 2, 60)} if random.random() < 0.05 else {})
    given["timeout"] = round(between(random, 0.05, 6.0), 3)
    if random.random() < 0.3:
        given["only"] = random.sample(nodes, random.randint(1, len(nodes)))
    if random.random() < 0.3:
        given["relays"] = random.randint(1, 2)
    if random.random() < 0.3:
        given["think"] = round(between(random, 0.001, 3.0), 3)
    if random.random() < 0.1:
        given["decline"] = True
    return do, given | (
        {"zone": random.choice(["*", "nut*g ?*", "1"])} if random.random() < 0.2 else {}
    )


def meeting(random: Random, nodes: Sequence[str]) -> Change:
    """A user arrives or departs, or a member begins or ends its candidacy."""
    given = {"node": random.choice(nodes)}
    if random.random() < 0.4:
        do = random.choice(["stand", "stand", "resign"])
        return do, given | {"name": random.choice(["kitchen", "cellar"])}
    entry = f"guest-{random.randrange(2)}"
    return random.choice(["arrive", "arrive", "depart"]), given | {"topic": "lobby", "entry": entry}


def offering(random: Random, nodes: Sequence[str]) -> Change:
    """One registration of a service, or its end."""
    do = random.choice(["offer", "offer", "withdraw"])
    return do, {"node": random.choice(nodes), "name": random.choice(["oven", "grill"])}


def spreading(random: Random, nodes: Sequence[str]) -> Change:
    """One read or write of an entry of a sharded map."""
    verb = random.choice(["get"] * 3 + ["put"] * 5 + ["delete"])
    verb = "list" if verb == "get" and random.random() < 0.1 else verb
    return "sharded", {
        "node": random.choice(nodes),
        "verb": verb,
        "key": f"paprika-{random.randrange(30)}",
    }


def hitting(random: Random, nodes: Sequence[str]) -> Change:
    """One user of a limit."""
    given: dict[str, Any] = {"node": random.choice(nodes)}
    given["name"] = random.choice(["calls", "logins"])
    if random.random() < 0.7:
        given["exact"] = True
    return "hit", given | ({"times": random.randint(2, 4)} if random.random() < 0.2 else {})


def together(random: Random, nodes: Sequence[str]) -> Change:
    """One change of several values by the user of one of the nodes."""
    node = random.choice(nodes)
    if random.random() < 0.1:
        kinds = [kind for kind in WORK if kind not in ("gcounter", "bounded")]
        return "drop", {"node": node, "name": random.choice(WORK[random.choice(kinds)].names)}
    source, target = random.sample("abcde", 2)
    given = {"node": node, "amount": random.randint(1, 9), "source": source, "target": target}
    return "move", given | ({"regret": True} if random.random() < 0.1 else {})


def words(random: Random, most: int) -> str:
    """A text of about `most` letters at most."""
    return "nutmeg " * (amount(random, 7, most) // 7) + str(random.randrange(1000))


def way(random: Random, key: int, kind: str) -> list[str]:
    """The path to a value of this type: a few for each type at each of two depths, and some that
    all types contend for.
    """
    shelf = [f"aisle-{key % 2}", *([f"shelf-{key % 3}"] if random.random() < 0.5 else [])]
    return [*shelf, "anything" if random.random() < 0.1 else f"{kind}-{key % 2}"]


class Workload:
    """Changes values of every type, at times and nodes that depend on the seed alone."""

    def __init__(self, sim: Simulation) -> None:
        self._random = stream(sim.seed, "workload")
        self._names = [node.name for node in sim.nodes]
        self.changes = 0
        self._put(sim)

    def _put(self, sim: Simulation) -> None:
        sim.at(sim.now + self._random.expovariate(RATE), self._act)

    def _act(self, sim: Simulation) -> None:
        """Make one change and schedule the next. The change is drawn completely even if its node
        does not run, so that a crash does not shift later draws.
        """
        random = Random(self._random.getrandbits(64))
        kind, more = random.choice([*WORK]), random.random() < 0.65
        do, given = change(random, kind, random.randrange(KEYS), self._names, more=more)
        self.changes += ACTIONS[do].perform(sim, **given)
        self._put(sim)
