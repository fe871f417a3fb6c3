"""A comparison of all keys costs little, and is exact while both members go on writing."""

import pytest

from coterie.crdt import CausalContext
from coterie.crdt.codec import encode
from coterie.crdt.fragment import Fragment
from coterie.crdt.store_format import STORE
from coterie.gossip.replication import range_hashes
from coterie.gossip.replication import range_sync_client as comparisons
from coterie.gossip.replication.range_sync_client import FEW_KEYS, RANGE_KEYS, ROUNDS, Comparisons
from coterie.gossip.replication.range_sync_server import Differences, pack_bits
from coterie.gossip.timing import MILLISECOND
from coterie.gossip.wire.key_ranges import pack_bounds
from coterie.gossip.wire.messages import (
    Compare,
    Delta,
    Fetch,
    Piece,
    Section,
)
from tests.gossip.conversation import Conversation
from tests.gossip.frames import frame

MANY = 3 * FEW_KEYS


def apart(count, size=8):
    """Two members with the same entries; they do not reach each other, and n1 has no log."""
    talk = Conversation()
    peers = talk.cluster(2)
    peers[0].map("m").update({f"{number:05}": "x" * size for number in range(count)})
    talk.until(lambda: talk.agreed() and not any(peer.store.log for peer in peers), 60)
    talk.run(5)
    talk.cut(["n0"], ["n1"])
    return talk, *(peer.map("m") for peer in peers)


def meet(talk):
    """They reach each other again, after so long that n1 has cut its log; returns the messages."""
    talk.run(5)
    store = talk.peers["n1"].store
    while store.cut(store.context.copy()):
        pass
    talk.listening = True
    talk.heal()
    talk.until(talk.agreed, 60)
    return [message for _, message in talk.overheard()]


def test_few_large_entries_that_differ_cost_less_than_twice_their_bytes():
    talk, ours, theirs = apart(100 * RANGE_KEYS)
    theirs.update({f"{number:05}": "y" * 1000 for number in range(0, 100 * RANGE_KEYS, 480)})
    said = meet(talk)
    assert [type(message) for message in said].count(Section) == 10, "one for each difference"
    sizes = [len(frame(message)) for message in said if isinstance(message, Piece | Section)]
    assert sum(sizes) < 2 * 10 * 1000
    assert ours.value == theirs.value


def test_few_entries_need_no_hashes_of_ranges():
    talk, ours, theirs = apart(100)
    theirs["00050"] = "new"
    del theirs["00051"]
    kinds = [type(message) for message in meet(talk)]
    assert [kinds.count(kind) for kind in (Compare, Fetch, Section)] == [0, 1, 3]
    assert (ours["00050"], "00051" in ours, len(ours)) == ("new", False, 99)


def test_a_range_of_which_much_is_lacking_travels_as_one_section():
    talk, ours, theirs = apart(10)
    theirs.update({f"new-{number:05}": "x" * 16 for number in range(2000)})
    kinds = [type(message) for message in meet(talk)]
    assert kinds.count(Section) <= 4 < 30 <= kinds.count(Piece), "45 sections would fill datagrams"
    assert ours.value == theirs.value
    assert len(talk.peers["n1"]._chunks._kept) == 1, "that of the last answer"
    talk.run(30)
    assert not talk.peers["n1"]._chunks._kept, "its sender does not keep it for ever"


def test_a_newcomer_has_on_disk_what_the_writer_has():
    talk = Conversation()
    writer = talk.peer("n0", recovered={})
    writer.map("m").update({f"{number:05}": number for number in range(3000)})
    talk.run(60)
    while writer.store.cut(writer.store.context.copy()):
        pass
    talk.peer("n1", join=[writer.address], recovered={})
    talk.until(talk.agreed, 60)
    talk.run(5)
    there, here = (
        {key: value for key, value in talk.disks[name].items() if key.startswith(b"dk")}
        for name in ("n0", "n1")
    )
    assert len(here) >= 3000
    assert here == there


@pytest.mark.parametrize("count", [90, 900])
@pytest.mark.parametrize("faults", [{}, {"loss": 0.1, "duplicate": 0.1, "jitter": 0.002}])
def test_what_changes_meanwhile_is_neither_lost_nor_taken_back(count, faults, monkeypatch):
    monkeypatch.setattr(comparisons, "FEW_KEYS", 100)
    monkeypatch.setattr(range_hashes, "STEP_KEYS", 100)
    talk, ours, theirs = apart(count)
    keys = [f"{number:05}" for number in range(count)]
    expected = dict.fromkeys(keys, "x" * 8)

    def change(one, some, value):  # the keys of one member are never changed by the other
        for key in some[::2]:
            one[key] = expected[key] = value
        for key in some[1::2]:
            if key in one:
                del one[key]
            expected.pop(key, None)

    change(ours, keys[0::97], "ours, apart")
    change(theirs, keys[1::97], "theirs, apart")
    talk.run(5)
    store = talk.peers["n1"].store
    while store.cut(store.context.copy()):
        pass
    for name, value in faults.items():
        setattr(talk, name, value)
    talk.heal()
    comparing, place = talk.peers["n0"]._replication.comparisons, 0
    while not comparing.busy:
        talk._step()
    while comparing.busy:
        place += 1
        change(ours, keys[2 + place % 40 :: 97], f"ours {place}")
        change(theirs, keys[50 + place % 40 :: 97], f"theirs {place}")
        end = talk.now + MILLISECOND // 5
        while talk.now < end:
            talk._step()
    assert talk.peers["n0"].store.comparer.compared == 1
    assert place > 1, "there were changes during the comparison"
    talk.until(talk.agreed, 60)
    assert ours.value == theirs.value == expected


