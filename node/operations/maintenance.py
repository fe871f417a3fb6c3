"""The steps of `Node.verify` and of dropping a large value, between which the node runs."""

from __future__ import annotations

import trio

from coterie.node.context import POLL_SECONDS, NodeContext
from coterie.node.peer_clock import clock


async def range_sync_with(node: NodeContext, name: str) -> int:
    """Retry a range sync with `name` until it completes, and return the entries repaired."""
    while True:
        peer = node.active_peer()
        completed_before = peer.store.range_merger.completed_syncs
        repaired_before = peer.store.range_merger.repaired
        if node.apply(peer.start_range_sync, name, clock()):
            while peer.is_range_syncing:
                await node.driver.wait_for_datagrams(POLL_SECONDS)
            if peer.store.range_merger.completed_syncs > completed_before:
                return peer.store.range_merger.repaired - repaired_before
        await trio.sleep(POLL_SECONDS)


@trio.lowlevel.enable_ki_protection
def drop_slice(node: NodeContext, name: str) -> bool:
    """Remove one slice of the value `name` if it is large. Return whether one was removed."""
    return bool(node.lock.change(_drop_slice, node, (name,)))


def _drop_slice(node: NodeContext, name: str) -> bool:
    return node.active_peer().store.drop_slice(name)
