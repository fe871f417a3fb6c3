"""Members of one host use large datagrams, but only while the path carries them."""

from random import Random

import pytest

from coterie.gossip import Address
from coterie.gossip.wire.envelope import MAX_DATAGRAM, MAX_LOCAL_DATAGRAM
from tests.gossip.virtual_network import VirtualNetwork

MACOS_LIMIT = 9216


class Pair(VirtualNetwork):
    """Two members, and a path that drops datagrams above `limit`."""

    def __init__(self, hosts=("127.0.0.1", "127.0.0.1"), **options):
        super().__init__(**options)
        self.limit = MAX_LOCAL_DATAGRAM
        self.sizes = []
        self.writer = self.peer("a", address=Address(hosts[0], 1))
        self.reader = self.peer("b", address=Address(hosts[1], 2), join=[self.writer.address])
        self.run(5)

    def _transmit_datagram(self, transmit, source):
        self.sizes.append(len(transmit.datagram))
        if len(transmit.datagram) <= self.limit:
            super()._transmit_datagram(transmit, source)

    def replicate(self, count=1, size=100_000):
        """Replicate `count` values, and return the sizes of the datagrams that this takes."""
        self.sizes = []
        for _ in range(count):
            self.writer.map("m")["key"] = value = Random(self.now).randbytes(size)
            self.until(lambda value=value: self.reader.map("m").get("key") == value, 2)
        return self.sizes


@pytest.mark.parametrize(
    "hosts", [("127.0.0.1", "127.0.0.2"), ("::1", "::1"), ("192.0.2.1", "192.0.2.1")]
)
def test_large_value_takes_few_datagrams_within_a_host(hosts):
    pair = Pair(hosts)
    # The first value takes ordinary datagrams until an ack and the path probes have returned.
    assert len(pair.replicate()) < 50
    assert len(pair.replicate()) < 12


def test_datagrams_between_hosts_stay_small():
    assert max(Pair(("192.0.2.1", "192.0.2.2")).replicate(3)) <= MAX_DATAGRAM


def test_long_link_behind_a_loopback_address_is_not_probed():
    assert max(Pair(delay=0.02).replicate(3)) <= MAX_DATAGRAM


def test_cluster_without_large_data_sends_no_path_probe():
    pair = Pair()
    pair.run(120)
    assert max(pair.sizes + pair.replicate(20, size=100)) <= MAX_DATAGRAM


def test_slow_probe_does_not_enable_large_datagrams():
    pair = Pair()
    pair.delay_between = lambda *_: 0.1 if pair.sizes[-1] > MAX_DATAGRAM else 0.0005
    assert 0 < sum(size > MAX_DATAGRAM for size in pair.replicate(10)) < 6


@pytest.mark.parametrize("limit", [MAX_DATAGRAM, MACOS_LIMIT])
def test_narrow_path_loses_only_a_few_probes(limit):
    pair = Pair()
    pair.limit = limit
    sizes = pair.replicate(40, size=30_000)
    assert 0 < sum(size > limit for size in sizes) < 8
    assert sum(limit / 2 < size <= limit for size in sizes) > 100
    assert pair.writer.statistics().lost_datagrams == 0


@pytest.mark.parametrize("limit", [MAX_DATAGRAM, MACOS_LIMIT])
def test_sender_falls_back_from_a_black_hole_and_recovers(limit):
    pair = Pair()
    pair.replicate(2)
    pair.limit = limit
    pair.replicate(3)
    lost = pair.writer.statistics().lost_datagrams
    pair.replicate(3)
    assert pair.writer.statistics().lost_datagrams == lost > 0
    pair.limit = MAX_LOCAL_DATAGRAM
    pair.run(10)
    pair.replicate()
    assert len(pair.replicate()) < 12


def test_new_sender_does_not_reuse_the_stream_positions_of_large_datagrams():
    pair = Pair()
    pair.replicate(20)
    # After a one-sided failure, the reader still has its position in the previous stream.
    pair.writer.components.transport._drop_sender("b")
    assert sum(pair.replicate()) < 200_000


def test_large_datagrams_continue_in_a_session_that_needs_an_introduction():
    pair = Pair()
    pair.replicate(2)
    components = pair.writer.components
    components.outbox.introduce_again(components.membership.get("b"))
    assert len(pair.replicate()) < 12


def test_link_that_has_just_become_slow_is_not_probed():
    pair = Pair()
    pair.delay_between = lambda *_: 0.06
    assert max(pair.replicate(size=30_000)) <= MAX_DATAGRAM
