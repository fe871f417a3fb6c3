"""Clusters of real nodes for the tests of operations on sharded maps."""

from contextlib import ExitStack, contextmanager

from coterie import BlockingNode
from coterie.node import internal_api
from tests.node.trio_nodes import config
from tests.waiting import until


@contextmanager
def cluster(names, directory=None, **settings):
    """Start a node for each name, with a data directory under `directory` if that is given."""
    with ExitStack() as stack:
        nodes = []
        for name in names:
            join = [str(node.address) for node in nodes[:1]]
            nodes.append(stack.enter_context(member(name, directory, join=join, **settings)))
        until(lambda: all(len(n.members()) == len(nodes) and n.readiness.ready for n in nodes))
        yield nodes


def member(name, directory=None, **settings):
    return BlockingNode(config(name, data_dir=directory and directory / name, **settings))


def fill(nodes, name, entries):
    """Write `entries` to the sharded map `name`, and wait until all shards are in place."""
    for key, value in entries.items():
        nodes[0].sharded(name).put(key, value, timeout=30)
    settle(nodes)


def settle(nodes):
    def is_settled(node):
        shards = node.shards()
        return shards.held and shards.lacking == shards.moving == 0

    until(lambda: all(map(is_settled, nodes)), 30)


def on_peer(node, function):
    """Return the result of `function`, called with the peer of `node` in the node's thread."""
    results = []
    internal_api.call_on_node(
        node, lambda inner: results.append(function(internal_api.peer(inner)))
    )
    return results[0]


def map_names(node):
    return on_peer(node, lambda peer: peer.components.shard_names.matching(""))


def forget_name(node, name):
    """Make the map `name` look as if release 0.3.0 had written it."""
    on_peer(node, lambda peer: peer.components.shard_names.remove(name))
    node.sync(acks="all", timeout=30)


def leave_without_handoff(node):
    def skip_handoff(peer):
        peer.components.rebalancer.leave = lambda now, on_done: on_done(now)

    on_peer(node, skip_handoff)
    node.leave()
