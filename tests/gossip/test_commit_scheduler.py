"""A member batches its commits, except those on which something depends."""

from __future__ import annotations

import pytest

from coterie.crdt import BoundedCounter
from coterie.gossip import Peer, Persist
from tests.gossip.virtual_network import VirtualNetwork, address_of


@pytest.fixture
def net():
    net = VirtualNetwork()
    net.peer("n0", recovered={})
    net.peer("n1", recovered={}, join=[address_of("n0")])
    net.until(net.has_converged, 30)
    net.run(5)
    return net


def committed(peer):
    return peer._components.persistence.committed_context


def write_steadily(net):
    """Write on n0 for a second, and yield whenever a write has had time to arrive."""
    for number in range(100):
        net.peers["n0"].map("m")["key"] = number
        net.run(0.01)
        yield


def test_writes_of_another_member_share_commits_and_wait_at_most_100_ms(net):
    reader = net.peers["n1"]
    history = [(reader.context(), committed(reader)) for _ in write_steadily(net)]
    assert len({saved.fingerprint() for _, saved in history}) <= 12
    for (seen, _), (_, saved) in zip(history, history[10:], strict=False):
        assert saved.covers(seen)
    net.run(0.15)
    assert committed(reader) == reader.context()


def test_own_writes_are_committed_with_their_push(net):
    for _ in write_steadily(net):
        assert committed(net.peers["n0"]).covers(net.peers["n1"].context())


def test_driver_that_never_confirms_gets_all_records_at_once(monkeypatch, request):
    monkeypatch.setattr(Peer, "confirm_persisted", lambda self, now: None)
    net = request.getfixturevalue("net")
    reader = net.peers["n1"]
    for _ in write_steadily(net):
        assert not reader.store.is_unsaved
        assert committed(reader) == reader.context()
    assert len(reader._components.persistence._unconfirmed) == 1


def test_bounded_counter_does_not_wait_for_the_scheduled_push(net):
    peer = net.peers["n0"]
    # Writes wait only after a burst has used up the unbatched datagrams.
    for number in range(200):
        peer.map("m")["key"] = number
        peer.flush(net.now)
        net.perform_effects(peer)
    assert peer.store.is_unsaved
    assert peer.next_wake > net.now
    with peer.store.batch():
        peer.open_value("stock", BoundedCounter).increment(5)
        peer.map("m")["key"] = "last"
    assert peer.next_wake == 0
    peer.wake(net.now)
    assert any(isinstance(effect, Persist) for effect in peer.effects())
    assert peer.next_wake > net.now


@pytest.mark.parametrize("stall", [0.3, 1.5])
def test_handoff_waits_for_the_commit_of_the_member_that_stays(net, stall):
    leaver, stayer = net.peers.values()
    stayer.commits.is_disk_busy = True
    leaver.map("m")["key"] = 1
    net.leave(leaver)
    net.run(stall)
    assert stayer.map("m")["key"] == 1
    assert leaver.phase == "leaving"
    stayer.commits.is_disk_busy = False
    net.until(lambda: leaver.phase == "left", 0.5)
    assert committed(stayer).covers(leaver.context())


def test_stalled_disk_of_one_member_does_not_delay_a_handoff(net):
    net.peer("n2", recovered={}, join=[address_of("n0")])
    net.until(net.has_converged, 30)
    leaver, stalled, _ = net.peers.values()
    stalled.commits.is_disk_busy = True
    leaver.map("m")["key"] = 1
    net.leave(leaver)
    net.until(lambda: leaver.phase == "left", 0.3)