def test_an_old_message_during_a_comparison_brings_nothing_back(monkeypatch):
    talk, ours, theirs = apart(MANY)
    store, honest = talk.peers["n1"].store, Comparisons.on_compared
    theirs["ghost"] = 1
    ((_, old),) = store.fragments(store.take_unsent(), 1000)
    del theirs["ghost"]

    def on_compared(self, *answer):
        self._store.join(self._store.read(old))
        assert "ghost" in ours
        honest(self, *answer)

    monkeypatch.setattr(Comparisons, "on_compared", on_compared)
    meet(talk)
    assert talk.peers["n0"].store.comparer.compared == 1
    assert "ghost" not in ours


def test_a_member_that_is_asked_for_much_answers_in_steps(monkeypatch):
    steps = []
    honest = Differences._answer

    def answer(self, now):
        steps.append(now)
        honest(self, now)

    monkeypatch.setattr(Differences, "_answer", answer)
    monkeypatch.setattr(range_hashes, "STEP_KEYS", FEW_KEYS // 2)
    talk, ours, theirs = apart(MANY)
    theirs["00050"] = "new"
    meet(talk)
    assert ours["00050"] == "new"
    assert len(steps) > 2 * MANY / FEW_KEYS


def held_friend():
    talk = Conversation()
    peer = talk.peer("n0")
    friend = talk.friend(peer)
    peer.map("m").update({f"{number:05}": 1 for number in range(3)})
    talk.run(0.1)
    friend.heard(Delta)
    return talk, peer, friend


def test_a_comparison_that_is_given_up_still_tells_which_batches_others_may_lack():
    talk = Conversation()
    peer = talk.peer("n0")
    friend = talk.friend(peer)
    known = CausalContext([("a", 1, 4), ("b", 2, 9)])  # an event of b is lost for ever
    seen = encode(STORE, Fragment({}, known, batches=[("a", 4, 4), ("b", 9, 9)]))
    peer._replication.comparisons.begin(peer._membership.get("friend"), talk.now)
    talk._perform(peer)
    for _ in range(ROUNDS):
        assert peer.store.comparer.compared == 0
        talk.run(0.001)
        (fetch,) = friend.heard(Fetch)
        friend.says(peer, Section(fetch.session, 1, 0, b"", b"", b"", seen))
    assert peer.store.comparer.compared == 1
    assert peer.store.batches.unclear() == [("a", 4, 4)]


@pytest.mark.parametrize(
    "asked",
    [
        Compare(5, b"", bytes(8)),
        Compare(5, pack_bounds([]), b""),
        Compare(5, pack_bounds([b"b"]), bytes(8)),
        Compare(5, pack_bounds([b"b", b""]), bytes(8)),
        Compare(5, pack_bounds([b"b", b"a", b""]), bytes(24)),
        Fetch(5, 32, b"\x90", b"", b""),
        Fetch(5, 32, pack_bounds([b"a"]), b"\0", b""),
        Fetch(5, 32, pack_bounds([b"a", b"a"]), b"\0", b""),
        Fetch(5, 32, pack_bounds([b"a", b"c", b"b", b"d"]), b"\0\0", b""),
        Fetch(5, 32, pack_bounds([b"", b"", b"b", b"d"]), b"\0\0", b""),
        Fetch(5, 32, pack_bounds([b"a", b"b"]), b"\1", b"short"),
        Fetch(5, 32, pack_bounds([b"a", b"b"]), b"\0\0", b""),
    ],
)
def test_a_malformed_request_is_counted_and_not_answered(asked):
    talk, peer, friend = held_friend()
    friend.says(peer, asked)
    talk.run(0.1)
    friend.expects()
    assert peer.statistics().dropped == {"malformed": 1}


def test_a_askedbrings_exactly_what_is_not_listed():
    talk, peer, friend = held_friend()
    (first, hashed), *_ = peer.store.hashes.leaf_hashes(b"", None)
    leaves = b"others" + hashed.to_bytes(16, "big")[:6]
    friend.says(peer, Fetch(5, 32, pack_bounds([b"", b""]), b"\2", leaves))
    talk.run(0.01)
    (section,) = friend.heard(Section)
    assert section[:-1] == (5, 1, 0, b"", b"", pack_bits([False, True]))
    assert peer.store.read(section.fragment).entries.keys() == peer.store.entries.keys() - {first}
