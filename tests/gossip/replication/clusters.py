"""Sets up and inspects clusters for the tests of replication."""

from tests.gossip.virtual_network import VirtualNetwork


def settled_cluster(size, **options):
    """Return a network that captures messages, and its peers, each of which has written."""
    net = VirtualNetwork(**options)
    peers = net.cluster(size)
    for peer in peers:
        peer.map("m")[peer.name] = 0
    net.run(size + 2)
    net.capturing = True
    return net, peers


def captured(net, kind):
    return [message for _, message in net.captured_messages() if type(message) is kind]


def restart_and_write(sim, name, *, lose_disk=False):
    sim[name].crash()
    sim.run(0.5)
    sim[name].restart(lose_disk=lose_disk)
    sim.run(2.0)
    sim[name].counter("boots").increment()
    sim.run(0.5)


def log_length(peer):
    return sum(map(len, peer.store.log.values()))
