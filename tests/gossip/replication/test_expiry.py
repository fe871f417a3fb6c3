"""Members let entries with a time to live end by themselves, whatever their clocks say."""

from itertools import pairwise

import pytest

from coterie.crdt import LWWMap
from coterie.gossip.cluster_clock import EVEN_FOR
from coterie.gossip.effects import Trouble
from coterie.gossip.replication.expiry import ENDED_AT_ONCE, KEEP
from coterie.gossip.replication.range_sync_client import RANGE_KEYS
from tests.gossip.conversation import SECOND, WALL, Conversation, where


def joined(talk, *ahead):
    """Members whose clocks are so many seconds ahead."""
    peers = [
        talk.peer(f"n{i}", join=[where("n0")] if i else (), wall=WALL + each * SECOND)
        for i, each in enumerate(ahead)
    ]
    talk.until(talk.settled, 30)
    talk.run(15)
    return peers


def held(peers):
    return [len(peer.store.entries) for peer in peers]


def test_every_member_drops_an_entry_without_a_datagram_more():
    talk = Conversation()
    peers = joined(talk, 0, 0, 0)
    talk.run(20)
    before = talk.sent
    talk.run(20)
    idle = talk.sent - before
    peers[1].map("sessions").update({f"{number}": 1 for number in range(100)}, ttl=10)
    peers[1].set("s").add("x", ttl=10)
    talk.run(9)
    assert [len(peer.map("sessions")) for peer in peers] == [100] * 3
    before = talk.sent
    talk.run(20)
    assert held(peers) == [0, 0, 0]
    assert not any(peer.store.log or peer.store.ended or peer.names() for peer in peers)
    assert talk.sent - before <= idle + 3


def test_all_readers_are_told_when_it_ends():
    talk = Conversation()
    peers = joined(talk, 0, 0)
    peers[0].map("m").put("k", 1, ttl=5)
    talk.run(4.9)
    told = []
    for peer in peers:
        peer.store.on_change = told.append
    talk.run(0.05)
    assert told == []
    talk.run(0.2)
    assert len(told) == 2


def test_many_that_end_at_once_go_in_steps():
    talk = Conversation()
    (peer,) = joined(talk, 0)
    peer.map("m").update({f"{number}": 1 for number in range(5 * ENDED_AT_ONCE)}, ttl=1)
    talk.run(0.9)
    sizes = [len(peer.store.ends.at)]
    while peer.store.ends.at:
        talk.run(0.0005)
        sizes.append(len(peer.store.ends.at))
    assert max(a - b for a, b in pairwise(sizes)) == ENDED_AT_ONCE
    talk.run(1)
    assert held([peer]) == [0]


def test_clocks_that_differ_change_no_end():
    talk = Conversation()
    peers = joined(talk, 0, 40, -(10**6), 10**6)
    sessions = [peer.map("sessions") for peer in peers]
    for number, each in enumerate(sessions):
        each.put(f"{number}", 1, ttl=60)
    peers[0].map("settings").update({f"{number}": 1 for number in range(RANGE_KEYS)})
    talk.run(59)
    assert [len(each) for each in sessions] == [4] * 4
    assert talk.agreed()
    talk.run(2)
    assert [len(each) for each in sessions] == [0] * 4
    talk.run(EVEN_FOR / SECOND)
    assert held(peers) == [RANGE_KEYS] * 4
    assert not any(talk.effects(peer.name, Trouble) for peer in peers)


def test_a_clock_that_is_wrong_for_a_moment_ends_nothing():
    talk = Conversation()
    peers = joined(talk, 0, 0)
    peers[0].map("m").put("k", 1, ttl=1200)
    talk.run(1)
    for ahead in (7200, -7200):
        talk.ahead["n1"] = ahead * SECOND
        assert len(peers[1].map("m")) == (ahead < 0)
        talk.run(3)
        assert dict(peers[1].map("m")) == {"k": 1}  # the other clock tells
        talk.ahead["n1"] = 0
        talk.run(3)
        assert dict(peers[1].map("m")) == {"k": 1}


def test_a_machine_whose_clock_is_wrong_for_a_moment_loses_nothing_either():
    talk = Conversation()
    peers = joined(talk, 0, 0)
    peers[0].map("m").put("k", 1, ttl=1200)
    talk.run(700)
    talk.ahead.update({"n0": 7200 * SECOND, "n1": 7200 * SECOND})
    talk.run(500)
    assert [dict(peer.map("m")) for peer in peers] == [{}, {}]
    talk.ahead.clear()
    talk.run(1)
    assert [dict(peer.map("m")) for peer in peers] == [{}, {}]  # its time has passed
    peers[0].map("m").put("k", 1, ttl=1200)
    talk.run(620)
    talk.ahead.update({"n0": 7200 * SECOND, "n1": 7200 * SECOND})
    talk.run(300)
    assert [dict(peer.map("m")) for peer in peers] == [{}, {}]
    talk.ahead.clear()
    talk.run(1)
    assert [dict(peer.map("m")) for peer in peers] == [{"k": 1}] * 2


