"""Adds to and sells from the bounded counter "stock" of a simulated cluster."""

from contextlib import suppress

from coterie.crdt import InsufficientRights


async def stock_up(cluster, name, count):
    cluster[name].bounded("stock").increment(count)
    await cluster.converged()


async def try_spend(node, n=1):
    with suppress(InsufficientRights):
        await node.spend("stock", n)
        return n
    return 0
