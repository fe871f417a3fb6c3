"""Three real processes recover after one of them is killed during a burst of overwrites."""

import os
import signal
from random import Random

import pytest
import trio

from coterie.bench.store_gaps import BURST_WRITES, overwrite
from coterie.bench.store_members import Members


async def pid_when_ready(node):
    await node.wait_ready(timeout=60)
    return os.getpid()


async def kill_after(node, pid, key_count):
    with trio.fail_after(60):
        while len(node.map("entries")) < key_count:  # noqa: ASYNC110
            await trio.sleep(0.001)
    os.kill(pid, signal.SIGKILL)


async def write_and_sync(node):
    await node.wait_ready(timeout=60)
    node.map("entries")[node.name] = 1
    await node.sync(acks=3, timeout=60)


async def read(node):
    assert "malformed" not in node.statistics().dropped
    return node.map("entries").value


@pytest.mark.long
@pytest.mark.parametrize("has_disks", [False, True])
@pytest.mark.parametrize("seed", range(10))
def test_members_become_ready_with_equal_data(tmp_path, seed, has_disks):
    key_count = Random(seed).randrange(1, 8000)
    with Members(3, tmp_path if has_disks else None) as cluster:
        writer = cluster.running.pop()
        survivor = cluster.running[0]
        survivor.submit(kill_after, writer.call(pid_when_ready), key_count)
        writer.submit(overwrite, BURST_WRITES)
        survivor.result()
        writer.close()
        cluster.add(writer.name)
        for member in cluster.running:
            member.call(write_and_sync)
        cluster.wait_for_same_data()
        first, *others = [member.call(read) for member in cluster.running]
        assert len(first) >= key_count
        assert others == [first, first]
