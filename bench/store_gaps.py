"""Measures the cost of the gaps that a writer leaves if it is killed during a burst of overwrites.

Two data directories get the same entries, but only one of them from a killed writer. Each directory
then seeds a cluster, and the results are the ratios of the clusters' CPU times.

`python -m coterie.bench.store_gaps CHECKOUT` lets the checkout of another release write the
directories. This file then also runs with the modules of that release.
"""

import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from itertools import islice
from math import inf
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from unittest.mock import patch

import trio

from coterie import Node
from coterie.bench.agents import wait_for
from coterie.bench.measure import Measurement, Progress, summarize
from coterie.bench.store_members import SYNC_TIMEOUT_SECONDS, Members
from coterie.crdt import Store
from coterie.crdt.store.pull_plan import DotsByKey
from coterie.gossip.replication import push_sender
from coterie.gossip.replication.pull_server import PullServer

BURST_KEYS = 20_000
BURST_WRITES = 60_000

KEYS_BEFORE_KILL = 6_000
MIN_GAPS = 10_000

FULL_ENTRIES = 100_000

TARGETS = {"join": "≤ 3", "restart": "≤ 3", f"{BURST_KEYS:,} overwrites": "≤ 2"}

Entries = Mapping[str | bytes, int]


def killed_writer(
    count: int, progress: Progress, checkout: Path = Path(__file__).parents[1]
) -> Iterator[Measurement]:
    """Measure a map that has `count` entries before the burst, as `checkout` saves it."""
    progress(f"killing a writer, with {count:,} older entries")
    with TemporaryDirectory() as path:
        command = [sys.executable, "-P", __file__, path, str(count)]
        subprocess.run(command, check=True, env=os.environ | {"PYTHONPATH": str(checkout)})
        with_gaps = list(measure_steps(Path(path, "gaps")))
        without_gaps = list(measure_steps(Path(path, "control")))
    for step, used, usual in zip(TARGETS, with_gaps, without_gaps, strict=True):
        progress(f"{step}: {used:.2f} CPU seconds, and {usual:.2f} without gaps")
        label = f"{step} after a killed writer, {count:,} older entries"
        yield summarize("store", label, [used / usual], "times the usual CPU", TARGETS[step])


def write_directories(directory: Path, count: int) -> None:
    with Members(1, directory / "gaps") as cluster:
        survivor = cluster.running[0]
        survivor.call(update, {f"key-{number}": -1 for number in range(count)})
        writer = cluster.add("writer", disk=False)
        writer.call(settle)
        writer.call(push_part_of_burst)
        wait_for(lambda: survivor.call(count_burst_keys) >= KEYS_BEFORE_KILL, "for the pushes")
        writer.kill()
        entries = survivor.call(read_entries)
    with Members(1, directory / "control") as cluster:
        cluster.running[0].call(update, entries)


def measure_steps(directory: Path) -> Iterator[float]:
    """Yield the CPU time of both members for each step, without the start of the interpreter."""
    with Members(1, directory) as cluster:
        seed = cluster.running[0]
        seed.call(settle)
        # The first start is a join. The second start has a directory, and has missed some writes.
        yield measure_start(cluster)
        cluster.running.pop().close()
        seed.call(overwrite, 100)
        yield measure_start(cluster)
        member = cluster.running[-1]
        before = seed.cpu_seconds + member.cpu_seconds
        seed.call(overwrite, BURST_KEYS, acks=2)
        member.call(settle)
        yield seed.cpu_seconds + member.cpu_seconds - before
        cluster.wait_for_same_data()


def measure_start(cluster: Members) -> float:
    """Start the second member, and return the CPU time of both members until it has settled."""
    seed = cluster.running[0]
    before = seed.cpu_seconds
    member = cluster.add("m1")
    member.call(settle)
    return seed.cpu_seconds - before + member.cpu_seconds - member.import_cpu_seconds


# Functions that run in a member's process.


async def settle(node: Node) -> None:
    """Wait until the node is ready, and has finished its background work."""
    await node.wait_ready(timeout=SYNC_TIMEOUT_SECONDS)
    is_busy = True
    while is_busy:
        before = time.process_time()
        await trio.sleep(1)
        is_busy = time.process_time() - before > 0.05


async def update(node: Node, entries: Entries) -> None:
    node.map("entries").update(entries)
    await node.sync(acks="all", timeout=SYNC_TIMEOUT_SECONDS)


async def overwrite(node: Node, count: int, acks: int = 1) -> None:
    random = Random(count)
    entries = node.map("entries")
    for number in range(count):
        entries[f"key-{random.randrange(BURST_KEYS)}"] = number
    await node.sync(acks=acks, timeout=SYNC_TIMEOUT_SECONDS)


async def push_part_of_burst(node: Node) -> None:
    """Write the burst, but send only its first keys, so that every kill leaves the same gaps."""
    take_unsent = Store.take_unsent

    def take_first_keys(store: Store) -> DotsByKey:
        return dict(islice(take_unsent(store).items(), KEYS_BEFORE_KILL))

    patch.object(Store, "take_unsent", take_first_keys).start()
    patch.object(PullServer, "on_pull").start()
    # On a busy host, the writer would otherwise leave some of those keys to a pull.
    patch.multiple(push_sender, MAX_QUEUE_DELAY_NS=inf, MAX_NEARBY_RTT_NS=inf).start()
    await overwrite(node, BURST_WRITES)


async def count_burst_keys(node: Node) -> int:
    await trio.sleep(0.5)
    entries = node.map("entries")
    return sum(entries.get(f"key-{number}", -1) >= 0 for number in range(BURST_KEYS))


async def read_entries(node: Node) -> Entries:
    entries = node.map("entries")
    gaps = len(list(entries.put("last", 0).fragment().known.spans()))
    if gaps < MIN_GAPS:
        raise RuntimeError(f"the writer left {gaps:,} gaps, expected at least {MIN_GAPS:,}")
    return entries.value


if __name__ == "__main__":
    match sys.argv[1:]:
        case [other_checkout]:
            for size in (0, FULL_ENTRIES):
                for result in killed_writer(size, print, Path(other_checkout)):
                    print(f"{result.label}: {result.value:.1f} {result.unit}")
        case [target, older_entries]:
            write_directories(Path(target), int(older_entries))
