"""The fault classes used in random plans.

Background faults (`BACKGROUND_FAULTS`) affect the network for the entire run, while fault episodes
(`EPISODES`) have a start and an end. Each class picks its own intensity, and `swarm.py` decides
which classes a plan includes.

The names and order of the classes determine the plan for a seed, so add new classes at the end. An
episode's class is named after its function.

An episode consists of plan actions. `sever` blocks links in a given shape, `cut` blocks the listed
links, and `mend` undoes either.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, NamedTuple

from coterie.sim.environment.byzantine import LIES
from coterie.sim.operator_state import INITIAL_SECRET_NAME
from coterie.sim.partitions import SHAPES
from coterie.sim.plans.distributions import draw_intensity, log_uniform

ActionCall = tuple[str, dict[str, Any]]
"""An action name and its arguments."""

Episode = tuple[Sequence[ActionCall], Sequence[ActionCall]]
"""The actions that start an episode, and the actions that end it."""

# Background faults.

BACKGROUND_FAULTS: dict[str, Callable[[Random], dict[str, float]]] = {
    "loss": lambda random: {"loss": draw_intensity(random)},
    "bursts": lambda random: {
        "burst": draw_intensity(random, 0.001, 0.05),
        "burst_length": random.randint(3, 40),
    },
    "duplicates": lambda random: {"duplicate": draw_intensity(random)},
    "reordering": lambda random: {"reorder": draw_intensity(random)},
    "corruption": lambda random: {"corrupt": draw_intensity(random, 0.002, 0.1)},
    "crossed wires": lambda random: {"crosswire": draw_intensity(random, 0.002, 0.1)},
    "delay": lambda random: {
        "delay": draw_intensity(random, 0.0001, 0.1),
        "jitter": draw_intensity(random, 0.001, 0.1),
    },
    "long tail": lambda random: {
        "tail": draw_intensity(random, 0.001, 0.1),
        "slow": draw_intensity(random, 0.002, 0.1),
        "slow_delay": draw_intensity(random, 0.1, 3.0),
    },
    "small datagrams": lambda random: {"mtu": random.randint(600, 1400)},
    "narrow": lambda random: {
        "bandwidth": round(log_uniform(random, 1_000, 50_000)),
        "queue": round(log_uniform(random, 1_000, 32_000)),
    },
    "send errors": lambda random: {"send_error": draw_intensity(random)},
    "forgetful NAT": lambda random: {"rebind": draw_intensity(random, 0.0005, 0.02)},
    "firewalls": lambda random: {"silent": random.choice([1.0, draw_intensity(random)])},
    "replays": lambda random: {"replay": draw_intensity(random, 0.01, 0.5)},
    "distance": lambda random: {"delay": draw_intensity(random, 0.05, 0.4)},
    "wide area": lambda random: {
        "delay": draw_intensity(random, 0.02, 1.0),
        "bandwidth": round(log_uniform(random, 10_000, 10_000_000)),
        "queue": round(log_uniform(random, 2_400, 250_000)),
    },
}
"""For each background fault class, a function that generates `Faults` fields."""


# Node faults.


class FaultContext(NamedTuple):
    """The inputs for generating a fault episode."""

    random: Random
    """The random stream of this episode."""
    names: Sequence[str]
    """The names of all nodes."""
    tag: str
    """A name unique to this episode, used for cuts and snapshots."""

    def node(self) -> str:
        """Return a random node name."""
        return self.random.choice(self.names)


def crash(context: FaultContext) -> Episode:
    """Crash a process and restart it."""
    node = context.node()
    return [("crash", {"node": node})], [("restart", {"node": node})]


def power(context: FaultContext) -> Episode:
    """Cut the power to one host or all hosts, losing unsynced writes."""
    nodes = list(context.names) if context.random.random() < 0.1 else [context.node()]
    down = [("crash", {"node": node, "power": True}) for node in nodes]
    return down, [("restart", {"node": node}) for node in nodes]


def wipe(context: FaultContext) -> Episode:
    """Restart a host with an empty disk."""
    node = context.node()
    begin = [("crash", {"node": node, "power": True})]
    return begin, [("restart", {"node": node, "lose_disk": True})]


def rollback(context: FaultContext) -> Episode:
    """Restart a host from an old disk snapshot."""
    node = context.node()
    power_loss = ("crash", {"node": node, "power": True})
    restart = ("restart", {"node": node, "snapshot": context.tag})
    return [("snapshot", {"node": node, "name": context.tag})], [power_loss, restart]


def clone(context: FaultContext) -> Episode:
    """Restart a host with a copy of another host's disk."""
    node, other = context.random.sample(context.names, 2)
    return [("crash", {"node": node})], [("restart", {"node": node, "clone": other})]


