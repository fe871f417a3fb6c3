"""Machines with several clusters: a join address is called at the usual port and at our own one."""

from __future__ import annotations

from functools import partial

from coterie.gossip import Address, Peer
from coterie.gossip.effects import Trouble
from coterie.gossip.members.reconnect import CommonPorts
from tests.gossip.conversation import Conversation, where

PORTS = CommonPorts(where("n0").port, 27000)
OTHERS = b"the secret of another cluster"


def own(name: str) -> Address:
    """The own port of the machine of this name."""
    return where(name)._replace(port=PORTS.own)


def newcomer(talk: Conversation, name: str = "n1") -> Peer:
    return talk.peer(name, join=[where("n0")], common_ports=PORTS)


def troubles(talk: Conversation, name: str) -> list[tuple[str, Address | None]]:
    """What a peer's log would have."""
    return [
        (effect.kind, effect.address)
        for _, who, effect in talk.users
        if who == name and isinstance(effect, Trouble)
    ]


def test_members_meet_where_another_cluster_has_the_usual_port() -> None:
    talk = Conversation()
    talk.peer("other", address=where("n0"), secret=OTHERS)
    talk.peer("n0", address=own("n0"))
    peer = newcomer(talk)
    assert talk.until(lambda: peer.readiness.ready, 5) <= 1
    talk.run(60)
    assert len(peer.members()) == 2
    assert troubles(talk, "n1") == []


def test_a_member_at_the_usual_port_is_met_as_before() -> None:
    talk = Conversation()
    talk.peer("agent", address=where("n0"))
    peer = newcomer(talk)
    assert talk.until(lambda: peer.readiness.ready, 5) <= 1
    assert len(peer.members()) == 2


def test_another_cluster_alone_is_silence_and_may_be_a_mistaken_secret() -> None:
    talk = Conversation()
    talk.peer("other", address=where("n0"), secret=OTHERS)
    peer = newcomer(talk)
    talk.run(9)
    assert not peer.readiness.ready
    assert troubles(talk, "n1") == []
    talk.run(60)
    assert peer.readiness.ready
    assert troubles(talk, "n1") == [("elsewhere", where("n0")), ("alone", None)]


def test_a_mistaken_secret_at_our_own_port_keeps_a_member_from_getting_ready() -> None:
    talk = Conversation()
    for address in (where("n0"), own("n0")):
        talk.peer(str(address.port), address=address, secret=OTHERS)
    peer = newcomer(talk)
    talk.run(60)
    assert peer.readiness.reason == f"{own('n0')} answers, and cannot read what this member sends"
    assert troubles(talk, "n1") == [("unread", own("n0"))]


def test_the_member_that_has_our_own_port_of_a_machine_waits_for_nobody_there() -> None:
    talk = Conversation()
    talk.peer("other", address=where("n0"), secret=OTHERS)
    peer = newcomer(talk)
    peer.hold(where("n0").host)
    assert talk.until(lambda: peer.readiness.ready, 5) <= 1
    talk.run(60)
    assert troubles(talk, "n1") == [("alone", None)]


def test_what_other_clusters_send_to_the_usual_port_is_no_trouble() -> None:
    talk = Conversation()
    peer = talk.peer("n0")
    receive = partial(peer.receive, talk.puppet("p", secret=OTHERS).sealed(b""), where("p"))
    receive(talk.now, elsewhere=True)
    assert [type(effect).__name__ for effect in peer.effects()] == ["Transmit"], "a notice"
    assert peer.unopened() == []
    receive(talk.now)
    assert Trouble("unreadable", where("p")) in peer.effects()
    assert len(peer.unopened()) == 1
