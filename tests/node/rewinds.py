"""Imitates the restore of a virtual machine for a running node."""

from coterie.crdt import HybridClock, LWWMap, Store
from coterie.node import internal_api

FORGOTTEN_WRITES = 100


def plant_forgotten_writes(node, holder):
    """Give `holder` the next dots of `node`, as if `node` had written them and been restored."""
    store = internal_api.peer(node).store
    future = Store(store.replica, HybridClock())
    future.context.merge(store.context)
    entries = future.open("forgotten", LWWMap)
    for number in range(FORGOTTEN_WRITES):
        entries[str(number)] = number
    internal_api.peer(holder).store.join(future.fragment_of(future.take_unsent()))


def announce_forgotten_writes(node):
    """Tell `node` that its next dot was used before, and let the recovery end at once."""
    peer = internal_api.peer(node)
    runtime = internal_api.runtime_of(node)
    counter = peer.store.context.last(peer.store.replica) + 1
    rewinds = peer.components.replication.rewinds
    runtime.apply(rewinds.on_remote_counter, "holder", counter, runtime.now())
    rewinds._forgotten_by_member.clear()
