"""Members that have not been met since a restart, and are expelled."""

from tests.gossip.conversation import Conversation, where

NEW = b"2" * 32


def test_who_was_not_met_since_a_restart_can_be_expelled():
    talk = Conversation()
    for number in range(3):
        talk.peer(f"n{number}", join=[where("n0")] if number else (), recovered={})
    talk.until(talk.settled, 10)
    disks = {name: dict(talk.disks[name]) for name in ("n0", "n1", "n2")}
    for name in disks:
        talk.kill(name)
    one = talk.peer("n0", recovered=disks["n0"])
    talk.peer("n1", join=[where("n0")], recovered=disks["n1"])
    talk.until(lambda: [member.name for member in one.absent()] == ["n2"], 60)

    one.keys.expel(["n2"], NEW, talk.now)
    one._settle(talk.now)
    talk._perform(one)
    talk.until(lambda: not one.keys.others(), 5)
    assert one.absent() == ()
    talk.peer("n2", join=[where("n0")], recovered=disks["n2"])
    talk.run(20)
    for name in ("n0", "n1"):
        assert talk.views()[name] == {"n0": "alive", "n1": "alive", "n2": "left"}
    assert NEW not in talk.peers["n2"].keys.ring.secrets
