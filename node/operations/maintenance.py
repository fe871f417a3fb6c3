"""The steps of dropping a large value, between which the node runs."""

import trio

from coterie.node.context import NodeContext


@trio.lowlevel.enable_ki_protection
def drop_slice(node: NodeContext, name: str) -> bool:
    """Remove one slice of the value `name` if it is large. Return whether one was removed."""
    return bool(node.lock.change(_drop_slice, node, (name,)))


def _drop_slice(node: NodeContext, name: str) -> bool:
    peer = node.active_peer()
    peer.components.replication.name_expiry.commands.check_drop(name)
    return peer.store.drop_slice(name)
