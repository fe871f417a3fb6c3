"""Reads the counters of the members of a virtual network."""

from coterie.crdt import BoundedCounter, PNCounter


def values(sim):
    sim.run_until(lambda sim: sim.converged(), timeout=60.0)
    sim.check()
    return {node.counter("visits").value for node in sim.nodes if node.running}


def parts(node):
    """Return the number of parts of all counters, including tombstones."""
    store = node._peer().store
    return sum(store.schema.leaf_type(key) is PNCounter for key in store.entries)


def seats(peer):
    return peer.open_value("seats", BoundedCounter)
