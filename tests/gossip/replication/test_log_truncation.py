"""The log is cut where all have seen it; a member that lacks what was cut compares all keys."""

from dataclasses import replace
from unittest.mock import ANY

import pytest

from coterie.gossip import Timing
from coterie.gossip.replication.range_sync_client import RANGE_KEYS
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.key_ranges import pack_bounds
from coterie.gossip.wire.messages import Compare, Compared, Delta, Fetch, Pull, Section
from tests.gossip.conversation import Conversation


def logged(peer):
    return sum(map(len, peer.store.log.values()))


def test_a_log_has_only_what_some_have_not_seen():
    talk = Conversation()
    peers = talk.cluster(4)
    for number in range(200):
        peers[number % 4].map("m")["key"] = number
        peers[number % 4].set("s").add(number)
        peers[number % 4].set("s").remove(number)
        talk.run(0.05)
    assert max(map(logged, peers)) < 300
    talk.run(10)
    assert talk.agreed()
    for peer in peers:
        assert (logged(peer), len(peer.store.entries), len(peer.store.removals)) == (0, 1, 0)


def test_deleted_entries_leave_nothing_behind():
    talk = Conversation()
    peers = talk.cluster(3)
    peers[0].map("m").update(dict.fromkeys(map(str, range(100)), 1))
    peers[1].counter("c").increment(5)
    talk.run(5)
    for number in range(100):
        del peers[2].map("m")[str(number)]
    peers[2].counter("c").reset()
    talk.run(10)
    assert all(not peer.store.entries and not logged(peer) for peer in peers)
    peers[1].counter("c").increment(2)
    talk.run(5)
    assert [peer.counter("c").value for peer in peers] == [2, 2, 2]


@pytest.mark.parametrize("restarts", [False, True])
def test_what_is_deleted_before_a_newcomer_compares_leaves_nothing_behind_there(restarts):
    talk = Conversation()
    first, *_ = peers = talk.cluster(2)
    first.map("m").update({"kept": 1, "secret": 2})
    first.set("s").add("secret")
    first.counter("secret").increment()
    talk.until(lambda: talk.agreed() and not any(map(logged, peers)), 60)
    talk.cut(["n0", "new"], ["n1"])  # so that the deletes are not stable yet
    del first.map("m")["secret"]
    first.set("s").remove("secret")
    first.drop("secret")
    newcomer = talk.peer("new", join=[first.address], recovered={})
    talk.until(lambda: newcomer.digest() == first.digest(), 60)
    talk.run(5)
    assert sum(b"secret" in key for key in talk.disks["new"]) == 3, "n1 has not heard of them"
    if restarts:
        newcomer = talk.peer("new", join=[first.address], recovered=dict(talk.disks["new"]))
    talk.heal()
    talk.until(lambda: talk.settled() and talk.agreed(), 60)
    talk.run(10)
    assert not [key for key, value in talk.disks["new"].items() if b"secret" in key + value]
    assert (len(newcomer.store.entries), newcomer.store.removals) == (1, {})


def test_a_member_alone_keeps_no_log():
    talk = Conversation()
    peer = talk.peer("n0")
    for number in range(3000):
        peer.counter("c").increment()
        if number % 100 == 0:
            talk.run(0.1)
    talk.run(2)
    assert logged(peer) == 0


@pytest.mark.parametrize("loss", [0.0, 0.2])
def test_a_newcomer_gets_what_is_in_no_log_any_more(loss):
    talk = Conversation()
    peers = talk.cluster(3)
    for number in range(3000):
        peers[number % 3].map("m")[f"{number:05}"] = number
    peers[0].counter("c").increment(7)
    talk.until(lambda: talk.agreed() and not any(map(logged, peers)), 60)
    talk.loss = loss
    newcomer = talk.peer("new", join=[peers[0].address])
    peers[1].map("m")["late"] = 1
    talk.until(lambda: talk.settled() and talk.agreed(), 60)
    assert len(newcomer.map("m")) == 3001
    assert newcomer.counter("c").value == 7
    assert newcomer.store.comparer.progress is None
    talk.run(10)
    assert not newcomer.store.extra
    assert not any(map(logged, peers))


def test_what_is_equal_costs_a_hash_for_each_range():
    talk = Conversation()
    peers = talk.cluster(2)
    peers[0].map("m").update({f"{number:05}": "x" * 100 for number in range(64 * RANGE_KEYS)})
    talk.until(lambda: talk.agreed() and not any(map(logged, peers)), 60)
    talk.cut(["n0"], ["n1"])
    peers[1].map("m")["00100"] = "new"
    talk.run(5)
    while peers[1].store.cut(peers[1].store.context.copy()):  # as after a long time apart
        pass
    talk.listening = True
    talk.heal()
    talk.until(talk.agreed, 60)
    assert peers[0].map("m")["00100"] == "new"
    assert any(isinstance(message, Section) for _, message in talk.overheard())
    assert sum(map(len, talk.wire)) < 40_000, "one range, of 64, with 8 KB each"


