"""Clusters for the tests of broadcasts and queries."""

from typing import Any

from coterie.gossip import (
    Peer,
    QueryAnswered,
    QueryAsked,
)
from tests.gossip.virtual_network import VirtualNetwork, address_of


def make_cluster(count: int, seed: int = 1) -> tuple[VirtualNetwork, list[Peer]]:
    net = VirtualNetwork(seed=seed)
    return net, net.cluster(count)


def cluster(count: int) -> tuple[VirtualNetwork, list[Peer]]:
    net = VirtualNetwork()
    roles = ["web", "db", "web-old"]
    join = [address_of("n0")]
    for n in range(count):
        net.peer(f"n{n}", join=join if n else [], tags={"role": roles[n % 3]})
    net.until(net.has_converged, 20)
    return net, list(net.peers.values())


def answer_all(net: VirtualNetwork, value: Any = None) -> list[str]:
    """Answer every pending query with `value` or the responder's name, and return the
    responders.
    """
    asked = [(who, effect) for _, who, effect in net.user_effects if isinstance(effect, QueryAsked)]
    done = [
        who
        for who, effect in asked
        if effect.id in net.peers[who].components.messaging.queries._incoming
        and net.answer(net.peers[who], effect, value or who)
    ]
    return sorted(done)


def answers(net: VirtualNetwork, name: str) -> dict[str, Any]:
    effects = net.effects(name, QueryAnswered)
    assert len({effect.responder for effect in effects}) == len(effects)
    return {effect.responder: effect.payload for effect in effects}
