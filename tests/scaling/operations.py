"""The public operations of a node. A label starts with the attribute of `Node` that it covers.

Each operation receives a node and a string that has not been used before.
"""

import trio

from tests.scaling.dimensions import DAY_SECONDS


def write_batch(node, new):
    with node.batch():
        node.counter("counter").increment()
        node.map("map")["key"] = new


def create(node, name):
    node.counter(name).increment()
    return name


async def watch_change(node, new):
    with node.watch(prefix="watched") as changes:
        await changes.get(timeout=10)
        node.register("watched").set(new)
        await changes.get(timeout=10)


async def do_job(node, new):
    node.map("todo")[new] = None
    (await node.work("todo").get(timeout=10)).done()


async def retry_job(node, new):
    node.map("failing")[new] = None
    jobs = node.work("failing")
    (await jobs.get(timeout=10)).postpone(0)
    (await jobs.get(timeout=10)).fail("no", final=True)
    for job in node.failed_jobs("failing"):
        job.retry()
    (await jobs.get(timeout=10)).done()


async def do_paced_job(node, new):
    node.map("paced")[new] = None
    (await node.work("paced", pace=1, pace_by=lambda job: job.key).get(timeout=10)).done()


async def lead(node, _):
    async with node.leadership("leader"):
        pass


async def query(node, _):
    return [response async for response in await node.query("topic", timeout=0.2)]


async def read_sharded_map(node, name):
    return [item async for item in node.sharded(name).items()]


async def register_service(node, new):
    node.services.register(new, port=80)
    await trio.sleep(0.1)
    node.services.maintenance(new)
    node.services.deregister(new)


async def arrive_and_depart(node, new):
    node.presence("lobby").add(new)
    await trio.sleep(0.1)
    node.presence("lobby").remove(new)


def limiter(open_limiter, name):
    return open_limiter(name, rate=1000, per=DAY_SECONDS)


