"""Tests for the deadlines of names: late writes, extensions, and drops in slices."""

from itertools import pairwise
from random import Random

import pytest

from coterie.crdt import GCounter
from coterie.gossip.replication.deadlines import DEADLINES_SECTION, MARKERS_SECTION, data_prefix
from coterie.gossip.replication.late_writes import MAX_DROPPED_KEYS_PER_SLICE
from coterie.gossip.timing import SECOND
from tests.gossip.virtual_network import VirtualNetwork, address_of


def expire(net, peer, name, seconds):
    peer.expire(name, None if seconds is None else round(seconds * SECOND), net.now)
    net.perform_effects(peer)


def count(net, peer, seconds=10):
    peer.counter("quota").increment()
    if peer.ttl("quota") is None:
        expire(net, peer, "quota", seconds)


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


def test_ttl_follows_the_deadline_on_all_members():
    net, (a, b, _) = nearly_expired()
    assert b.ttl("quota") == pytest.approx(SECOND, rel=0.01)
    assert b.ttl("other") is None
    expire(net, a, "quota", None)
    net.run(5)
    assert (b.ttl("quota"), values(net)) == (None, {1})


@pytest.mark.parametrize(
    "write",
    [
        lambda peer, _: peer.counter("name").increment(),
        lambda peer, _: peer.open_value("name", GCounter).increment(),
        lambda peer, item: peer.set("name").add(item),
        lambda peer, item: peer.register("name").set(item),
        lambda peer, item: peer.ormap("name").counter(item).increment(),
        lambda peer, item: peer.map("name").update({f"{item}{n}": n for n in range(450)}),
    ],
)
def test_late_write_of_any_type_expires_and_leaves_no_state(write):
    net, (a, b, c) = cluster()
    write(a, "early")
    expire(net, a, "name", 2)
    net.run(1)
    net.cut(["n0", "n1"], ["n2"])
    write(c, "late")
    net.run(1.5)
    net.heal()
    net.run(30)
    assert [peer.names() for peer in (a, b, c)] == [{}] * 3
    sections = DEADLINES_SECTION, MARKERS_SECTION
    assert not [key for key in b.store.entries if key.startswith(sections)]


@pytest.mark.parametrize("seconds", [2, 30])
def test_late_increment_does_not_count_in_the_next_window(seconds):
    net, (_, b, c) = nearly_expired()
    net.cut(["n0", "n1"], ["n2"])
    c.counter("quota").increment(100)
    net.run(seconds)
    count(net, b, 1000)
    net.heal()
    net.run(30)
    assert values(net) == {1}
    assert c.ttl("quota") is not None


def restart_with_unsent_increment(net, meanwhile):
    net.cut(["n0", "n1"], ["n2"])
    net.peers["n2"].counter("quota").increment(100)
    net.run(0.2)
    net.kill("n2")
    net.heal()
    meanwhile()
    net.run(60)
    net.peer("n2", join=[address_of("n0")], recovered=dict(net.disks["n2"]))
    net.run(30)


def test_unsent_increment_on_a_disk_expires():
    net, _ = nearly_expired()
    restart_with_unsent_increment(net, lambda: None)
    assert values(net) == {0}


@pytest.mark.parametrize("seconds", [None, 1000])
def test_unsent_increment_survives_a_cancelled_or_extended_deadline(seconds):
    net, (_, b, _) = nearly_expired()
    restart_with_unsent_increment(net, lambda: expire(net, b, "quota", seconds))
    assert values(net) == {101}


def test_stored_deadline_that_waits_for_a_trusted_clock_blocks_no_new_deadline():
    net, _ = nearly_expired(2)
    a, b = (net.peer(n, join=[address_of("n0")], recovered={**net.disks[n]}) for n in ("n0", "n1"))
    net.run(20)
    b.counter("new").increment()
    expire(net, b, "new", 1)
    net.run(3)
    assert [*a.names()] == ["quota"]
    net.run(600)
    assert not a.names()


def test_late_increment_of_a_killed_member_expires():
    net, peers = nearly_expired(5)
    net.cut(["n0", "n1", "n2"], ["n3", "n4"])
    peers[4].counter("quota").increment(100)
    net.run(0.2)
    net.kill("n4")
    net.run(1)
    assert values(net) == {0, 101}
    net.heal()
    net.run(30)
    assert values(net) == {0}


@pytest.mark.parametrize("elements", [1, 3 * MAX_DROPPED_KEYS_PER_SLICE])
def test_late_write_of_a_leaving_member_that_missed_the_marker_expires(elements):
    net, (a, _, c) = cluster()
    a.set("name").add("early")
    expire(net, a, "name", 2)
    net.run(1.99)
    net.cut(["n0", "n1"], ["n2"])
    net.run(0.02)
    net.heal()
    c.set("name").update(range(elements))
    assert c.ttl("name") == 0
    net.leave(c)
    net.until(lambda: c.phase == "left", 1)
    net.run(5)
    assert not a.names()


