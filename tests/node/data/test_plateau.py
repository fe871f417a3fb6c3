"""A cluster that loses a host every day costs as much late in its life as early.

Every kind of data and coordination gets new names each day. Only the history of process starts may
grow, and the sizing guide gives its cost.
"""

import cProfile
import gc
import pstats
from functools import partial
from hashlib import blake2b
from types import BuiltinFunctionType, FunctionType, ModuleType

import pytest
import trio

from coterie import Node
from coterie.gossip.timing import SECOND
from coterie.sim.app import SimulatedCluster
from coterie.sim.app.system import AppHost, SimulatedSystem
from tests.node.data.lost_hosts import HORIZON, LosingCluster
from tests.node.simulated_shards import simulated

NAMES_PER_TURN = 4

LIFETIME = 10

MAX_BYTES_PER_START = 100

MAX_OBJECTS_PER_START = 25

MAX_VIRTUAL_SECONDS = 7200
"""A turn takes 41 s, so the long variant exceeds the simulator's default limit of an hour."""

LOWER_LIMITS = {
    "crdt.store.guarded.MAX_CACHED_VALUES": 8,
    "crdt.store.short_context.MAX_COLLECTED_KEYS": 50,
    "crdt.store.update_log.MAX_HISTORY_DOTS": 50,
    "gossip.coordination.invalidations.MAX_CACHE_TTL_S": HORIZON,
    "gossip.members.suspicion.MAX_CASES": 8,
    "gossip.messaging.broadcasts.MAX_RESENT_BYTES": 500,
    "gossip.messaging.event_stream.MAX_STREAM_EVENTS": 20,
    "gossip.probing.prober.MAX_LATE_PROBES": 8,
    "gossip.probing.prober.MAX_SUSPECT_PROBES": 8,
    "gossip.replication.absences.RECENT_ABSENCE_NS": HORIZON * SECOND,
    "gossip.sharding.reads.MAX_TRACKED_OWN_WRITES": 2,
    # A member keeps a little state for each shard that was ever used, so use only one shard.
    "gossip.sharding.shard_numbers.blake2b": lambda _, **options: blake2b(**options),
    "node.coordination.limiter_stats.MAX_TRACKED_LIMITERS": 8,
    "node.messaging.MAX_RECENT_TOPICS": 8,
}
"""Caps that a few simulated days would not reach, and periods that are shorter than a real day."""


async def use_new_names(node: Node, name: str):
    """Use every feature under `name`, and end each use as an application would."""
    node.counter(f"counter {name}").increment()
    node.register(f"register {name}").set(name)
    node.set(f"set {name}").add(name)
    node.map(f"map {name}")[name] = name * 20
    node.ormap(f"ormap {name}").counter(name).increment()
    node.bounded(f"bounded {name}").increment(5)
    for kind in "counter", "register", "set", "map":
        node.expire(f"{kind} {name}", LIFETIME)
    node.drop(f"ormap {name}")
    node.drop(f"bounded {name}")
    node.map("jobs")[name] = "waiting"
    del node.map("jobs")[name]
    node.map("sessions").put(name, name, ttl=LIFETIME)
    node.set("tags").add(name)
    node.set("tags").remove(name)
    await node.sharded("pages").put(name, name)
    await node.sharded("pages").delete(name)
    await node.sharded("pages").put(f"brief {name}", name, ttl=LIFETIME)

    node.cache(f"cache {name}").put(name, name, ttl=LIFETIME)
    node.cache(f"cache {name}").invalidate(name)
    node.limiter("logins", rate=5, per=1).hit(name)
    node.limiter(f"limiter {name}", rate=5, per=1).hit(name)
    node.presence(f"room {name}").add(name)
    node.presence(f"room {name}").remove(name)
    node.services.register(f"service-{name.replace(' ', '-')}", port=80)
    node.services.deregister(f"service-{name.replace(' ', '-')}")
    node.owner(name)
    node.tags["turn"] = name
    await node.broadcast(f"topic {name}", name)
    async with node.leadership("scheduler"):
        pass


def count_reachable(node):
    """Count the objects that `node` keeps alive, and the references to large integers.

    Python shares the integers up to 1,024, so their objects multiply when the counters pass that.
    """
    outside = (type, ModuleType, FunctionType, BuiltinFunctionType, trio.lowlevel.Task)
    outside += (trio.Nursery, SimulatedCluster, SimulatedSystem, AppHost)
    seen = {id(node): node}
    pending = [node]
    integers = 0
    while pending:
        for each in gc.get_referents(pending.pop()):
            is_simulator = type(each).__module__.startswith(("coterie.sim", "trio", "logging"))
            if type(each) is int:
                integers += each > 256
            elif id(each) not in seen and not isinstance(each, outside) and not is_simulator:
                seen[id(each)] = each
                pending.append(each)
    return len(seen) + integers


async def measure(cluster):
    """Return the stored bytes and the objects of one member, and the idle calls of all."""
    gc.collect()
    sizes = cluster.stored_bytes("n1"), count_reachable(cluster["n1"])
    with cProfile.Profile() as profile:
        await trio.sleep(10)
    return *sizes, pstats.Stats(profile).total_calls


async def run_turns(cluster, numbers):
    """Return the peak of each figure in the turns `numbers`."""
    figures = []

    async def work(index):
        for number in range(NAMES_PER_TURN):
            node = cluster[("n0", "n1")[number % 2]]
            await use_new_names(node, f"{numbers[index]:04} {number}")
        await trio.sleep(LIFETIME + 5)
        if index >= len(numbers) - 6:
            figures.append(await measure(cluster))

    await cluster.take_turns(len(numbers), work)
    return [max(column) for column in zip(*figures, strict=True)]


@pytest.mark.parametrize(
    "turns",
    [
        pytest.param(24, marks=pytest.mark.timeout(900)),
        pytest.param(135, marks=[pytest.mark.long, pytest.mark.timeout(3600)]),
    ],
)
@partial(simulated, limit=MAX_VIRTUAL_SECONDS)
async def test_cost_levels_off_while_hosts_are_replaced(turns, monkeypatch):
    for name, limit in LOWER_LIMITS.items():
        monkeypatch.setattr(f"coterie.{name}", limit)
    async with LosingCluster(3) as cluster:
        early_bytes, early_objects, early_calls = await run_turns(cluster, range(15))
        late_bytes, late_objects, late_calls = await run_turns(cluster, range(15, 15 + turns))
        assert late_bytes <= early_bytes + MAX_BYTES_PER_START * turns
        assert late_objects <= early_objects + MAX_OBJECTS_PER_START * turns
        assert late_calls <= 1.2 * early_calls
