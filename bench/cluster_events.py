"""Measures what a join, a leave, a partition and its healing cost each member of a large cluster.

Simulated work takes no virtual time, so only CPU time can show that an event would overload a
member. All members have written, which gives every causal context one entry per member.
"""

import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial

import trio

from coterie import Node
from coterie.bench.measure import Measurement, Progress, summarize
from coterie.sim.app import SimulatedCluster, run

SIZES = (25, 50, 100)
FULL_SIZES = (*SIZES, 200)

AFTERMATH_SECONDS = 2
"""How long a measurement continues after its event, to include the gossip and the truncations."""


def measure(progress: Progress, *, full: bool) -> Iterator[Measurement]:
    for size in FULL_SIZES if full else SIZES:
        progress(f"simulating the events of {size} members")
        yield from run(measure_events, size, seed=1).value


async def measure_events(size: int) -> list[Measurement]:
    """Return the mean cost per member of each event, and the traffic of the leaver."""
    rows = []

    def add_row(label: str, value: float, unit: str) -> None:
        rows.append(summarize("replication", f"{label}, {size} writers", [value], unit))

    @asynccontextmanager
    async def measuring(event: str) -> AsyncIterator[None]:
        bytes_before = bytes_sent(nodes)
        cpu_before = time.process_time()
        yield
        await trio.sleep(AFTERMATH_SECONDS)
        add_row(f"{event}: CPU per member", 1e3 * (time.process_time() - cpu_before) / size, "ms")
        add_row(f"{event}: traffic per member", (bytes_sent(nodes) - bytes_before) / size, "B")

    async with SimulatedCluster(size, data_dir=None) as cluster:
        nodes = [cluster[name] for name in cluster.names]
        await wait_for(cluster, nodes, members=size, writes=0)
        write_on_each(nodes)
        await wait_for(cluster, nodes, members=size, writes=size)
        # Let the gossip about the joins end.
        await trio.sleep(10 + size / 10)

        leaver = nodes[-1]
        before = bytes_sent([leaver])
        async with measuring("leave"):
            await cluster.leave(leaver.name)
        add_row("leave: traffic of the leaver", bytes_sent([leaver]) - before, "B")
        nodes.remove(leaver)

        async with measuring("join"):
            nodes.append(await cluster.restart(leaver.name))
            await wait_for(cluster, nodes, members=size, writes=size)

        half = size // 2
        async with measuring("partition"):
            cluster.partition(cluster.names[:half], cluster.names[half:])
            for side in (nodes[:half], nodes[half:]):
                await wait_for(cluster, side, members=len(side), writes=size)
        write_on_each(nodes)
        await trio.sleep(AFTERMATH_SECONDS)

        async with measuring("healing"):
            cluster.heal()
            await wait_for(cluster, nodes, members=size, writes=2 * size)
    return rows


def write_on_each(nodes: list[Node]) -> None:
    for node in nodes:
        node.counter("writes").increment()


def bytes_sent(nodes: list[Node]) -> int:
    return sum(node.statistics().bytes_sent for node in nodes)


async def wait_for(
    cluster: SimulatedCluster[Node], nodes: list[Node], *, members: int, writes: int
) -> None:
    """Wait for the counts on one node at a time, so that the checks take little CPU time."""

    def has_counts(node: Node) -> bool:
        return node.counter("writes").value == writes and count_alive(node) == members

    for node in nodes:
        await cluster.until(partial(has_counts, node), timeout=120)


def count_alive(node: Node) -> int:
    return sum(member.state == "alive" for member in node.members())
