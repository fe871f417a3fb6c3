"""An attacker can replay a datagram from any address, so replays must not be amplified.

These tests check the size and the destination of the responses.
"""

from itertools import chain

from coterie.gossip import Address, Peer, Transmit
from coterie.gossip.wire.envelope import MAX_DATAGRAM
from coterie.gossip.wire.messages import (
    BUCKETS,
    Buckets,
    Claims,
    Message,
    Probe,
    Pull,
    SegmentAck,
)
from tests.gossip.frames import frame
from tests.gossip.virtual_network import VirtualNetwork, claim

THIRD_PARTY = Address("192.0.2.9", 99)
LARGE = "".join(chr(ord("a") + number % 26) for number in range(200_000))


def responses_to(
    net: VirtualNetwork, peer: Peer, datagram: bytes, source: Address
) -> list[Transmit]:
    """Return the datagrams that `peer` sends in response to `datagram` from `source`."""
    peer.receive(datagram, source, net.now)
    return [effect for effect in peer.effects() if isinstance(effect, Transmit)]


def size(sent: list[Transmit]) -> int:
    return sum(len(transmit.datagram) for transmit in sent)


def recorded(net: VirtualNetwork, sender: str, kind: type[Message]) -> list[bytes]:
    """Return the captured datagrams from `sender` that contain a message of type `kind`."""
    found = []
    for datagram in net.wire:
        origin, _, _, messages, _ = net.wiretap.open(datagram)
        if origin == sender and any(isinstance(message, kind) for message in messages):
            found.append(datagram)
    return found


def after_large_write() -> tuple[VirtualNetwork, Peer, Peer]:
    """Return a writer and a peer that has pulled its large write, with the traffic captured."""
    net = VirtualNetwork()
    one = net.peer("n0")
    net.capturing = True
    one.map("m")["large"] = LARGE
    for number in range(2000):
        one.map("m")[f"key {number}"] = "value" * 10
    other = net.peer("n1", join=[one.address])
    net.run(5)
    assert net.has_same_data()
    return net, one, other


def test_replayed_session_datagram_gets_no_response() -> None:
    net, one, other = after_large_write()
    dropped = one.statistics().dropped.get("repeated", 0)
    captured = [recorded(net, other.name, kind) for kind in (SegmentAck, Pull, Probe)]
    assert all(captured)
    for old in chain(*captured):
        for source in (other.address, THIRD_PARTY):
            assert responses_to(net, one, old, source) == []
    repeated = one.statistics().dropped["repeated"] - dropped
    assert repeated == 2 * sum(map(len, captured))


def test_forged_pull_does_not_block_the_real_member() -> None:
    net = VirtualNetwork()
    one, other = net.cluster(2)
    forger = net.puppet(other.name + "x")
    forger.name, forger.epoch = other.name, other.components.membership.me.epoch
    forger.sends(one, Pull(2**64 - 1, 1, one.store.summary()))
    net.cut([one.name], [other.name])
    one.map("m")["large"] = LARGE
    # The push is lost, so the data has to be pulled.
    net.run(0.5)
    net.heal()
    net.until(net.has_same_data, 10)
    assert one.statistics().dropped.get("stale", 0) == 0


def test_pull_from_a_previous_epoch_is_not_served() -> None:
    net, one, other = after_large_write()
    old = recorded(net, other.name, Pull)[-1]
    net.kill(other.name)
    net.peer(other.name, join=[one.address], address=other.address)
    net.until(net.has_same_data, 10)
    assert size(responses_to(net, one, old, THIRD_PARTY)) <= MAX_DATAGRAM


def test_table_sync_response_to_an_unadvertised_address_is_limited() -> None:
    net = VirtualNetwork()
    peer = net.peer("n0")
    friend = net.friend(peer)
    for number in range(250):
        friend.sends(peer, Claims((claim(f"m{number}"),)))
    request = frame(Buckets((b"01234567",) * BUCKETS))
    redirected = responses_to(net, peer, friend.datagram(peer, request), THIRD_PARTY)
    assert 0 < size(redirected) <= 2 * MAX_DATAGRAM
    direct = responses_to(net, peer, friend.datagram(peer, request), friend.address)
    assert size(direct) > 20 * MAX_DATAGRAM
