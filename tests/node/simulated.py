"""Steps for tests that deploy whole nodes in the simulator."""

import functools
import threading

import trio

from coterie.node.logs.events import event_of
from coterie.sim.app import run

SEED_ADDRESS = "10.0.0.1:7847"
"""The address of n0."""


def simulated(test):
    """Run the async function `test` in virtual time."""

    @functools.wraps(test)
    def wrapper(*args, **kwargs):
        run(functools.partial(test, *args, **kwargs), seed=1)

    wrapper.is_simulated = True
    return wrapper


async def ready(cluster, *names):
    await cluster.until(lambda: all(cluster[name].readiness.ready for name in names), 120)


async def leave_together(cluster, *names):
    """Make `names` leave at the same time, and return how long that took."""
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(cluster.leave, name)
    return trio.current_time() - began


async def keep_first(cluster, count):
    """Stop all but the first `count` nodes. The others stand for hosts that are added later."""
    await ready(cluster, *cluster.names)
    for name in cluster.names[count:]:
        await cluster.leave(name)
    await trio.sleep(1)


async def add(cluster, *names):
    """Start `names` with empty disks, and wait until they are ready."""
    for name in names:
        await cluster.restart(name, lose_disk=True)
    await ready(cluster, *names)


async def start_new(cluster, name, /, **settings):
    """Start `name` with an empty disk, and with `settings` instead of its previous ones."""
    cluster._per_node = {**cluster._per_node, name: settings}
    return await cluster.restart(name, lose_disk=True)


def vanish(cluster, name):
    """Kill a node and keep its address silent."""
    others = [other for other in cluster.names if other != name]
    cluster.cut([pair for other in others for pair in ((name, other), (other, name))])
    cluster.crash(name)


def logged(caplog, event):
    """Return the level names of the records of `event` that the simulated nodes have logged.

    A real node of an earlier test may still be stopping in a thread of its own.
    """
    records = (record for record in caplog.records if record.thread == threading.get_ident())
    return [record.levelname for record in records if event_of(record)[0] == event]


def disk_bytes(cluster, name):
    files = cluster._hosts[name].files.values()
    return sum(len(key) + len(value) for records in files for key, value in records.items())