OPERATIONS = {
    "counter: increment": lambda node, _: node.counter("counter").increment(),
    "counter: read": lambda node, _: node.counter("counter").value,
    "counter: reset": lambda node, new: node.counter(create(node, new)).reset(),
    "bounded": lambda node, _: (node.bounded("b").increment(), node.bounded("b").decrement()),
    "flag": lambda node, _: (node.flag("flag").enable(), node.flag("flag").value),
    "register": lambda node, new: (node.register("r").set(new), node.register("r").value),
    "mvregister": lambda node, new: (node.mvregister("v").set(new), node.mvregister("v").value),
    "map: put": lambda node, new: node.map("map").put("key", new),
    "map: put and expire": lambda node, new: node.map("map").put(new, 1, ttl=0.1),
    "map: delete": lambda node, new: (node.map("map").setdefault(new), node.map("map").pop(new)),
    "map: read": lambda node, _: (node.map("map").get("key"), len(node.map("map"))),
    "map: read prefix": lambda node, _: [*node.map("map").prefix("key")],
    "map: read all": lambda node, _: (node.map("map").value, node.ormap("ormap").value),
    "map: clear": lambda node, new: (node.map(new).update({"key": 1}), node.map(new).clear()),
    "map: export": lambda node, _: (node.map("m").put("key", 1), node.map("m").to_bytes()),
    "set: write": lambda node, new: (node.set("set").add(new), node.set("set").remove(new)),
    "set: read": lambda node, new: (new in node.set("set"), len(node.set("set"))),
    "ormap: write": lambda node, new: node.ormap("ormap").delete(create(node.ormap("ormap"), new)),
    "ormap: read": lambda node, new: (new in node.ormap("ormap"), len(node.ormap("ormap"))),
    "ormap: one entry": lambda node, _: node.ormap("carts")[create(node.ormap("carts"), "ann")],
    "ormap: first key": lambda node, _: next(iter(node.ormap("ormap")), None),
    "batch": write_batch,
    "drop": lambda node, new: node.drop(create(node, new)),
    "expire: later": lambda node, new: node.expire(create(node, new), DAY_SECONDS),
    "expire: now": lambda node, new: node.expire(create(node, new), 0.1),
    "ttl": lambda node, _: node.ttl("visits/0"),
    "names: prefix": lambda node, _: node.names("counter"),
    "names: all": lambda node, _: node.names(),
    "watch": watch_change,
    "sync": lambda node, _: create(node, "counter") and node.sync(acks="all", timeout=10),
    "digest": lambda node, _: (create(node, "counter"), node.digest()),
    "converged": lambda node, _: node.converged(),
    "cache: put": lambda node, new: (node.cache("cache").get(new), node.cache("cache").put(new, 1)),
    "cache: invalidate": lambda node, new: node.cache("cache").invalidate(new),
    "limiter": lambda node, new: limiter(node.limiter, "limiter").hit(new),
    "limiter: reset": lambda node, new: limiter(node.limiter, "limiter").reset(new),
    "exact_limiter": lambda node, new: limiter(node.exact_limiter, "exact").hit(new),
    "presence: write": arrive_and_depart,
    "presence: read": lambda node, new: (
        new in node.presence("lobby") or len(node.presence("lobby"))
    ),
    "presence: watch": lambda node, new: node.presence(new).watch().close(),
    "presence: read all": lambda node, _: node.presence("lobby").by_member(),
    "services: write": register_service,
    "services: read": lambda node, _: node.services.healthy("web"),
    "services: watch": lambda node, _: node.services.watch("web").close(),
    "services: read all": lambda node, _: (node.services.names(), node.services.instances()),
    "pick": lambda node, _: node.pick("web"),
    "sharded: put": lambda node, new: node.sharded("sharded").put("key", new),
    "sharded: get": lambda node, new: node.sharded("sharded").get_many(["key", new]),
    "sharded: delete": lambda node, _: node.sharded("sharded").delete("key"),
    "sharded: read all": lambda node, _: read_sharded_map(node, "sharded"),
    "sharded: read an empty map": read_sharded_map,
    "shards": lambda node, _: node.shards(),
    "work": do_job,
    "work: paced": do_paced_job,
    "failed_jobs": retry_job,
    "wait_drained": lambda node, _: node.wait_drained("drained", timeout=10),
    "pace": lambda node, new: node.pace(new, every=1),
    "leadership": lead,
    "leader": lambda node, _: node.leader("leader"),
    "owner": lambda node, new: node.owner(new),
    "owners": lambda node, new: node.owners(new, 2),
    "mine": lambda node, new: node.mine([new]),
    "owner_changes": lambda node, new: node.owner_changes([new]).close(),
    "broadcast": lambda node, new: node.broadcast("topic", new),
    "broadcasts": lambda node, new: node.broadcasts(new).close(),
    "answer": lambda node, _: node.answer("topic", lambda *_: 1),
    "query": query,
    "events": lambda node, _: node.events().close(),
    "members": lambda node, _: node.members(),
    "tags": lambda node, new: node.tags.update(version=new),
    "quorum": lambda node, _: node.quorum,
    "quorum_changes": lambda node, _: node.quorum_changes().close(),
    "readiness": lambda node, _: node.readiness,
    "wait_ready": lambda node, _: node.wait_ready(timeout=10),
    "reachability": lambda node, _: node.reachability(),
    "rtt": lambda node, _: node.rtt("n0", "n1"),
    "why": lambda node, _: node.why("n1"),
    "unsent_writes": lambda node, _: node.unsent_writes(),
    "statistics": lambda node, _: node.statistics(),
    "keys": lambda node, _: node.keys.list(),
    "join": lambda node, _: node.join([str(node.members()[1].address)]),
}

WHOLE_STORE_OPERATIONS = {
    "verify": lambda node, _: node.verify(),
    "erase": lambda node, new: node.erase(create(node, new)),
}
"""The operations that examine all data by design. Their cost may grow in proportion."""

NOT_MEASURED = {
    "address config id name phase START": "constants",
    "also_tell block open_value subscribe_all": "used by coterie itself",
    "backup restore": "they need real files",
    "spend": "it is a decrement, and otherwise waits for other members",
    "expel force_leave leave": "they cannot be repeated",
}
"""The remaining attributes of `Node`, with the reason."""
