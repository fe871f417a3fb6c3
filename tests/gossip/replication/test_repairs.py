"""Members that have seen the same changes and have other data find it out, and repair it."""

from coterie.gossip.effects import Trouble
from coterie.gossip.replication.push_pull import REPAIR_AFTER
from coterie.gossip.replication.range_sync_client import RANGE_KEYS
from coterie.gossip.timing import SECOND
from tests.gossip.conversation import Conversation


def damage(peer, change):
    """What a bad disk or a bad memory does: no event tells of it."""
    key = next(key for key in peer.store.entries if b"k0100" in key)
    if change is None:
        del peer.store.entries[key]
    else:
        ((stamp, replica, counter, _),) = peer.store.entries[key]
        peer.store.entries[key] = ((stamp, replica, counter, change),)
    peer.store.order.forget()
    peer.store.hashes.changed[key] = None
    peer.store.version += 1


def agreed(talk, count=3):
    peers = talk.cluster(count)
    peers[0].map("m").update({f"k{number:04}": 1 for number in range(4 * RANGE_KEYS)})
    talk.until(lambda: talk.settled() and talk.agreed(), 60)
    talk.run(5)
    return peers


def test_a_lost_entry_comes_back():
    talk = Conversation()
    peers = agreed(talk)
    damage(peers[1], None)
    assert "k0100" not in peers[1].map("m")
    assert not talk.agreed()
    took = talk.until(talk.agreed, 60)
    assert took > REPAIR_AFTER / SECOND
    assert all(peer.map("m")["k0100"] == 1 for peer in peers)
    assert [peer.store.comparer.repaired for peer in peers] == [0, 1, 0]
    talk.run(1)
    told = [[trouble.kind for trouble in talk.effects(f"n{i}", Trouble)] for i in range(3)]
    assert told == [[], ["repaired"], []]


def test_of_two_values_of_one_write_all_take_the_same():
    talk = Conversation()
    peers = agreed(talk)
    damage(peers[1], 7)
    talk.until(talk.agreed, 60)
    assert len({peer.map("m")["k0100"] for peer in peers}) == 1


def test_news_is_no_damage():
    talk = Conversation()
    peers = agreed(talk)
    for number in range(100):
        peers[number % 3].map("m")["k0100"] = number
        peers[(number + 1) % 3].set("s").add(number)
        talk.run(0.5)
    talk.run(30)
    assert talk.agreed()
    assert not any(peer.store.comparer.repaired for peer in peers)


def test_a_comparison_on_demand_finds_what_the_hashes_did_not_notice():
    talk = Conversation()
    peers = agreed(talk)
    del peers[1].store.entries[next(key for key in peers[1].store.entries if b"k0100" in key)]
    peers[1].store.order.forget()
    talk.run(3 * REPAIR_AFTER / SECOND)
    assert "k0100" not in peers[1].map("m"), "its hash is still that of before"
    assert peers[1].verify("n0", talk.now)
    assert not peers[1].verify("n2", talk.now), "one after the other"
    talk.until(lambda: not peers[1].is_comparing, 10)
    assert peers[1].map("m")["k0100"] == 1
    assert (peers[1].store.comparer.repaired, peers[1].store.comparer.compared) == (1, 1)
    assert peers[0].verify("n1", talk.now)
    talk.until(lambda: not peers[0].is_comparing, 10)
    assert (peers[0].store.comparer.repaired, peers[0].store.comparer.compared) == (0, 1)
    assert not peers[0].verify("nobody", talk.now)
