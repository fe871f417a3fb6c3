"""A steady flow needs few acks, and no data waits for a delayed ack."""

from coterie.gossip.wire.messages import SegmentAck, encode
from coterie.gossip.wire.user_messages import RpcResponse
from tests.gossip.virtual_network import VirtualNetwork


def quiet_pair():
    net = VirtualNetwork()
    peers = net.cluster(2)
    net.run(5)
    net.capturing = True
    return net, *peers


def send(net, peer, name, size=500):
    """Send a message that its receiver ignores, let 20 ms pass, and return the transfer."""
    transport, member = peer.components.transport, peer.components.membership.get(name)
    transfer = transport.transfer(member, [encode(RpcResponse(1, bytes(size)))])
    transport.flush(net.now)
    net.perform_effects(peer)
    net.run(0.02)
    return transfer


def start_flow(net, peer, name):
    """Send until the first ack is delayed."""
    assert any(send(net, peer, name).is_active for _ in range(6))


def count_separate_acks(net):
    return sum([*map(type, net.wiretap.open(each).messages)] == [SegmentAck] for each in net.wire)


def test_short_exchange_is_acknowledged_immediately():
    net, first, _ = quiet_pair()
    assert not any(send(net, first, "n1").is_active for _ in range(3))


def test_steady_flow_needs_few_acks_and_no_retransmission():
    net, first, _ = quiet_pair()
    transfers = [send(net, first, "n1") for _ in range(43)]
    assert transfers[-1].is_active
    net.run(1)
    assert not any(transfer.is_active for transfer in transfers)
    assert count_separate_acks(net) <= 13
    assert first.statistics().retransmitted_datagrams == 0
    assert first.statistics().links["n1"].rtt < 0.002


def test_acks_travel_with_data_in_the_other_direction():
    net, first, second = quiet_pair()
    for _ in range(20):
        send(net, first, "n1")
        send(net, second, "n0")
    assert count_separate_acks(net) <= 8


def test_burst_does_not_wait_for_a_delayed_ack():
    net, first, _ = quiet_pair()
    start_flow(net, first, "n1")
    assert all(send(net, first, "n1", size).is_sent for size in (500, 500, 2500, 3000, 50_000))


def test_loss_is_reported_immediately_and_suspends_delayed_acks():
    net, first, _ = quiet_pair()
    start_flow(net, first, "n1")
    net.loss = 1.0
    lost = send(net, first, "n1")
    net.loss = 0.0
    send(net, first, "n1")
    assert not lost.is_active
    assert not send(net, first, "n1").is_active
