"""The link emulator delays, paces, drops and routes packets. These tests use no real time."""

import socket

import pytest

from coterie.bench.link_emulator import Direction, Link, Router

# A packet of 1,000 bytes takes 1 ms to transmit and 50 ms to propagate.
LINK = Link(rtt_ms=100, mbit_per_second=8, buffer_ms=4.5)

NEAR, NEIGHBOR, FAR, UNKNOWN = map(socket.inet_aton, "10.0.0.1 10.0.0.2 10.0.1.1 10.0.2.1".split())
SITES = {NEAR: 0, NEIGHBOR: 0, FAR: 1}


def packet(number=0, size=1000, source=NEAR, target=FAR, protocol=socket.IPPROTO_UDP):
    header = b"\x45" + bytes(8) + bytes([protocol]) + bytes(2) + source + target
    return header + number.to_bytes(size - len(header))


def drain(link):
    """Return the arrival time and content of every packet on `link`."""
    arrivals = []
    while (at := link.next_arrival) is not None:
        arrivals += [(at, each) for each in link.receive(at)]
    return arrivals


def test_packet_arrives_after_transmission_and_half_a_round_trip():
    direction = Direction(LINK)
    direction.send(packet(), 7.0)
    assert list(direction.receive(7.0509)) == []
    assert list(direction.receive(7.0511)) == [packet()]
    assert direction.next_arrival is None


def test_burst_is_paced_by_packet_size_and_stays_in_order():
    direction = Direction(LINK)
    burst = [packet(0, 1500), packet(1, 500), packet(2, 1000)]
    for each in burst:
        direction.send(each, 0.0)
    times, packets = zip(*drain(direction), strict=True)
    assert times == pytest.approx([0.0515, 0.052, 0.053])
    assert list(packets) == burst


def test_idle_link_earns_no_credit():
    direction = Direction(LINK)
    for now in (0.0, 5.0, 5.0):
        direction.send(packet(), now)
    assert [at for at, _ in drain(direction)] == pytest.approx([0.051, 5.051, 5.052])


def test_full_queue_drops_the_tail_until_it_drains():
    direction = Direction(LINK)
    for number in range(10):
        direction.send(packet(number), 0.0)
    direction.send(packet(10), 0.001)
    direction.send(packet(11), 0.001)
    assert [each for _, each in drain(direction)] == [packet(n) for n in (0, 1, 2, 3, 4, 10)]


def test_overloaded_link_delivers_its_bandwidth():
    direction = Direction(LINK)
    for number in range(4000):
        direction.send(packet(), number / 4000)
    delivered = sum(len(each) for _, each in drain(direction))
    assert delivered == pytest.approx(1_000_000, rel=0.01)


def test_offered_bytes_include_dropped_packets_by_protocol():
    direction = Direction(LINK)
    for _ in range(10):
        direction.send(packet(), 0.0)
    direction.send(packet(size=40, protocol=socket.IPPROTO_TCP), 0.0)
    assert direction.offered_bytes == {socket.IPPROTO_UDP: 10_000, socket.IPPROTO_TCP: 40}


def test_hosts_of_a_site_share_one_direction_of_the_link():
    router = Router(LINK, SITES)
    for source, target in (NEAR, FAR), (NEIGHBOR, FAR), (FAR, NEAR):
        router.send(packet(source=source, target=target), 0.0)
    times = {each[12:16]: at for at, each in drain(router)}
    assert times == pytest.approx({NEAR: 0.051, NEIGHBOR: 0.052, FAR: 0.051})


def test_traffic_within_a_site_bypasses_the_link():
    router = Router(LINK, SITES)
    router.send(packet(target=NEIGHBOR), 0.0)
    assert router.receive(0.0) == [packet(target=NEIGHBOR)]
    assert router.receive(1.0) == []
    assert not router.directions[0].offered_bytes


@pytest.mark.parametrize(
    "unroutable",
    [b"", packet()[:19], b"\x60" + packet()[1:], packet(target=UNKNOWN), packet(source=UNKNOWN)],
    ids=["empty", "truncated", "IPv6", "unknown target", "unknown source"],
)
def test_unroutable_packet_is_dropped(unroutable):
    router = Router(LINK, SITES)
    router.send(unroutable, 0.0)
    assert router.receive(1.0) == []