@pytest.mark.parametrize("others", [0, 1])
@pytest.mark.parametrize("ahead", [-7200, 7200])
def test_what_is_written_under_a_wrong_clock_lives_for_its_time(ahead, others):
    talk = Conversation()
    peers = joined(talk, *[0] * others, ahead)
    wrong = peers[-1]
    wrong.map("m").put("before", 1, ttl=60)
    wrong.set("s").add("x", ttl=60)
    talk.run(1)
    talk.ahead[f"n{others}"] = -ahead * SECOND  # it is set right
    wrong.map("m").put("after", 1, ttl=60)
    talk.run(5)
    assert [len(peer.map("m")) for peer in peers] == [2] * len(peers)
    talk.run(52)
    assert [len(peer.map("m")) + len(peer.set("s")) for peer in peers] == [3] * len(peers)
    talk.run(4)
    assert [len(peer.map("m")) + len(peer.set("s")) for peer in peers] == [0] * len(peers)


def test_what_was_written_by_a_sure_clock_that_was_wrong_lives_for_its_time():
    talk = Conversation()
    peers = joined(talk, -3600, 0)
    talk.run(EVEN_FOR / SECOND + 60)
    peers[1].map("m").put("k", 1, ttl=1800)
    talk.run(30)
    talk.ahead["n0"] = 3600 * SECOND  # it is set right
    talk.run(1740)
    assert [len(peer.map("m")) for peer in peers] == [1, 1]
    talk.run(90)
    assert [len(peer.map("m")) for peer in peers] == [0, 0]


def test_an_end_that_is_written_anew_replaces_no_later_write():
    talk = Conversation()
    peers = joined(talk, 0, 0)
    peers[1].map("m").put("k", "old", ttl=60)
    talk.run(1)
    talk.blocked = lambda one, other: True
    peers[0].map("m")["k"] = "new"
    talk.ahead["n1"] = -7200 * SECOND
    talk.run(5)
    assert peers[1].map("m")["k"] == "old"
    talk.blocked = lambda one, other: False
    talk.until(talk.agreed, 60)
    assert [peer.map("m")["k"] for peer in peers] == ["new", "new"]


def test_what_ended_is_kept_for_a_minute_for_members_that_are_away():
    talk = Conversation()
    peers = joined(talk, 0, 0, 0)
    talk.kill("n2")
    peers[0].map("m").put("k", "large" * 100, ttl=1)
    talk.run(KEEP / SECOND - 5)
    assert held(peers[:2]) == [1, 1]
    talk.run(10)
    assert held(peers[:2]) == [0, 0]
    assert [dict(peer.map("m")) for peer in peers[:2]] == [{}, {}]


def test_what_ended_while_a_member_was_down_is_never_shown_and_goes_when_its_clock_is_sure():
    talk = Conversation()
    peer = talk.peer("n0", recovered={})
    peer.map("m").update({"short": 1, "long": 1}, ttl=5)
    peer.map("m").put("long", 1, ttl=1000)
    talk.run(2)
    talk.kill("n0")
    assert any(b"short" in key for key in talk.disks["n0"])
    talk.run(10)
    again = talk.peer("n0", recovered=talk.disks["n0"])
    assert again.store.open("m", LWWMap).value == {"long": 1}
    talk.run(EVEN_FOR / SECOND - 1)
    assert held([again]) == [2]
    talk.run(KEEP / SECOND + 1)
    assert held([again]) == [1]
    assert not any(b"short" in key for key in talk.disks["n0"])


def test_a_member_that_starts_under_a_wrong_clock_loses_nothing_from_its_disk():
    talk = Conversation()
    peer = talk.peer("n0", recovered={})
    peer.map("m").put("k", 1, ttl=1000)
    talk.run(2)
    talk.kill("n0")
    talk.ahead["n0"] = 7200 * SECOND
    again = talk.peer("n0", recovered=talk.disks["n0"])
    talk.run(300)
    assert not again.map("m")
    talk.ahead["n0"] = 0
    assert dict(again.map("m")) == {"k": 1}


def test_a_wall_clock_that_is_set_ahead_hides_entries_at_once_and_drops_them_when_it_is_sure():
    talk = Conversation()
    (peer,) = joined(talk, 0)
    talk.run(EVEN_FOR / SECOND)
    peer.map("m").put("k", 1, ttl=3600)
    talk.run(12)
    talk.ahead["n0"] = 3600 * SECOND
    assert "k" not in peer.map("m")
    assert len(peer.map("m")) == 0
    talk.run(EVEN_FOR / SECOND - 1)
    assert held([peer]) == [1]
    talk.run(KEEP / SECOND + 1)
    assert held([peer]) == [0]


def test_a_wrong_clock_drops_no_name():
    talk = Conversation()
    peers = joined(talk, 0, 0)
    peers[0].counter("orders").increment()
    peers[0].expire("orders", 3600 * SECOND, talk.now)
    talk.run(1)
    for peer in peers:
        talk.ahead[peer.name] = 7200 * SECOND
    talk.run(30)
    talk.ahead.clear()
    talk.run(3500)
    assert [peer.names() for peer in peers] == [{"orders": "counter"}] * 2
    talk.run(120)
    assert [peer.names() for peer in peers] == [{}] * 2
