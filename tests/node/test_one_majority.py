"""Killed members without disks stop counting, but never so that both sides have a majority.

The tests with real hosts run their scenarios from `two_hosts.py` in a network namespace.
"""

import subprocess
import sys
from pathlib import Path

import pytest
import trio

from coterie import BlockingNode, Config
from coterie.node import NodeError
from coterie.sim.app import SimulatedCluster
from tests.marks import few
from tests.namespaces import CONTAINER, networks
from tests.node.simulated import simulated
from tests.node.workers import Worker
from tests.waiting import until


@pytest.mark.parametrize("has_disk", [False, True])
def test_killed_process_of_this_host_counts_only_if_it_has_a_disk(application, tmp_path, has_disk):
    with BlockingNode(Config.local(application, name="service")) as node:
        script = Worker(application, name="script", data_dir=str(tmp_path) if has_disk else None)
        until(lambda: len(script.alive) == 2 == node.quorum.expected)
        script.close()
        until(lambda: node.members(state="failed"))
        if has_disk:
            with pytest.raises(NodeError):
                node.sync(acks="majority", timeout=3)
            assert node.quorum.expected == 2
        else:
            node.map("m")["k"] = 1
            node.sync(acks="majority", timeout=30)
            node.backup(tmp_path / "nightly")


async def has_majority(node):
    node.map("m")[node.name] = 1
    try:
        await node.sync(acks="majority", timeout=5)
    except NodeError:
        return False
    return True


@pytest.mark.parametrize(
    ("size", "smaller", "disks"), [(2, 1, 0), (3, 1, 0), (3, 1, 1), (5, 2, 0), (5, 2, 2)]
)
@simulated
async def test_rejecting_firewall_gives_one_majority(size, smaller, disks):
    diskless = {f"n{index}": {"data_dir": None} for index in range(disks, size)}
    async with SimulatedCluster(size, per_node=diskless) as cluster:
        await cluster.converged()
        await trio.sleep(10)
        left, right = cluster.names[:smaller], cluster.names[smaller:]
        links = [(a, b) for a in left for b in right]
        cluster.cut([*links, *((b, a) for a, b in links)], refuses=True)
        for victim in (None, *right[1:][-1:]):
            if victim is not None:
                cluster.crash(victim)
            await trio.sleep(30)
            assert not await has_majority(cluster[left[0]])


@networks
@pytest.mark.needs("nft", "nsenter")
@pytest.mark.parametrize(
    "scenario",
    few(["firewall_by_port", "published_ports", "members_that_move", "pool_on_another_host"], 2),
)
def test_partition_of_real_hosts_gives_one_majority(scenario, tmp_path):
    program = [sys.executable, "-m", "tests.node.two_hosts", scenario, str(tmp_path)]
    done = subprocess.run(
        [*CONTAINER, "--net", *program], cwd=Path(__file__).parents[2],
        capture_output=True, text=True, timeout=200, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() in (["True", "False"], ["False", "True"], ["False", "False"])