def leave(context: FaultContext) -> Episode:
    """Make a member leave and rejoin."""
    node = context.node()
    return [("leave", {"node": node})], [("restart", {"node": node})]


def pause(context: FaultContext) -> Episode:
    """Pause a process and resume it."""
    node = context.node()
    return [("pause", {"node": node})], [("resume", {"node": node})]


def slow(context: FaultContext) -> Episode:
    """Slow down a process so that its receive buffer overflows."""
    node = context.node()
    delay = draw_intensity(context.random, 0.001, 0.5)
    inbox = context.random.choice([4, 64, 256])
    begin = [("slow", {"node": node, "seconds": delay, "inbox": inbox})]
    return begin, [("slow", {"node": node, "seconds": 0.0})]


def wall(context: FaultContext) -> Episode:
    """Offset a wall clock by anything from milliseconds to months, then correct it."""
    node = context.node()
    offset = draw_intensity(context.random, 0.001, 1e7) * context.random.choice([1, -1])
    return [("jump", {"node": node, "seconds": offset})], [
        ("jump", {"node": node, "seconds": -offset})
    ]


def drift(context: FaultContext) -> Episode:
    """Make a host's clocks run fast or slow."""
    node = context.node()
    rate = draw_intensity(context.random, 0.0001, 0.1) * context.random.choice([1, -1])
    return [("drift", {"node": node, "rate": rate})], [("drift", {"node": node, "rate": 0.0})]


def sleep(context: FaultContext) -> Episode:
    """Advance both clocks of a host, as after an undetected suspend."""
    node = context.node()
    offset = draw_intensity(context.random, 0.1, 1e4)
    return [("jump", {"node": node, "seconds": offset, "monotonic": True})], []


def liar(context: FaultContext) -> Episode:
    """Make a member lie about another, in its own name or in a third member's name."""
    node, about, third = context.random.sample(context.names, 3)
    lie = context.random.choice(list(LIES))
    accuser = context.random.choice([node, third])
    return [("lie", {"node": node, "what": lie, "about": about, "accuser": accuser})], []


def nat(context: FaultContext) -> Episode:
    """Put a member behind a NAT that passes only replies, then restore port forwarding."""
    node = context.node()
    return [("rebind", {"node": node, "forwarded": False})], [("rebind", {"node": node})]


def bad_disk(context: FaultContext) -> Episode:
    """Make a disk slow, faulty or full, which may terminate its process."""
    node = context.node()
    health: dict[str, float] = context.random.choice(
        [
            {"sync": draw_intensity(context.random, 0.5, 5.0)},
            {"torn": draw_intensity(context.random, 0.1, 0.9)},
            {"error": draw_intensity(context.random, 0.005, 0.5)},
            {"capacity": context.random.randint(200, 5000)},
        ]
    )
    begin = [("disk", {"node": node, **health})]
    return begin, [("disk", {"node": node}), ("restart", {"node": node})]


def rot(context: FaultContext) -> Episode:
    """Corrupt records on a disk, then restart the process so that it reads them."""
    node = context.node()
    begin = [("rot", {"node": node, "records": context.random.randint(1, 3)})]
    return begin, [("crash", {"node": node}), ("restart", {"node": node})]


def damaged_memory(context: FaultContext) -> Episode:
    """Drop an entry from the memory of a process."""
    entry = {"name": "settings", "key": context.tag}
    put = {"node": context.node(), **entry, "value": context.tag}
    return [("put", put)], [("damage", {"node": context.node(), **entry})]


def all_but_one(context: FaultContext) -> Episode:
    """Crash all processes but one simultaneously, then restart them."""
    rest = context.random.sample(context.names, len(context.names) - 1)
    crashes = [("crash", {"node": node}) for node in rest]
    return crashes, [("restart", {"node": node}) for node in rest]


# Network faults.


def partition(context: FaultContext) -> Episode:
    """Partition the network in both directions."""
    shape = context.random.choice(["halves", "isolate", "bridge", "ring"])
    return _cut(context, shape)


def rejecting_firewall(context: FaultContext) -> Episode:
    """Partition the network with a firewall that responds with port unreachable."""
    ((action_name, arguments),), end = partition(context)
    return [(action_name, arguments | {"refuses": True})], end


def one_way(context: FaultContext) -> Episode:
    """Block either the inbound or the outbound traffic of a node."""
    return _cut(context, context.random.choice(["mute", "deaf"]))


