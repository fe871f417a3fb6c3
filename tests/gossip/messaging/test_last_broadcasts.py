"""A leaving member resends its latest small broadcasts with the notices of its leave."""

import pytest

from coterie.gossip import UserEventsLost
from coterie.gossip.messaging.broadcasts import MAX_RESENT_BYTES
from tests.gossip.messaging.clusters import make_cluster
from tests.gossip.virtual_network import SECOND, address_of


def drop_datagrams(net, *, after=0.0):
    """Schedule an outage of 0.1 s that begins in `after` seconds."""
    start = net.now + after * SECOND
    net.blocked = lambda *_: start <= net.now < start + SECOND // 10


def leave(net, peer):
    """Make `peer` leave and exit, and return the nanoseconds and the bytes that it needed."""
    began_at = net.now
    bytes_before = peer.components.outbox.bytes
    net.leave(peer)
    while peer.phase != "left":
        net.step()
    net.kill(peer.name)
    return net.now - began_at, peer.components.outbox.bytes - bytes_before


@pytest.mark.parametrize(("members", "count"), [(2, 1), (2, 100), (5, 10)])
@pytest.mark.parametrize("outage_at", [-0.099, 0, 0.001])
@pytest.mark.parametrize("leave_at", [0, 0.101, 0.2, 1.1])
def test_last_broadcasts_survive_short_outage(members, count, outage_at, leave_at):
    net, (sender, *receivers) = make_cluster(members)
    drop_datagrams(net, after=outage_at)
    for number in range(count):
        net.broadcast(sender, "bye", number)
    net.run(leave_at)
    leave(net, sender)
    net.run(2)
    for receiver in receivers:
        assert net.received(receiver.name) == [("n0", number) for number in range(count)]


def test_new_member_gets_only_the_broadcasts_since_it_joined():
    net, (sender,) = make_cluster(1)
    net.broadcast(sender, "bye", "before")
    net.peer("n1", join=[address_of("n0")])
    net.run(0.01)
    drop_datagrams(net)
    net.broadcast(sender, "bye", "after")
    leave(net, sender)
    net.run(10)
    assert net.received("n1") == [("n0", "after")]
    assert net.effects("n1", UserEventsLost) == []


@pytest.mark.parametrize(("age", "max_bytes"), [(0.5, 1.5 * MAX_RESENT_BYTES), (61, 100)])
def test_resending_takes_no_time_and_limited_traffic(age, max_bytes):
    def leave_after(count):
        net, (sender, _) = make_cluster(2)
        for _ in range(count):
            net.broadcast(sender, "bye", bytes(200))
        net.run(age)
        return leave(net, sender)

    usual_duration, usual_bytes = leave_after(0)
    duration, sent_bytes = leave_after(100)
    assert duration == usual_duration
    assert sent_bytes - usual_bytes < max_bytes
