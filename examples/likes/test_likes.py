"""Tests a FastAPI application across a partition, in virtual time.

pip install fastapi httpx pytest
pytest examples/likes --runxfail    # shows the lost update
"""

import asyncio

import httpx
import pytest
from likes import create_app

from coterie import AsyncioNode
from coterie.sim import Faults

LOSES_UPDATES = pytest.mark.xfail(strict=True, raises=AssertionError, reason="read-modify-write")


def client_of(node: AsyncioNode) -> httpx.AsyncClient:
    """Return a client that calls the application on `node` without a socket."""
    transport = httpx.ASGITransport(create_app(node))
    return httpx.AsyncClient(transport=transport, base_url="http://likes")


@pytest.mark.parametrize("path", ["/likes/7", pytest.param("/naive/7", marks=LOSES_UPDATES)])
def test_every_like_counts_after_a_partition(simulated_cluster, path):
    """Each side of a partition accepts likes, and the totals add up once it has healed."""

    async def scenario(cluster):
        clients = [client_of(cluster[name]) for name in cluster.names]
        cluster.partition({"n0"}, {"n1", "n2"})
        for client in clients:
            (await client.post(path)).raise_for_status()
            await asyncio.sleep(10)
        cluster.heal()
        await cluster.converged(timeout=60)
        assert [(await client.get(path)).json() for client in clients] == [3, 3, 3]

    simulated_cluster(scenario, nodes=3, faults=Faults(loss=0.05), backend="asyncio")
