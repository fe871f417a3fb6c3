"""The cost of waiting for a silent member does not grow with the number of waiting callers."""

from contextlib import suppress

import trio

from coterie.node import SyncTimeout
from coterie.node.operations import write_acks
from coterie.sim.app import SimulatedCluster, run

CALLERS = 1000
TIMEOUT_SECONDS = 10


def test_waiting_callers_share_a_limit_on_retries(monkeypatch):
    attempts = []
    monkeypatch.setattr(write_acks, "_request_missing_acks", lambda *_: attempts.append(None))

    async def wait(node):
        with suppress(SyncTimeout):
            await node.sync(acks=2, timeout=TIMEOUT_SECONDS)

    async def main():
        async with SimulatedCluster(1) as cluster, trio.open_nursery() as nursery:
            for _ in range(CALLERS):
                nursery.start_soon(wait, cluster["n0"])

    run(main, seed=1)
    assert len(attempts) >= write_acks.MIN_ATTEMPTS * CALLERS
    assert len(attempts) <= CALLERS + 1.5 * write_acks.MAX_RETRIES_PER_SECOND * TIMEOUT_SECONDS
