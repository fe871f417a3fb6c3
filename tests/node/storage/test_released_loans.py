"""Upgrades a cluster that release 0.8.0 has stopped with open loans of bounded-counter rights."""

import os
import subprocess
import sys
from contextlib import ExitStack

from coterie import BlockingNode, Config
from tests.releases import PACKAGES, extract_release
from tests.waiting import until

RELEASE_WITH_LOANS = "56e1afe"

PROGRAM = """
import os, time, coterie
assert coterie.__file__.startswith(os.getcwd())
nodes = []
for name, share in zip("abc", (10, 20, 40)):
    seeds = [str(node.address) for node in nodes]
    config = coterie.Config(name=name, bind="127.0.0.1:0", data_dir=name, join=seeds)
    node = coterie.BlockingNode(config).start()
    node.wait_ready(timeout=30)
    node.bounded("seats").increment(share)
    node.bounded("tables").increment(share)
    node.sync(acks="all", timeout=30)
    nodes.append(node)
a, b, c = nodes
a.close()
b.close()
while c.bounded("seats").rights + c.bounded("tables").rights < 140:
    time.sleep(0.01)
c.bounded("seats").decrement(5)
c.bounded("tables").decrement(65)
c.close()
"""


def rights(nodes, name):
    return [node.bounded(name).rights for node in nodes]


def test_unspent_loans_return_once_after_the_upgrade(tmp_path):
    extract_release(RELEASE_WITH_LOANS, PACKAGES, tmp_path, None)
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    command = [sys.executable, "-c", PROGRAM]
    subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=60)
    for sold in range(2):
        with ExitStack() as stack:
            nodes = []
            for name in "cba":
                seeds = [str(node.address) for node in nodes]
                config = Config(name=name, bind="127.0.0.1:0", data_dir=tmp_path / name, join=seeds)
                nodes.append(stack.enter_context(BlockingNode(config)))
            shares = [35 - sold, 20 - sold, 10 - sold]
            until(lambda nodes=nodes, shares=shares: rights(nodes, "seats") == shares)
            until(lambda nodes=nodes: sum(rights(nodes[1:], "tables")) == 5)
            assert nodes[0].bounded("tables").rights == 0
            for node in nodes:
                node.bounded("seats").decrement()
