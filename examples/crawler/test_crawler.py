"""Crawls a site while workers crash and the network splits. Run with: pytest examples/crawler"""

import asyncio
import random
from functools import partial

import pytest
from crawler import crawl

from coterie.sim.app import SimulatedCluster
from coterie.sim.plugin import SimulatedClusters

SITE = "http://example.org/"
PAGES = 20
BROKEN = SITE + "broken"


async def fetch(url: str) -> str:
    """Serve a site in which the page `n` links to the pages `2n` and `2n + 1`."""
    await asyncio.sleep(random.uniform(0.1, 2))
    if url == BROKEN:
        raise OSError("connection reset")
    number = int(url.removeprefix(SITE))
    links = [str(each) for each in (1, 2 * number, 2 * number + 1) if each <= PAGES]
    if number == 1:
        links.append("broken")
    return " ".join(f'<a href="{link}">' for link in links)


async def crawl_through_faults(cluster: SimulatedCluster) -> None:
    """Start the crawl, inject faults, and check the result."""
    cluster["n0"].map("todo")[SITE + "1"] = None
    await cluster["n0"].sync(acks="all", timeout=10)
    async with cluster.random_faults("partition", "crash"):
        await asyncio.sleep(20)
    await cluster.until(lambda: not any(cluster[n].map("todo") for n in cluster.names), timeout=300)
    await cluster.converged()
    assert set(cluster["n0"].map("pages")) == {SITE + str(n) for n in range(1, PAGES + 1)}
    assert list(cluster["n0"].map("todo.failed")) == [BROKEN]


@pytest.mark.sim_seed(range(3))
def test_every_page_is_fetched(simulated_cluster: SimulatedClusters) -> None:
    """No page is lost, and the page that always fails is set aside."""
    simulated_cluster(crawl_through_faults, program=partial(crawl, fetch=fetch), backend="asyncio")
