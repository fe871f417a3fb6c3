"""The keyring of real members: who stays, who is out, and whose word counts."""

from coterie.gossip import Peer
from coterie.gossip.encryption.keyring import Keyring, is_in
from coterie.gossip.member import Recipient
from coterie.gossip.wire.claims import encode_claim
from coterie.gossip.wire.messages import Ack, Claims, KeyringOf, Opened, Probe, encode_claims
from tests.gossip.conversation import Conversation, claim, identity, where

NEW, OTHER = b"a new secret for tests, 32 bytes", b"one more secret for tests, of 32"


def expelled(talk: Conversation, by: Peer, name: str, secret: bytes = NEW) -> None:
    by.keys.expel([name], secret, talk.now)
    talk._perform(by)


def members(count: int) -> Conversation:
    talk = Conversation()
    for index in range(count):
        talk.peer(f"n{index}", join=[where("n0")] if index else (), recovered={})
    talk.until(talk.settled, 30)
    return talk


def test_who_left_before_a_change_comes_back_by_itself() -> None:
    talk = members(4)
    talk.leave(talk.peers["n2"])
    talk.run(3)
    talk.kill("n2")
    expelled(talk, talk.peers["n0"], "n3")
    talk.run(3)
    talk.peer("n2", join=[where("n0")], recovered=dict(talk.disks["n2"]))
    talk.until(lambda: talk.views()["n0"]["n2"] == "alive", 20)
    talk.until(lambda: talk.peers["n2"].keys.ring.secrets == (NEW,), 5)


def test_who_has_left_can_be_expelled() -> None:
    talk = members(3)
    gone = talk.peers["n2"]
    talk.leave(gone)
    talk.run(3)
    expelled(talk, talk.peers["n0"], "n2")
    assert is_in(gone._membership.me.key, talk.peers["n0"].keys.ring.out)
    talk.peers["n0"].keys.add(OTHER, talk.now)
    assert len(talk.peers["n0"].keys.ring.stay) == 2


def test_who_has_the_secret_does_not_speak_for_a_member() -> None:
    talk = members(2)
    peer, friend = talk.peers.values()
    liar = talk.puppet("liar")
    liar.name, liar.epoch = friend.name, friend._membership.me.epoch
    liar.says(peer, Probe(1, peer.name, bytes(8), bytes(8), 0))
    talk.run(0.01)
    assert liar.heard(Ack) == []
    assert peer.statistics().dropped == {"unpaired": 1}


def test_a_keyring_counts_only_from_a_pair() -> None:
    talk = members(2)
    peer = talk.peers["n0"]
    before, former = peer.keys.ring, talk.friend(peer)
    ring = Keyring((OTHER,), 9).signed(identity(former.name))
    former.says(peer, KeyringOf(ring.encode()))
    assert peer.keys.ring == before
    assert peer.statistics().dropped == {"unpaired": 1}


def test_a_keyring_of_a_stranger_does_not_count() -> None:
    talk = members(2)
    peer, friend = talk.peers.values()
    peer.keys.add(NEW, talk.now)
    talk._perform(peer)
    before = peer.keys.ring
    ring = Keyring((OTHER,), 9, stay=before.stay).signed(identity("stranger"))
    peer.keys.on_keyring(KeyringOf(ring.encode()), Recipient(friend.address, friend.name), 0)
    assert peer.keys.ring == before


def test_a_member_with_another_keyring_speaks_for_itself_and_those_that_ours_names() -> None:
    talk = members(2)
    peer, friend = talk.peers.values()
    peer.keys.add(NEW, talk.now)
    talk._perform(peer)
    me = friend._membership.me
    said = (claim("stranger"), me, claim("newcomer"))
    for sender, heard in ((me, (me,)), (said[2], (me, said[2]))):
        opened = Opened(sender.name, sender.epoch, 0, (Claims(said),), {})
        back = Recipient(friend.address, sender.name)
        assert peer.keys.hear(opened, back, talk.now).messages[0].claims == heard


def test_a_table_that_comes_in_chunks_brings_back_nobody_either() -> None:
    talk = members(3)
    peer, friend, thief = talk.peers.values()
    expelled(talk, peer, "n2")
    back = Recipient(friend.address, friend.name)
    peer._dispatcher._epoch = friend._membership.me.epoch
    later = thief._membership.me._replace(incarnation=9)
    frame = encode_claims([encode_claim(thief._membership.identity.signed(later))])
    peer._dispatcher._on_parcel(frame, back, talk.now)
    assert talk.views()["n0"]["n2"] == "left"


def test_an_expelled_member_that_is_spoken_to_is_not_heard(monkeypatch) -> None:
    talk = members(3)
    peer, thief = talk.peers["n0"], talk.peers["n2"]
    monkeypatch.setattr(thief, "_renewed", lambda _: thief._membership.me.more)
    expelled(talk, peer, "n2")
    peer._key_rotation.rotate(talk.now)  # so that the next datagram begins another pair
    peer._outbox.send_claim(thief._membership.me, peer._membership.me)
    talk._perform(peer)
    talk.run(20)
    assert NEW not in thief.keys.ring.secrets
    assert talk.views()["n0"]["n2"] == "left"


def test_a_member_that_goes_on_from_a_snapshot_is_told_and_renews_its_key() -> None:
    talk = members(3)
    peer = talk.peers["n0"]
    pairs = [*peer._channel.pairs._pairs.values()]
    for pair in pairs:
        pair.sent += 5000
    talk.run(5)
    for pair in pairs:
        pair.sent -= 5000
    key = peer._channel.pairs.public
    talk.until(lambda: peer._channel.pairs.public != key, 60)
    talk.until(talk.settled, 20)
