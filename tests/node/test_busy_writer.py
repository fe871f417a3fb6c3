"""A task that writes without a pause starves neither the disk nor the other members."""

import itertools
import sqlite3
from contextlib import closing

import trio

from coterie import BlockingNode, Config, Node
from coterie.node.storage.files import DATABASE_FILE

LIVE_KEYS = 1000
WRITES_BETWEEN_CHECKPOINTS = 2000
MARK = "written while the task was busy"


async def overwrite_forever(node):
    entries = node.map("entries")
    for step in itertools.count():
        for number in range(WRITES_BETWEEN_CHECKPOINTS):
            entries[f"key/{number % LIVE_KEYS}"] = step, number
        node.map("progress")["mark"] = f"{MARK} {step}"
        await trio.lowlevel.checkpoint()


def is_mark_on_disk(data_dir):
    with closing(sqlite3.connect(f"file:{data_dir / DATABASE_FILE}?mode=ro", uri=True)) as database:
        records = database.execute("SELECT value FROM records")
        return any(MARK.encode() in value for (value,) in records)


async def test_writes_of_a_busy_task_reach_the_disk_and_the_replica(tmp_path):
    config = Config(name="writer", bind="127.0.0.1:0", data_dir=tmp_path)
    async with Node(config) as writer, trio.open_nursery() as nursery:
        seeds = [str(writer.address)]
        replica = BlockingNode(Config(name="replica", bind="127.0.0.1:0", join=seeds))
        await trio.to_thread.run_sync(replica.start)
        try:
            await trio.to_thread.run_sync(replica.wait_ready)
            nursery.start_soon(overwrite_forever, writer)
            with trio.fail_after(60):
                while not (replica.map("progress") and is_mark_on_disk(tmp_path)):
                    await trio.lowlevel.checkpoint()
        finally:
            nursery.cancel_scope.cancel()
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(replica.close)
