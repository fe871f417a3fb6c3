"""The cost of the search for imbalances of bounded counters, which `coterie doctor` runs."""

import trio.testing

from coterie import Node
from coterie.node import internal_api
from coterie.node.diagnosis.imbalances import VALUES_PER_CHECKPOINT, find_imbalances
from tests.node.trio_nodes import config


async def test_store_without_bounded_counters_is_not_scanned():
    async with Node(config("a")) as node:
        for number in range(2 * VALUES_PER_CHECKPOINT):
            node.ormap("carts").counter(str(number)).increment()
        with trio.testing.assert_no_checkpoints():
            found = await find_imbalances(internal_api.peer(node))
    assert not found.overspent
    assert not found.orphaned