def test_after_a_long_absence_nothing_removed_comes_back_and_nothing_own_is_lost():
    talk = Conversation(timing=replace(Timing.lan(), horizon_events=50))
    peers = talk.cluster(3)
    peers[0].set("s").add("removed")
    peers[0].map("m").update({"old": 1, "kept": 1})
    peers[2].counter("c").increment(3)
    talk.run(5)
    talk.cut(["n0", "n1"], ["n2"])
    peers[2].set("s").add("own")
    peers[2].map("m")["kept"] = 2
    peers[2].counter("c").increment()
    peers[0].set("s").remove("removed")
    del peers[0].map("m")["old"]
    for number in range(200):
        peers[number % 2].counter("c").increment()
        talk.run(0.1)
    talk.run(30)
    assert logged(peers[0]) == 0, "n2 is not waited for any more"
    talk.heal()
    talk.until(lambda: talk.settled() and talk.agreed(), 60)
    for peer in peers:
        assert peer.set("s").value == {"own"}
        assert peer.map("m").value == {"kept": 2}
        assert peer.counter("c").value == 204


def test_a_silent_member_is_waited_for():
    talk = Conversation()
    peers = talk.cluster(3)
    talk.kill("n2")
    talk.run(10)
    peers[0].set("s").add("x")
    talk.run(20)
    assert logged(peers[0]) == 1


def test_a_comparison_is_answered_once_and_only_to_a_member():
    talk = Conversation()
    peer = talk.peer("n0")
    friend = talk.friend(peer)
    peer.set("s").add("x")
    talk.run(0.1)
    friend.heard(Delta)
    stranger = talk.puppet("stranger")
    everything = pack_bounds([b"", b""])
    for request, answer in (
        (Compare(5, pack_bounds([b""]), bytes(8)), Compared(5, b"\0", ANY)),
        (Fetch(6, 32, everything, b"\0", b""), Section(6, 1, 0, b"", b"", b"", ANY)),
    ):
        friend.says(peer, request)
        talk.run(0.01)
        friend.expects(answer)
        friend.says(peer, request)
        stranger.says(peer, request)
        talk.run(0.01)
        assert friend.heard(type(answer)) == []
        assert stranger.heard(type(answer)) == []


def test_a_section_that_nobody_asked_for_changes_nothing():
    talk = Conversation()
    peer = talk.peer("n0")
    friend = talk.friend(peer)
    peer.set("s").add("x")
    talk.run(0.1)
    nothing = peer.store.summary()
    friend.says(peer, Section(1, 1, 0, b"", b"", b"", nothing))
    friend.says(peer, Compared(1, b"\1", nothing))
    friend.says(peer, Pull(0, 1, nothing))
    talk.run(0.1)
    assert "x" in peer.set("s")


def test_a_newcomer_gets_everything_while_others_write_without_a_pause():
    talk = Conversation()
    peers = talk.cluster(2)
    peers[0].map("m").update({f"old{number:04}": 1 for number in range(1000)})
    talk.until(lambda: talk.agreed() and not any(map(logged, peers)), 60)
    newcomer = talk.peer("new", join=[peers[0].address])
    for part in range(15):
        peers[0].map("m").update({f"new{part}/{number:04}": 1 for number in range(1200)})
        talk.run(0.02)
    assert sum(key.startswith("old") for key in newcomer.map("m")) == 1000


def test_a_member_that_starts_anew_during_a_comparison_is_another_one():
    talk = Conversation()
    peers = talk.cluster(2)
    peers[0].map("m").update({f"{number:05}": 1 for number in range(5000)})
    talk.until(lambda: talk.agreed() and not any(map(logged, peers)), 60)
    newcomer = talk.peer("new", join=[peers[0].address])
    while not (
        newcomer.store.comparer.progress and newcomer._replication.comparisons._progress.done
    ):
        talk._step()
    source = newcomer._replication.comparisons._with
    (other,) = {"n0", "n1"} - {source}
    talk.kill(source)
    again = talk.peer(source, join=[talk.peers[other].address])
    talk.until(lambda: talk.settled() and talk.agreed(), 60)
    assert len(newcomer.map("m")) == len(again.map("m")) == 5000


def test_programs_that_run_for_moments_keep_no_log():
    records = {}
    for boot in range(5):
        talk = Conversation()
        peer = talk.peer("n0", recovered=dict(records))
        talk.run(0.01)
        assert logged(peer) == 0, boot
        for number in range(100):
            peer.map("m")["key"] = number
        talk.run(0.01)
        records = talk.disks["n0"]
    assert 0 < len(records) < 150


def test_a_member_behind_a_firewall_that_rejects_is_waited_for():
    talk = Conversation()
    talk.refuses = True
    peers = talk.cluster(3)
    peers[2].counter("c").increment(7)
    talk.run(5)
    talk.cut(["n0", "n1"], ["n2"])
    talk.run(30)
    peers[0].counter("c").reset()
    talk.run(30)
    peers[2].counter("c").increment(2)
    assert logged(peers[0]), "the reset has to reach n2"
    talk.heal()
    talk.until(lambda: talk.settled() and talk.agreed(), 60)
    assert [peer.counter("c").value for peer in peers] == [2, 2, 2]


def test_a_member_beyond_the_horizon_is_not_waited_for():
    talk = Conversation(timing=replace(Timing.lan(), horizon=60 * SECOND))
    peers = talk.cluster(3)
    talk.cut(["n0", "n1"], ["n2"])
    talk.run(30)
    peers[0].set("s").add("x")
    talk.run(20)
    assert logged(peers[0])
    talk.run(60)
    peers[0].set("s").add("y")
    talk.run(5)
    assert logged(peers[0]) == 0
