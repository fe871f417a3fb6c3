"""The memory that a member needs to back up 1 GB of sharded data."""

import os
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from coterie import BlockingNode, Config
from tests.agent.clusters import Cluster
from tests.waiting import until

ENTRIES, VALUE_BYTES = 20_000, 50_000


def memory(agent, field):
    status = Path(f"/proc/{agent.pid}/status").read_text()
    return int(re.search(rf"{field}:\s*(\d+) kB", status)[1]) * 1024


def is_settled(agent):
    shards = agent.client.get("v1", "shards")
    return shards["held"] and not shards["lacking"] and not shards["moving"]


def fill(cluster):
    secret, join = cluster.directory / "secret", [cluster.agents[0].gossip]
    settings = {"bind": "127.0.0.1:0", "profile": "local", "shard_weight": 0}
    with BlockingNode(Config(name="writer", secret_file=secret, join=join, **settings)) as node:
        node.wait_ready(timeout=30)
        entries = node.sharded("files")
        entries.put("first", 1, timeout=30)
        until(lambda: all(map(is_settled, cluster.agents)), 120)

        def put(number):
            entries.put(f"k{number}", os.urandom(VALUE_BYTES), timeout=60)

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(put, range(ENTRIES)))
    until(lambda: all(map(is_settled, cluster.agents)), 120)


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.skipif(sys.platform != "linux", reason="reads the peak memory from /proc")
def test_backup_of_a_gigabyte_needs_at_most_100_megabytes():
    cluster = Cluster(["a", "b", "c"])
    try:
        first = cluster.agents[0]
        for agent in cluster.agents:
            agent.start(join=[] if agent is first else [first.gossip])
            until(agent.is_ready)
        fill(cluster)
        # Reset the peak, which the writes have raised.
        Path(f"/proc/{first.pid}/clear_refs").write_text("5")
        before, started_at, path = memory(first, "VmRSS"), time.monotonic(), cluster.directory / "f"
        command = [sys.executable, "-m", "coterie", "--agent", first.http, "backup", path]
        subprocess.run(command, check=True)
        growth, size = memory(first, "VmHWM") - before, path.stat().st_size
        seconds = time.monotonic() - started_at
        print(f"{size / 1e6:.0f} MB in {seconds:.0f} s; {growth / 1e6:.1f} MB more memory")
        assert size > ENTRIES * VALUE_BYTES
        assert growth <= 100e6
    finally:
        cluster.close(keep_logs=False)
