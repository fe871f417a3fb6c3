"""Members compare their tables, so news that one of them missed is found."""

from __future__ import annotations

from types import SimpleNamespace

from coterie.gossip import Timing
from coterie.gossip.member import Claim, Recipient, State
from coterie.gossip.members.anti_entropy import AntiEntropy
from coterie.gossip.wire.messages import CLAIMS_MAX, Ack, Buckets, Claims, encode_seen
from tests.gossip.components import shared
from tests.gossip.conversation import SECOND, WALL, Conversation, claim, hashes, resigned
from tests.gossip.table import LAN, ME, Table


def test_news_that_everybody_missed_is_found_by_comparing_tables() -> None:
    talk = Conversation()
    peers = talk.cluster(4)
    talk.run(10)
    hidden = claim("hidden", state=State.ALIVE)
    peers[2]._membership.apply(hidden, talk.now, hearsay=True)  # told to nobody
    assert not peers[2]._membership.rumors
    talk.until(lambda: all("hidden" in view for view in talk.views().values()), 10)


def test_tables_are_compared_also_while_other_news_keeps_coming() -> None:
    """A busy cluster always has some rumor under way somewhere."""
    talk = Conversation()
    peer = talk.peer("n0")
    friend, other = talk.friend(peer), talk.friend(peer, "other")
    for number in range(200):
        other.says(peer, Claims((resigned(other.claim, incarnation=number + 1),)))
        friend.says(peer, Ack(0, *(hashes(peer)[0], b"another!")))
        talk.run(0.1)
    assert friend.heard(Buckets)


def test_a_newcomer_learns_of_more_members_than_one_answer_holds() -> None:
    """Each answer holds others, drawn at random: hundreds at a time, never the same first ones."""
    talk = Conversation(timing=Timing(probe_interval=600 * SECOND))
    peer = talk.peer("n0")
    friend = talk.friend(peer)
    for at in range(0, 800, 4):
        many = [claim(f"m{i:04}", epoch=WALL) for i in range(at, at + 4)]
        friend.says(peer, Claims(tuple(many)))
    talk.run(60)
    late = talk.peer("n1", join=[peer.address])
    known = list[int]()
    for _ in range(60):
        talk.run(0.5)
        known.append(len(late.members()))
        late._reconnect.call(Recipient(peer.address))
        talk._perform(late)
    assert known[0] < 803
    assert known[-1] == 803


class Told(SimpleNamespace):
    """An outbox that keeps the table which it is to send."""

    def send_table(self, _: Recipient, claims: list[Claim], limit: int, call: int) -> None:
        self.claims, self.asked = claims, (limit, call)

    def send(self, to: Recipient, seen: bytes) -> None:
        assert seen == encode_seen(to.address)


def test_to_answer_a_stranger_does_not_shuffle_a_large_table() -> None:
    told = Told()
    table = Table(known=tuple(f"m{i}" for i in range(300)))
    anti_entropy = AntiEntropy(shared(table, LAN, table.clock, told))
    asked = []
    for _ in range(40):
        anti_entropy.send_table(Recipient(ME.address), 7, whole=False)
        assert told.asked == (1, 7)
        assert told.claims[0] == table.me
        assert len(told.claims) in (CLAIMS_MAX, CLAIMS_MAX + 1)
        asked += told.claims
    assert len(set(asked)) == 301  # some other day, everybody is told


def test_who_was_not_told_that_a_failed_member_was_made_to_leave_finds_out() -> None:
    """What was said was said while it was cut off, too shortly for anybody to notice."""
    talk = Conversation()
    peers = talk.cluster(6)
    talk.kill("n1")
    talk.until(lambda: all(view["n1"] == "failed" for view in talk.views().values()), 30)
    talk.run(5)
    talk.cut(["n2"], ["n0", "n3", "n4", "n5"])
    assert peers[0].force_leave("n1", talk.now)
    talk.run(1.5)
    talk.heal()
    assert talk.views()["n2"]["n1"] == "failed"
    talk.until(lambda: talk.views()["n2"]["n1"] == "left", 120)


def test_a_range_sync_does_not_suppress_table_sync() -> None:
    talk = Conversation()
    peer = talk.peer("n0")
    friend = talk.friend(peer)
    talk.run(3)
    peer._replication.comparisons.begin(friend.claim, talk.now)  # the friend never responds
    assert not friend.heard(Buckets)
    for _ in range(30):
        friend.says(peer, Ack(0, hashes(peer)[0], b"another!"))
        talk.run(0.1)
    assert peer.is_comparing
    assert friend.heard(Buckets)
