"""Clusters with a counter that has a deadline."""

from coterie.gossip.timing import SECOND
from tests.gossip.virtual_network import VirtualNetwork, address_of


def expire(net, peer, name, seconds):
    peer.expire(name, None if seconds is None else round(seconds * SECOND), net.now)
    net.perform_effects(peer)


def count(net, peer, seconds=10):
    peer.counter("quota").increment()
    if peer.ttl("quota") is None:
        expire(net, peer, "quota", seconds)


def restart(net, name):
    return net.peer(name, join=[address_of("n0"), address_of("n1")], recovered={**net.disks[name]})


def values(net):
    return {peer.counter("quota").value for peer in net.peers.values()}


def cluster(size=3, **options):
    net = VirtualNetwork(**options)
    peers = [net.peer(f"n{i}", join=[address_of("n0")], recovered={}) for i in range(size)]
    net.until(net.has_converged, 30)
    net.run(5)
    return net, peers


def nearly_expired(size=3):
    """Return a cluster whose counter is 1, and expires in a second."""
    net, peers = cluster(size)
    count(net, peers[0])
    net.run(9)
    return net, peers