def test_write_that_overtakes_the_marker_survives():
    net, (_, b, c) = nearly_expired()
    net.blocked = lambda source, target: (source, target) == (address_of("n0"), address_of("n2"))
    net.run(1.01)
    b.counter("quota").increment(100)
    net.until(lambda: c.counter("quota").value >= 100, 5)
    net.heal()
    net.run(30)
    assert values(net) == {100}


@pytest.mark.parametrize("writer", ["n0", "n1"])
@pytest.mark.parametrize("elements", [1, 100])
def test_writes_that_precede_the_marker_in_a_pull_response_survive(writer, elements):
    net, (a, b, _) = cluster()
    a.set("name").add("early")
    expire(net, a, "name", 2)
    net.run(1)
    net.kill("n2")
    # A pull response lists a key at the position of its first missing update.
    a.set("name").update(range(elements))
    a.set("name").clear()
    a.set("name").add("early")
    a.map("other").update(dict.fromkeys(map(str, range(2000))))
    net.run(2)
    assert "name" not in b.names()
    net.peers[writer].set("name").update(range(elements))
    net.run(1)
    c = net.peer("n2", join=[address_of("n0")], recovered=dict(net.disks["n2"]))
    net.run(30)
    assert [set(peer.set("name")) for peer in (a, b, c)] == [set(range(elements))] * 3


def receive_write_before_marker(net, writer, receiver):
    """Deliver only a write of the next window, just before `receiver` takes over the drop."""
    net.cut(["n0", "n1"], ["n2"])
    net.run(5.9)
    writer.counter("quota").increment(100)
    keys = dict.fromkeys(writer.store.keys(data_prefix("quota")), ())
    for _, message in writer.store.encode_messages(keys, 1000):
        receiver.store.join(receiver.store.decode(message))
    assert receiver.counter("quota").value == 101


def test_takeover_waits_for_the_marker_that_a_write_has_overtaken():
    net, (_, b, c) = nearly_expired()
    receive_write_before_marker(net, b, c)
    net.run(0.3)
    net.heal()
    net.run(30)
    assert values(net) == {100}


def test_takeover_does_not_wait_forever_for_a_missing_update():
    net, (_, b, c) = nearly_expired()
    receive_write_before_marker(net, b, c)
    net.run(5)
    assert not c.names()


def test_write_of_a_member_that_never_knew_the_deadline_keeps_its_own_deadline():
    net, (a, _, c) = cluster()
    net.cut(["n0", "n1"], ["n2"])
    count(net, c, 60)
    net.run(1)
    count(net, a, 2)
    net.run(10)
    net.heal()
    net.run(30)
    assert values(net) == {1}
    net.run(30)
    assert values(net) == {0}


@pytest.mark.parametrize("seed", range(5))
def test_busy_name_loses_no_new_write_and_keeps_no_old_write(seed):
    net, peers = cluster(4, seed=seed, delay=0.02)
    net.loss, net.jitter, random = 0.15, 0.03, Random(seed)
    peers[0].set("name").add("first")
    expire(net, peers[0], "name", 5)
    net.run(4.8)
    assert all(peer.ttl("name") is not None for peer in peers)
    survivors = set()
    for number in range(150):
        peer = random.choice(peers)
        if peer.ttl("name") is None:
            survivors.add(number)
        peer.set("name").add(number)
        net.run(0.005)
    net.loss = 0
    net.run(20)
    assert 0 < len(survivors) < 150
    assert [set(peer.set("name")) for peer in peers] == [survivors] * 4


def test_expire_tolerates_an_expiry_between_the_write_and_ttl():
    net, (a, b, _) = nearly_expired()
    b.counter("quota").increment()
    net.run(1.1)
    assert a.ttl("quota") is b.ttl("quota") is None
    expire(net, b, "quota", 10)
    assert b.ttl("quota") is None
    with pytest.raises(KeyError):
        expire(net, a, "quota", 10)
    net.run(3)
    with pytest.raises(KeyError):
        expire(net, b, "quota", 10)


@pytest.mark.parametrize(("names", "entries"), [(1, 1000), (1000, 1)])
def test_expired_names_are_dropped_in_slices(names, entries):
    net, (peer,) = cluster(1)
    for name in map(str, range(names)):
        peer.map(name).update(dict.fromkeys(map(str, range(entries))))
        expire(net, peer, name, 1)
    sizes = [peer.store.count()]
    while sizes[-1]:
        net.step()
        sizes.append(peer.store.count())
    assert max(a - b for a, b in pairwise(sizes)) <= MAX_DROPPED_KEYS_PER_SLICE + 1
