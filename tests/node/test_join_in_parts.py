"""A new member saves the data in parts, whatever its context and however slow its disk is."""

from random import Random

import pytest
import trio

from coterie.bench.past_starts import add_past_starts
from coterie.crdt import CausalContext
from coterie.node.internal_api import runtime_of
from coterie.sim.app import SimulatedCluster, run
from coterie.sim.app.system import SimulatedDisk

MIB = 2**20


def add_gaps(store):
    dots = CausalContext(("killedwriter", odd, odd) for odd in range(1, 400, 2))
    store.context.merge(dots)
    store.update_log.truncated.merge(dots)


HISTORIES = {
    "plain": lambda _: None,
    "whole log": lambda _: None,
    "gaps": add_gaps,
    "past starts": lambda store: add_past_starts(store, 1200),
}


def join(monkeypatch, history, entries, flush_seconds):
    """Return the commits of a joining member, and the duration of the join."""
    commits = []
    write = SimulatedDisk.write

    async def record(disk, records):
        if disk._host.name == "n1":
            commits.append(records)
        await write(disk, records)

    async def main():
        async with SimulatedCluster(2) as cluster:
            await cluster.converged()
            cluster.crash("n1")
            await trio.sleep(10)
            # Unless the cluster waits for n1, it truncates its log, and the join is a range sync.
            if history != "whole log":
                cluster["n0"].force_leave("n1", disk_gone=True)
            HISTORIES[history](runtime_of(cluster["n0"]).peer.store)
            cluster["n0"].map("users").update(entries)
            await trio.sleep(10)
            cluster._hosts["n1"].flush_seconds = flush_seconds
            began_at = trio.current_time()
            await cluster.restart("n1", lose_disk=True)
            await cluster.until(lambda: len(cluster["n1"].map("users")) == len(entries), 100)
            seconds = trio.current_time() - began_at
            await trio.sleep(2 * flush_seconds + 2)
            cluster.crash("n1")
            cluster.partition(["n1"])
            cluster._hosts["n1"].flush_seconds = 0.001
            assert (await cluster.restart("n1")).map("users").value == entries
            return seconds

    monkeypatch.setattr(SimulatedDisk, "write", record)
    return commits, run(main).value


@pytest.mark.parametrize("history", HISTORIES)
def test_join_commits_a_limited_number_of_small_entries_at_once(monkeypatch, history):
    entries = {f"user {number}": f"{number:050}" for number in range(30_000)}
    commits, _ = join(monkeypatch, history, entries, flush_seconds=0.3)
    assert max(map(len, commits)) < 20_000


@pytest.mark.parametrize("history", ["plain", "gaps"])
def test_join_commits_a_limited_size_of_large_values_at_once(monkeypatch, history):
    entries = {f"user {number}": Random(number).randbytes(MIB // 4) for number in range(100)}
    commits, _ = join(monkeypatch, history, entries, flush_seconds=0.5)
    assert max(sum(len(value or b"") for value in each.values()) for each in commits) < 12 * MIB


def test_stalled_disk_delays_a_join_only_briefly(monkeypatch):
    entries = {f"user {number}": number for number in range(30_000)}
    _, seconds = join(monkeypatch, "plain", entries, flush_seconds=60)
    assert seconds < 10
