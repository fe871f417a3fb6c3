"""When a member that has started can be relied on, above all where several start together."""

from __future__ import annotations

from hashlib import blake2b

from coterie.gossip.effects import Trouble
from coterie.gossip.members.reconnect import Reconnect
from coterie.gossip.wire.messages import HASH_BYTES, Admission, AdmissionRequest, Claims, Join
from coterie.sim import Simulation
from tests.gossip.conversation import NOTHING, Conversation, where


def ready(talk: Conversation) -> list[str]:
    return [name for name, peer in talk.peers.items() if peer.readiness.ready]


def test_a_member_without_addresses_is_ready_at_once() -> None:
    talk = Conversation()
    peer = talk.peer("n0", join=[where("n0")])
    assert peer.readiness.ready


def test_newcomers_that_know_only_each_other_wait_for_the_one_that_they_join() -> None:
    talk = Conversation()
    for name in ("n1", "n2", "n3"):
        talk.peer(name, join=[where("n0"), where("n1")])
    talk.run(8)
    assert talk.settled()
    assert ready(talk) == []
    assert talk.peers["n2"].readiness.reason == f"{where('n0')} has not answered yet"
    talk.peer("n0")
    assert talk.until(lambda: len(ready(talk)) == 4, 3) <= 1.5


def test_newcomers_end_their_wait_together_when_nobody_is_there() -> None:
    talk = Conversation()
    talk.refuses = True  # a port without a process is as silent as an address without a host
    talk.peer("n1", join=[where("n0")])
    talk.run(6)
    talk.peer("n2", join=[where("n0"), where("n1")])
    talk.run(3.9)
    assert ready(talk) == []
    talk.run(1.2)
    assert ready(talk) == ["n1", "n2"]


def test_newcomers_that_all_list_each_other_are_ready_once_all_have_met() -> None:
    talk = Conversation()
    names = ("n0", "n1", "n2")
    for name in names:
        talk.peer(name, join=[where(other) for other in names])
    assert talk.until(lambda: len(ready(talk)) == 3, 3) <= 1.5


def test_members_that_a_disk_remembers_are_waited_for() -> None:
    talk = Conversation()
    disks = {"n0": {}, "n1": {}}
    for name in disks:
        talk.peer(name, join=[where("n0")], recovered={})
    talk.until(talk.settled, 10)
    for name in disks:
        disks[name] = dict(talk.disks[name])
        talk.kill(name)
    again = talk.peer("n0", recovered=disks["n0"])
    talk.run(5)
    assert not again.readiness.ready
    talk.peer("n1", recovered=disks["n1"])
    assert talk.until(lambda: len(ready(talk)) == 2, 3) <= 1.5


def test_a_member_of_the_last_release_counts_as_one_that_does_not_wait() -> None:
    talk = Conversation()
    newcomer = talk.peer("n1", join=[where("n0"), where("old")])
    old = talk.puppet("old")  # it answers `ADMITTED`, as releases before 0.3 do at any time
    old.says(newcomer, Join(old.claim, 1))
    talk.run(0.1)
    assert newcomer.readiness.ready


def test_the_members_that_an_admission_comes_with_have_to_admit_too() -> None:
    talk = Conversation()
    newcomer = talk.peer("n1", join=[where("n0")])
    old, third = talk.puppet("old"), talk.puppet("third")
    old.admits = third.admits = False
    old.says(newcomer, Join(old.claim, 1))
    held = blake2b(NOTHING, digest_size=HASH_BYTES).digest()
    old.says(newcomer, Admission(1, held, NOTHING), Claims((third.claim,)))
    assert newcomer.readiness.reason == "third has not answered yet"
    third.says(newcomer, Admission(1, held, NOTHING))
    assert newcomer.readiness.ready


def test_a_newcomer_tells_those_that_it_admitted_when_its_wait_is_over() -> None:
    talk = Conversation()
    newcomer = talk.peer("n1", join=[where("n0")])
    old = talk.puppet("old")
    old.admits, old.polite = False, True
    old.says(newcomer, Join(old.claim, 1))
    old.says(newcomer, AdmissionRequest(bytes(8)))
    talk.run(0.01)
    assert [each.standing for each in old.heard(Admission)] == [4]
    old.admits = True
    talk.run(0.2)
    assert [each.standing for each in old.heard(Admission)] == [1]


def test_those_that_it_tells_hear_of_the_members_that_ended_its_wait() -> None:
    talk = Conversation()
    newcomer = talk.peer("n1", join=[where("n0")])
    early, third = talk.puppet("early"), talk.puppet("third")
    for puppet in (early, third):
        puppet.admits, puppet.polite = False, True
        puppet.says(newcomer, Join(puppet.claim, 1))
    early.says(newcomer, AdmissionRequest(bytes(8)))
    talk.run(5)  # the news of them has gone round, and may have got lost
    early.heard(Claims)
    held = blake2b(NOTHING, digest_size=HASH_BYTES).digest()
    third.says(newcomer, Admission(1, held, NOTHING))
    talk.run(0.001)
    told = [claim.name for claims in early.heard(Claims) for claim in claims.claims]
    assert told == ["third"]


def test_that_a_member_does_not_reach_us_is_told_only_after_ten_seconds() -> None:
    talk = Conversation()
    talk.run(60)  # the clock of a machine does not begin with its processes
    newcomer = talk.peer("n1", join=[where("old")])
    old = talk.puppet("old")
    old.admits, old.polite = False, True
    old.says(newcomer, Join(old.claim, 1))
    talk.run(9)
    assert not talk.effects("n1", Trouble)
    talk.run(3)
    assert [trouble.kind for trouble in talk.effects("n1", Trouble)] == ["unreached"]


def test_newcomers_have_no_leader_before_they_are_ready() -> None:
    talk = Conversation()
    for name in ("n1", "n2"):
        talk.peer(name, join=[where("n0"), where("n1")])
    stood = [
        peer.elections.stand("mail", talk.now, majority=False, notify=lambda: None)
        for peer in talk.peers.values()
    ]
    talk.run(9)
    assert talk.settled()
    assert not any(candidacy.leads for candidacy in stood)
    talk.run(5)
    assert sum(candidacy.leads for candidacy in stood) == 1


def test_the_simulator_notices_newcomers_that_take_each_other_for_the_cluster(monkeypatch) -> None:
    def restarted() -> set[str]:
        sim = Simulation(nodes=4, seed=3)
        sim.run(5)
        for node in sim.nodes:
            node.crash()
        for name in ("n1", "n2"):  # they call n0, too
            sim[name].restart()
        sim.run(2)
        return {found.invariant for found in sim.violations()}

    assert restarted() == set()
    monkeypatch.setattr(Reconnect, "awaited", lambda self, now: [])
    assert restarted() == {"met"}
