"""Secrets that change while members run, and after they have restarted."""

import pytest

from coterie.crdt import CrdtError
from coterie.gossip.effects import Trouble
from coterie.gossip.encryption.secure_channel import DAY
from tests.gossip.conversation import SECRET, WALL, Conversation, where

SECOND, THIRD = b"2" * 32, b"3" * 32


@pytest.fixture
def talk():
    """Four members with disks."""
    talk = Conversation()
    for number in range(4):
        talk.peer(f"n{number}", join=[where("n0")] if number else (), recovered={})
    talk.until(talk.settled, 10)
    return talk


def change(talk, name, do, *what):
    """An operator changes the secrets at a member, and all get them."""
    peer = talk.peers[name]
    getattr(peer.keys, do)(*what, talk.now)
    peer._settle(talk.now)
    talk._perform(peer)
    talk.until(lambda: not peer.keys.others(), 5)


def secrets(talk):
    return {name: peer.keys.ring.secrets for name, peer in talk.peers.items()}


def troubles(talk, name):
    said = talk.effects(name, Trouble)
    return [trouble.kind for trouble in said]


def test_either_secret_lets_members_in_until_one_is_removed(talk):
    change(talk, "n0", "add", SECOND)
    assert secrets(talk) == dict.fromkeys(talk.peers, (SECRET, SECOND))
    talk.peer("n4", join=[where("n1")], secret=SECOND)
    talk.until(talk.settled, 10)
    change(talk, "n1", "remove", SECRET)
    talk.run(5)
    assert talk.settled()
    assert secrets(talk) == dict.fromkeys(talk.peers, (SECOND,))
    late = talk.peer("late", join=[where("n1")])
    talk.run(20)
    assert [member.name for member in late.members()] == ["late"]
    assert "unread" in troubles(talk, "late")
    assert talk.told("MemberFailed") == talk.told("MemberSuspected") == []


def test_who_is_expelled_is_out_also_after_a_restart_and_under_another_name(talk):
    change(talk, "n0", "expel", ["n3"], SECOND)
    talk.run(60)
    disk = talk.disks["n3"]
    talk.kill("n3")
    talk.peer("n3", join=[where("n0")], recovered=disk)
    talk.peer("other", join=[where("n1")], recovered=dict(disk), address=where("x"))
    talk.run(30)
    for name in ("n0", "n1", "n2"):
        assert talk.views()[name] == {"n0": "alive", "n1": "alive", "n2": "alive", "n3": "left"}
    assert SECOND not in {*secrets(talk)["n3"], *secrets(talk)["other"]}


def test_who_was_away_gets_the_new_secret_by_itself(talk):
    disk = dict(talk.disks["n3"])
    talk.kill("n3")
    talk.run(20)
    change(talk, "n0", "add", SECOND)
    change(talk, "n0", "remove", SECRET)
    talk.run(3600)
    talk.peer("n3", join=[where("n1")], recovered=disk)
    talk.until(talk.settled, 20)
    assert secrets(talk)["n3"] == (SECOND,)


def test_a_member_starts_with_the_keyring_of_its_disk(talk):
    change(talk, "n0", "add", SECOND)
    change(talk, "n0", "remove", SECRET)
    disk = dict(talk.disks["n3"])
    talk.kill("n3")
    # So that they take no call with the former secret any more.
    talk.ahead.update(dict.fromkeys(("n0", "n1", "n2", "n3"), 2 * DAY))
    talk.peer("n3", recovered=disk, join=[where("n1")])
    talk.until(talk.settled, 20)
    assert troubles(talk, "n3") == ["outdated", "outdated"], "at the change, and at the start"


def test_another_secret_begins_another_cluster_and_the_former_one_is_kept_for_a_day(talk):
    change(talk, "n0", "add", SECOND)
    disk = dict(talk.disks["n3"])
    talk.kill("n3")
    for wall, secret, expected in [
        (WALL, THIRD, (THIRD,)),
        (WALL, SECRET, (SECRET, SECOND)),
        (WALL, THIRD, (THIRD,)),
        (WALL + 2 * DAY, SECRET, (SECRET,)),
    ]:
        peer = talk.peer("n3", recovered=disk, secret=secret, wall=wall)
        assert peer.keys.ring.secrets == expected
        disk = dict(talk.disks["n3"])
        talk.kill("n3")


def test_a_damaged_record_is_refused(talk):
    change(talk, "n0", "add", SECOND)
    with pytest.raises(CrdtError, match="keyring"):
        talk.peer("n3", recovered=dict(talk.disks["n3"]) | {b"k": b"\x91\x01"})
