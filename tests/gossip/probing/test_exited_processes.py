"""What the system of a machine says of its processes: that one has ended."""

from __future__ import annotations

from tests.gossip.conversation import SECOND, WALL, Conversation, where

PATIENCE = 0.25
"""Seconds for witnesses, a gossip interval of `lan`, and some round trips."""


def cluster(members: int, *, refuses: bool = True) -> Conversation:
    talk = Conversation()
    talk.cluster(members)
    talk.run(5.0)
    talk.refuses = refuses
    return talk


def end(talk: Conversation, name: str, *, known_to: str = "n0") -> None:
    """A process ends, and the system tells another one."""
    replica, told = talk.kill(name).store.replica, talk.peers[known_to]
    told.ended(replica, talk.now)
    talk._perform(told)


def test_the_last_of_five_processes_knows_at_once_that_the_others_were_killed() -> None:
    others = ["n1", "n2", "n3", "n4"]
    for refuses in (True, False):
        talk = cluster(5, refuses=refuses)
        for name in others:
            end(talk, name)
        talk.run(PATIENCE)
        assert talk.views()["n0"] == {"n0": "alive"} | dict.fromkeys(others, "failed")


def test_members_of_other_machines_know_it_as_soon_as_their_probes_are_refused() -> None:
    talk = cluster(4)
    end(talk, "n3")
    talk.run(0.05)
    assert {view["n3"] for view in talk.views().values()} == {"failed"}


def test_a_process_that_runs_after_all_refutes_before_it_is_declared_failed() -> None:
    talk = cluster(4)
    n0 = talk.peers["n0"]
    n0.ended(talk.peers["n3"].store.replica, talk.now)
    talk._perform(n0)
    talk.run(PATIENCE)
    assert talk.told("MemberSuspected", "n3")
    assert {view["n3"] for view in talk.views().values()} == {"alive"}
    assert talk.told("MemberFailed") == []


def test_the_end_of_an_earlier_process_is_none_of_the_next_one() -> None:
    talk = cluster(3)
    former = talk.kill("n2")
    talk.peer("n2", join=[where("n0")], wall=WALL + SECOND)
    talk.run(2.0)
    n0, before = talk.peers["n0"], len(talk.events)
    n0.ended(former.store.replica, talk.now)
    talk._perform(n0)
    talk.run(2.0)
    assert talk.events[before:] == []


def test_a_member_that_left_is_not_accused() -> None:
    talk = cluster(3)
    n2 = talk.peers["n2"]
    talk.leave(n2)
    talk.run(3.0)
    end(talk, "n2")
    talk.run(PATIENCE)
    assert {view["n2"] for view in talk.views().values()} == {"left"}
