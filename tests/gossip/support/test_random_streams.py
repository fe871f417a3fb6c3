"""Components have independent random streams, and run only when they have work."""

from random import Random

from coterie.gossip import Peer
from coterie.gossip.support.random_streams import RandomStreams
from tests.gossip.virtual_network import VirtualNetwork


def test_streams_are_independent() -> None:
    one, other = RandomStreams(Random(1)), RandomStreams(Random(1))
    one.stream("extra component").random()
    drawn = [one.stream(name).random() for name in ("prober", "reconnect")]
    assert drawn == [other.stream(name).random() for name in ("reconnect", "prober")][::-1]
    assert len({*drawn, RandomStreams(Random(2)).stream("prober").random()}) == 3


def test_idle_components_do_not_run() -> None:
    net = VirtualNetwork()
    peer, other = net.cluster(2)
    net.run(20)
    worked: list[str] = []

    def instrument(peer: Peer) -> None:
        peer._runner._steps = {
            name: lambda now, name=name, step=step: (worked.append(name), step(now))
            for name, step in peer._runner._steps.items()
        }

    instrument(peer)
    # Only probes and acks are exchanged.
    net.run(10)
    assert worked == []
    net.kill(other.name)
    net.until(lambda: bool(net.member_events("MemberSuspected", other.name)), 10)
    assert {"dissemination", "quorum", "presence"} <= {*worked}