def flapping(context: FaultContext) -> Episode:
    """Create a partition that repeatedly starts and heals."""
    shape = context.random.choice(list(SHAPES))
    return _cut(context, shape, flap=draw_intensity(context.random, 0.1, 5.0))


def grudge(context: FaultContext) -> Episode:
    """Cut a random set of directed links."""
    pairs = [[a, b] for a in context.names for b in context.names if a != b]
    cut = context.random.sample(pairs, context.random.randint(1, len(pairs) // 2))
    return [("cut", {"name": context.tag, "pairs": cut})], [("mend", {"name": context.tag})]


def bad_link(context: FaultContext) -> Episode:
    """Add loss or latency to one directed link."""
    a, b = context.random.sample(context.names, 2)
    kind = context.random.choice(["loss", "delay"])
    low, high = (0.1, 1.0) if kind == "loss" else (0.01, 2.0)
    intensity = draw_intensity(context.random, low, high)
    return [("link", {"a": a, "b": b, kind: intensity})], [("link", {"a": a, "b": b})]


def moved_volumes(context: FaultContext) -> Episode:
    """Restart two hosts with their disks swapped."""
    a, b = context.random.sample(context.names, 2)
    stops = [(context.random.choice(["crash", "leave"]), {"node": node}) for node in (a, b)]
    return stops, [("swap", {"a": a, "b": b}), ("restart", {"node": a}), ("restart", {"node": b})]


# Operator actions.


def further_secret(context: FaultContext) -> Episode:
    """Add a secret, then remove either the new secret or the original."""
    node = context.node()
    removed = context.random.choice([context.tag, INITIAL_SECRET_NAME])
    begin = [("add_secret", {"node": node, "secret": context.tag})]
    return begin, [("remove_secret", {"node": node, "secret": removed})]


def expulsion(context: FaultContext) -> Episode:
    """Expel a member, in half of the cases during a partition.

    During a partition, an operator on the other side also expels a member or adds a secret. Only a
    minority of the nodes is eligible for expulsion.
    """
    eligible = context.names[len(context.names) // 2 + 1 :]
    who = context.random.choice(eligible)
    node, other = context.random.sample([name for name in context.names if name != who], 2)
    begin: list[ActionCall] = [("expel", {"node": node, "who": who, "secret": context.tag})]
    if context.random.random() < 0.5:
        return begin, []
    rest = [name for name in context.names if name not in (node, other)]
    context.random.shuffle(rest)
    half = len(context.names) // 2
    # This order puts the two operators in different halves.
    order = [node, *rest[: half - 1], other, *rest[half - 1 :]]
    cut: ActionCall = ("sever", {"name": context.tag, "shape": "halves", "nodes": order})
    other_side: dict[str, Any] = {"node": other, "secret": f"{context.tag} there"}
    second_target = context.random.choice(eligible)
    if second_target == other or context.random.random() < 0.5:
        begin = [cut, *begin, ("add_secret", other_side)]
    else:
        begin = [cut, *begin, ("expel", other_side | {"who": second_target})]
    return begin, [("mend", {"name": context.tag})]


def _cut(context: FaultContext, shape: str, flap: float = 0.0) -> Episode:
    order = context.random.sample(context.names, len(context.names))
    cut = {"name": context.tag, "shape": shape, "nodes": order} | ({"flap": flap} if flap else {})
    return [("sever", cut)], [("mend", {"name": context.tag})]


EPISODES: dict[str, Callable[[FaultContext], Episode]] = {
    episode.__name__.replace("_", " "): episode
    for episode in (
        crash, power, wipe, rollback, clone, leave, pause, slow, wall, drift, sleep, liar, nat,
        bad_disk, rot, partition, one_way, flapping, grudge, bad_link,
        moved_volumes, all_but_one, further_secret, expulsion, rejecting_firewall, damaged_memory,
    )
}  # fmt: skip
"""The episode generator for each fault class."""

DATA_LOSING_CLASSES = frozenset({"wipe", "rollback", "clone", "rot", "bad disk"})
"""The classes that may lose a write without a bug in coterie."""

SECRET_CHANGING_CLASSES = frozenset({"further secret", "expulsion"})

RARE_CLASSES = (
    "replays",
    *sorted(SECRET_CHANGING_CLASSES),
    "distance",
    "rejecting firewall",
    "damaged memory",
    "wide area",
)
"""Rare classes, selected from separate streams so that the plans of other seeds are unchanged."""

KEY_CHANGING_CLASSES = DATA_LOSING_CLASSES | {"moved volumes"}
"""The classes that can leave a node with a new key or another node's key. After an expulsion only
known keys are admitted, so these classes are never combined with it.
"""
