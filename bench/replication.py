"""Measures the replicated write: its rate and CPU cost, and its size as the cluster grows.

The rates come from real processes on loopback, all of which write values of 100 bytes. The sizes
come from the simulator, in which every member writes once per second.
"""

import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import trio

from coterie import Node
from coterie.bench import cluster_events, few_writers
from coterie.bench.case_names import select_cases
from coterie.bench.measure import Measurement, Progress, summarize
from coterie.bench.store_members import SYNC_TIMEOUT_SECONDS, Members
from coterie.sim.app import SimulatedCluster, run

MEMBERS = 4
KEYS_PER_MEMBER = 500

RATES = (100, 1_000, 5_000, 7_500, 10_000, 15_000, 20_000, 30_000, 50_000, 100_000)
"""The writes per second of the whole cluster. They are tried in order until one is too high."""

RATE_PRECISION = 0.05
"""A bisection then narrows the highest sustained rate down to this fraction of its value."""

ATTEMPTS = 2
"""The number of trials that must fail at a rate, because one pause of the host fails a trial."""

TRIAL_SECONDS = 5.0

MAX_LAG_SECONDS = 0.5
"""A rate counts as sustained if every member has every write this long after the trial."""

CLUSTER_SIZES = (5, 50)
FULL_CLUSTER_SIZES = (*CLUSTER_SIZES, 200)


class Trial(NamedTuple):
    lag_seconds: float
    cpu_seconds_per_write: float


def measure(progress: Progress, *, full: bool = False, only: str = "") -> Iterator[Measurement]:
    """Run the cases whose name contains `only`."""
    cases = {
        "rate in memory": partial(sustained_rate, disks=False),
        "rate with disks": partial(sustained_rate, disks=True),
        "cluster size": partial(write_sizes, sizes=FULL_CLUSTER_SIZES if full else CLUSTER_SIZES),
        "cluster events": partial(cluster_events.measure, full=full),
        "few writers, one member": partial(few_writers.measure_one_member, full=full),
        "few writers, many members": partial(few_writers.measure_many_members, full=full),
    }
    for case in select_cases(cases, only, progress).values():
        yield from case(progress)


# Real processes.


def sustained_rate(progress: Progress, *, disks: bool) -> Iterator[Measurement]:
    """Yield the CPU time of the cluster per write at several rates, and the highest rate."""
    setup = f"{MEMBERS} members {'with disks' if disks else 'in memory'}"
    with TemporaryDirectory() as path, Members(MEMBERS, Path(path) if disks else None) as cluster:
        # The first call makes each member import this module, which would count as lag.
        for member in cluster.running:
            member.call(write_evenly, 1, 0.0)

        def try_rate(rate: int) -> Trial:
            progress(f"{setup}, {rate:,} writes per second")
            return run_trial(cluster, rate)

        sustained = search_rates(try_rate)
    highest = max(sustained, default=0)
    for rate, trial in sustained.items():
        if rate in RATES or rate == highest:
            label = f"cluster CPU per write at {rate:,}/s, {setup}"
            yield summarize("replication", label, [trial.cpu_seconds_per_write * 1e6], "µs")
    yield summarize("replication", f"sustained rate, {setup}", [highest], "writes/s", "≥ 10,000")


def search_rates(try_rate: Callable[[int], Trial]) -> dict[int, Trial]:
    """Search for the highest sustained rate, and return the trial of each sustained rate."""
    sustained: dict[int, Trial] = {}

    def is_sustained(rate: int) -> bool:
        for _ in range(ATTEMPTS):
            trial = try_rate(rate)
            if trial.lag_seconds <= MAX_LAG_SECONDS:
                sustained[rate] = trial
                return True
        return False

    too_high = next((rate for rate in RATES if not is_sustained(rate)), None)
    if too_high is None or not sustained:
        return sustained
    while too_high - max(sustained) > RATE_PRECISION * max(sustained):
        middle = (max(sustained) + too_high) // 2
        if not is_sustained(middle):
            too_high = middle
    return sustained


def run_trial(cluster: Members, rate: int) -> Trial:
    members = cluster.running
    count = round(rate * TRIAL_SECONDS / len(members))
    cpu_before = sum(member.cpu_seconds for member in members)
    ends_at = time.perf_counter() + TRIAL_SECONDS
    for member in members:
        member.submit(write_evenly, count, TRIAL_SECONDS)
    for member in members:
        member.result()
    lag = time.perf_counter() - ends_at
    cpu = sum(member.cpu_seconds for member in members) - cpu_before
    cluster.wait_for_same_data()
    return Trial(lag, cpu / (count * len(members)))


async def write_evenly(node: Node, count: int, seconds: float) -> None:
    """Make `count` writes within `seconds`, and wait until all members have them."""
    entries = node.map("entries")
    started_at = trio.current_time()
    for number in range(count):
        due = started_at + seconds * number / count
        # A writer that is behind its schedule must still let its node run.
        if due > trio.current_time() or number % 100 == 0:
            await trio.sleep_until(due)
        entries[f"{node.name}:{number % KEYS_PER_MEMBER}"] = f"{number:0100}"
    await node.sync(acks="all", timeout=SYNC_TIMEOUT_SECONDS)


# The simulator.


def write_sizes(progress: Progress, *, sizes: tuple[int, ...]) -> Iterator[Measurement]:
    for size in sizes:
        progress(f"simulating {size} writers")
        label = f"traffic per write and recipient, {size} writers"
        sample = run(bytes_per_recipient, size, seed=1).value
        yield summarize("replication", label, [sample], "B", "≤ 250")


async def bytes_per_recipient(size: int) -> float:
    """Return all traffic of the second round of writes, including probes, per pair of members."""
    async with SimulatedCluster(size, data_dir=None) as cluster:
        nodes = [cluster[name] for name in cluster.names]
        await cluster.until(lambda: all(node.readiness.ready for node in nodes), 300)
        # Let the gossip about the joins end.
        await trio.sleep(10 + size / 10)
        await write_once_each(nodes)
        sent = await write_once_each(nodes)
    return sent / (size * (size - 1))


async def write_once_each(nodes: list[Node]) -> int:
    """Let the nodes write in turn for one second, and return the bytes that they sent."""
    before = sum(node.statistics().bytes_sent for node in nodes)
    for node in nodes:
        node.map("entries")[node.name] = before
        await trio.sleep(1 / len(nodes))
    return sum(node.statistics().bytes_sent for node in nodes) - before
