"""The caller of a threaded node continues only after its cancelled restore has ended."""

import asyncio

import pytest

from coterie.node import AsyncioNode, BlockingNode
from coterie.node.threaded import blocking
from tests.node.trio_nodes import config
from tests.waiting import until

COUNT = 20_000


@pytest.fixture(scope="module")
def backup(tmp_path_factory):
    path = tmp_path_factory.mktemp("restore") / "backup"
    with BlockingNode(config("old")) as node:
        node.map("prices").update({str(number): number for number in range(COUNT)})
        node.backup(path)
    return path


def test_timed_out_restore_returns_after_its_merge(backup, monkeypatch):
    wait_for_result = blocking.wait_for_result

    def time_out_during_merge(future, _timeout):
        monkeypatch.setattr(blocking, "wait_for_result", wait_for_result)
        until(lambda: len(node.map("prices")))
        future.cancel()
        raise TimeoutError

    with BlockingNode(config("new")) as node:
        monkeypatch.setattr(blocking, "wait_for_result", time_out_during_merge)
        with pytest.raises(TimeoutError):
            node.restore(backup)
        assert len(node.map("prices")) == COUNT


def test_cancelled_asyncio_restore_returns_after_its_merge(backup):
    async def main():
        async with AsyncioNode(config("new")) as node:
            task = asyncio.create_task(node.restore(backup))
            await asyncio.sleep(0)
            until(lambda: len(node.map("prices")))
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert len(node.map("prices")) == COUNT

    asyncio.run(main())
