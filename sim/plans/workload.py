"""Random application workloads: writes to every data type, user events, queries and tags.

The order of the random draws determines which plan a seed generates, so it must not change by
accident.

Names such as "marmalade" have no meaning, but are long enough for a checker to find them in a
datagram that was not encrypted.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

from coterie.sim.environment.random_streams import stream
from coterie.sim.plans.actions import ACTIONS, WRITE_ACTIONS
from coterie.sim.plans.distributions import log_uniform, log_uniform_int, weighted_choice
from coterie.sim.simulation import Simulation

WRITES_PER_SECOND = 10.0
"""The mean write rate of the whole cluster, in virtual time.

The cluster goes quiet between writes at this rate, but writes still regularly coincide with faults.
"""

WORKLOAD_KEY_COUNT = 20
"""The number of distinct elements and keys. Kept small so that writes conflict."""

Operation = tuple[str, dict[str, Any]]
"""The name of an action, and its arguments."""


@dataclass(frozen=True, slots=True)
class TypeWorkload:
    """The value names and write actions for one type. Repeating an action increases its weight."""

    names: Sequence[str]
    additions: Sequence[str]
    removals: Sequence[str]


TYPE_WORKLOADS: Mapping[str, TypeWorkload] = {
    "counter": TypeWorkload(
        ["visitors", "downloads"], ["increment"], ["decrement"] * 5 + ["reset"]
    ),
    "gcounter": TypeWorkload(["odometer"], ["increment"], ["increment"]),
    "bounded": TypeWorkload(["tickets"], ["increment"] * 2 + ["transfer"], ["decrement"]),
    "flag": TypeWorkload(["maintenance", "read-only"], ["enable"], ["disable"]),
    "register": TypeWorkload(["headline"], ["assign"], ["assign"]),
    "mvregister": TypeWorkload(["opening hours"], ["assign"], ["assign"]),
    "set": TypeWorkload(["shopping"], ["add"], ["discard"] * 6 + ["remove"] * 3 + ["clear"]),
    "map": TypeWorkload(["settings"], ["put"] * 5 + ["update"], ["delete"]),
    "ormap": TypeWorkload(["catalogue"], [], ["delete"]),
}
"""The workload for each type. For an `ormap`, an addition is a write to a nested value."""

NESTED_TYPES = ("counter", "flag", "register", "mvregister", "set")
"""The types that the workload nests in an `ormap`."""

ARGUMENT_GENERATORS: Mapping[str, Callable[[Random, int, Sequence[str]], Any]] = {
    "amount": lambda random, *_: random.randint(1, 9),
    "to": lambda random, _, nodes: random.choice(nodes),
    "element": lambda _, key, __: f"marmalade-{key}",
    "key": lambda _, key, __: f"cardamom-{key}",
    "value": lambda random, *_: draw_value(random),
    "entries": lambda random, key, _: {
        f"cardamom-{number}": draw_value(random) for number in range(key, key + 3)
    },
}
"""The generator of each argument, called with (random stream, key number, node names)."""


def draw_value(random: Random) -> Any:
    """Return a random value, which is usually a number and sometimes nested data."""
    number = random.randrange(1000)
    return number if random.random() < 0.8 else {"cinnamon": [number, {"saffron": True}]}


def draw_write(
    random: Random, kind: str, key: int, nodes: Sequence[str], *, is_addition: bool
) -> Operation:
    """Return a write to a value of type `kind` at a random node.

    `key` is a number below `WORKLOAD_KEY_COUNT`. `is_addition` selects an addition rather than a
    removal.
    """
    names = TYPE_WORKLOADS[kind].names
    arguments: dict[str, Any] = {"node": random.choice(nodes), "name": names[key % len(names)]}
    if kind == "ormap" and is_addition:
        kind = random.choice(NESTED_TYPES)
        is_addition = random.random() < 0.6
        arguments["path"] = "/".join(draw_path(random, key, kind))
    elif kind == "ormap":
        path = draw_path(random, key, random.choice(NESTED_TYPES))
        *parents, last = path[: random.randint(1, len(path))]
        arguments |= {"type": kind, "key": last} | ({"path": "/".join(parents)} if parents else {})
        return "delete", arguments
    workload = TYPE_WORKLOADS[kind]
    action_name = random.choice(workload.additions if is_addition else workload.removals)
    spec = WRITE_ACTIONS[action_name]
    if kind != spec.types[0]:
        arguments["type"] = kind
    for name in spec.parameters:
        arguments[name] = ARGUMENT_GENERATORS[name](random, key, nodes)
    if (kind, action_name) == ("bounded", "decrement"):
        arguments["ask"] = True
    return action_name, arguments


# Events, queries and tags.

TOPICS = ("weather", "auction", "football")

MESSAGING_WEIGHTS: Mapping[str, float] = {"broadcast": 6.0, "query": 2.0, "set_tags": 1.0}


def draw_message(random: Random, nodes: Sequence[str]) -> Operation:
    """Return a broadcast, a query or a tag change at a random node."""
    action_name = weighted_choice(random, MESSAGING_WEIGHTS)
    node = random.choice(nodes)
    if action_name == "set_tags":
        names = random.sample(["rack", "zone", "colour"], random.randint(0, 3))
        # The largest tags do not fit inline in a claim.
        size = random.choice([60, 60, 1300])
        return action_name, {
            "node": node,
            "tags": {name: draw_text(random, size) for name in names},
        }
    arguments: dict[str, Any] = {"node": node, "topic": random.choice(TOPICS)}
    arguments["payload"] = draw_value(random) if random.random() < 0.7 else draw_text(random, 300)
    if action_name == "broadcast":
        if random.random() < 0.05:
            arguments["times"] = log_uniform_int(random, 2, 60)
        return action_name, arguments
    arguments["timeout"] = round(log_uniform(random, 0.05, 6.0), 3)
    if random.random() < 0.3:
        arguments["only"] = random.sample(nodes, random.randint(1, len(nodes)))
    if random.random() < 0.3:
        arguments["relays"] = random.randint(1, 2)
    if random.random() < 0.3:
        arguments["think"] = round(log_uniform(random, 0.001, 3.0), 3)
    if random.random() < 0.1:
        arguments["decline"] = True
    if random.random() < 0.2:
        arguments["zone"] = random.choice(["*", "nut*g ?*", "1"])
    return action_name, arguments


def draw_presence_or_election(random: Random, nodes: Sequence[str]) -> Operation:
    """Return a presence change or an election step at a random node."""
    arguments = {"node": random.choice(nodes)}
    if random.random() < 0.4:
        action_name = random.choice(["stand", "stand", "resign"])
        return action_name, arguments | {"name": random.choice(["kitchen", "cellar"])}
    arguments |= {"topic": "lobby", "entry": f"guest-{random.randrange(2)}"}
    return random.choice(["arrive", "arrive", "depart"]), arguments


def draw_service_change(random: Random, nodes: Sequence[str]) -> Operation:
    """Return a service registration or deregistration at a random node."""
    action_name = random.choice(["offer", "offer", "withdraw"])
    return action_name, {"node": random.choice(nodes), "name": random.choice(["oven", "grill"])}


def draw_shard_operation(random: Random, nodes: Sequence[str]) -> Operation:
    """Return a read or a write of a sharded map at a random node."""
    verb = random.choice(["get"] * 4 + ["put"] * 5 + ["delete", "increment"])
    verb = "list" if verb == "get" and random.random() < 0.1 else verb
    prefix, key_count = ("tally", 2) if verb == "increment" else ("paprika", 20)
    key = f"{prefix}-{random.randrange(key_count)}"
    arguments: dict[str, Any] = {"node": random.choice(nodes), "verb": verb, "key": key}
    if verb == "put" and random.random() < 0.4:
        arguments["seconds"] = random.choice([round(log_uniform(random, 0.2, 20.0), 1), 3600.0])
    return "sharded", arguments


def draw_rate_limit_hit(random: Random, nodes: Sequence[str]) -> Operation:
    """Return a hit on a rate limit at a random node."""
    arguments: dict[str, Any] = {"node": random.choice(nodes)}
    arguments["name"] = random.choice(["calls", "logins"])
    if random.random() < 0.7:
        arguments["exact"] = True
    return "hit", arguments | ({"times": random.randint(2, 4)} if random.random() < 0.2 else {})


def draw_batch(random: Random, nodes: Sequence[str]) -> Operation:
    """Return an atomic change to several values at a random node."""
    node = random.choice(nodes)
    if random.random() < 0.1:
        names = random.choice([*TYPE_WORKLOADS.values()]).names
        return "drop", {"node": node, "name": random.choice(names)}
    source, target = random.sample("abcde", 2)
    arguments = {"node": node, "amount": random.randint(1, 9), "source": source, "target": target}
    is_aborted = random.random() < 0.1
    return "move", arguments | ({"regret": True} if is_aborted else {})


def draw_text(random: Random, max_length: int) -> str:
    """Return a random string of at most about `max_length` characters."""
    return "nutmeg " * (log_uniform_int(random, 7, max_length) // 7) + str(random.randrange(1000))


def draw_path(random: Random, key: int, kind: str) -> list[str]:
    """Return a path to a nested value of type `kind`.

    Each type has a few paths at each of two depths. Some paths are shared by all types, to provoke
    type conflicts.
    """
    parents = [f"aisle-{key % 2}", *([f"shelf-{key % 3}"] if random.random() < 0.5 else [])]
    return [*parents, "anything" if random.random() < 0.1 else f"{kind}-{key % 2}"]


class Workload:
    """Writes to values of every type, at times and nodes that depend only on the seed."""

    def __init__(self, sim: Simulation) -> None:
        self._random = stream(sim.seed, "workload")
        self._names = [node.name for node in sim.nodes]
        self.changes = 0
        self._schedule_next(sim)

    def _schedule_next(self, sim: Simulation) -> None:
        sim.at(sim.now + self._random.expovariate(WRITES_PER_SECOND), self._write)

    def _write(self, sim: Simulation) -> None:
        # Generate the write even if its node is down, so that a crash does not shift later draws.
        random = Random(self._random.getrandbits(64))
        kind = random.choice(list(TYPE_WORKLOADS))
        is_addition = random.random() < 0.65
        key = random.randrange(WORKLOAD_KEY_COUNT)
        action_name, arguments = draw_write(random, kind, key, self._names, is_addition=is_addition)
        if ACTIONS[action_name].perform(sim, **arguments):
            self.changes += 1
        self._schedule_next(sim)
