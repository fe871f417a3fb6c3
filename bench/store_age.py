"""Measures what the history of many past process starts costs a new member and a recycled one."""

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from coterie import Node
from coterie.bench.measure import Measurement, Progress, summarize
from coterie.bench.past_starts import add_past_starts
from coterie.bench.store_members import SYNC_TIMEOUT_SECONDS, Members
from coterie.node import internal_api

STOCK = "stock"
RESTARTS = 3


def aged_cluster(starts: int, progress: Progress) -> Iterator[Measurement]:
    """Measure a cluster after `starts` processes, and after ten times as many that sold nothing."""
    for count, sells in ((starts, False), (starts, True), (10 * starts, False)):
        history = f"{count:,} starts{' that sold' if sells else ''}"
        progress(f"adding {history}")
        with TemporaryDirectory() as directory, Members(1, Path(directory)) as cluster:
            cluster.running[0].call(age, count, sells=sells)
            member = cluster.add("worker")
            received = member.call(work, sells=sells)
            join = member.cpu_seconds - member.import_cpu_seconds
            restarts = []
            for _ in range(RESTARTS):
                member = cluster.restart()
                member.call(work, sells=sells)
                restarts.append(member.cpu_seconds - member.import_cpu_seconds)
            yield summarize("store", f"join after {history}", [join], "CPU s")
            yield summarize("store", f"bytes of a join after {history}", [received], "B")
            yield summarize("store", f"restart after {history}", restarts, "CPU s")
            yield summarize("store", f"memory after {history}", [member.memory_mib], "MiB")


# Functions that run in a member's process.


async def age(node: Node, starts: int, *, sells: bool) -> None:
    add_past_starts(internal_api.peer(node).store, starts, STOCK if sells else None)
    await work(node, sells=sells)


async def work(node: Node, *, sells: bool) -> int:
    """Become ready, write once, and return the number of bytes received since the start."""
    await node.wait_ready(timeout=SYNC_TIMEOUT_SECONDS)
    node.map("entries")["last writer"] = node.name
    if sells:
        node.bounded(STOCK).increment()
        node.bounded(STOCK).decrement()
    await node.sync(acks="all", timeout=SYNC_TIMEOUT_SECONDS)
    # Include the background work that follows a start.
    await trio.sleep(1)
    return node.statistics().bytes_received
