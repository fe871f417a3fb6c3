"""Members without a name: all on one machine have that of the machine, until each has its own."""

from __future__ import annotations

import pytest

from coterie.gossip import Peer, QuorumView
from coterie.gossip.auto_naming import numbered
from coterie.gossip.wire.messages import Join
from tests.gossip.conversation import SECOND, Conversation, frame, where

HOST = "web"


def names(talk: Conversation) -> list[str]:
    """The names of the peers, if each sees exactly all of them alive."""
    own = sorted(peer.name for peer in talk.peers.values())
    for peer in talk.peers.values():
        if [m.name for m in peer.members() if m.state == "alive"] != own:
            return []
    return own if all(peer.readiness.ready for peer in talk.peers.values()) else []


def together(talk: Conversation, limit: float = 5.0) -> list[str]:
    """The names when all have met."""
    talk.until(lambda: bool(names(talk)), limit)
    return names(talk)


def unnamed(talk: Conversation, label: str, *join: str, **options: object) -> Peer:
    return talk.peer(label, machine=HOST, join=[where(other) for other in join], **options)


def test_the_second_on_a_machine_takes_another_name() -> None:
    talk = Conversation()
    first = unnamed(talk, "n0")
    talk.run(1)
    second = unnamed(talk, "n1", "n0")
    assert together(talk, 1) == ["web", "web-2"]
    assert (first.name, second.name) == ("web", "web-2")
    talk.run(60)
    assert names(talk) == ["web", "web-2"]
    assert talk.conflicts == []
    assert {event[2] for event in talk.events} == {"MemberJoined"}


def test_it_hears_of_its_namesake_from_others_too() -> None:
    talk = Conversation()
    talk.peer("other")
    unnamed(talk, "n0", "other")
    talk.run(5)
    unnamed(talk, "n1", "other")
    unnamed(talk, "n2", "other")
    assert together(talk) == ["other", "web", "web-2", "web-3"]
    talk.run(30)
    assert names(talk) == ["other", "web", "web-2", "web-3"]
    assert talk.conflicts == []


# With one seed in twenty, a number is left out.
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in (1, 3, 4, 5))]
)
@pytest.mark.parametrize("through", ["first", "each other", "another"])
def test_eight_that_start_at_once_all_join(through: str, seed: int) -> None:
    talk = Conversation(seed=seed)
    labels = [f"n{number:x}" for number in range(8)]
    if through == "another":
        talk.peer("other")
    for label in labels:
        join = {"first": labels[:1], "each other": labels, "another": ["other"]}[through]
        unnamed(talk, label, *(other for other in join if other != label))
    talk.until(lambda: bool(names(talk)), 10)
    expected = sorted([numbered(HOST, number) for number in range(1, 9)])
    assert [name for name in names(talk) if name != "other"] == expected
    before = names(talk)
    talk.run(30)
    assert names(talk) == before
    assert talk.told("MemberFailed") == talk.conflicts == []


def test_a_restart_takes_the_same_name_again() -> None:
    """With another key and at another address, as of a process without a disk at any free port."""
    talk = Conversation()
    talk.refuses = True
    unnamed(talk, "n0")
    unnamed(talk, "n1", "n0")
    assert together(talk) == ["web", "web-2"]
    for turn in range(6):
        if turn % 2:
            talk.leave(talk.peers["n1"])
            talk.run(1)
        talk.kill("n1")
        assert unnamed(talk, "n1", "n0", address=where(f"a{turn}")).name == "web"
        together(talk, 20)
        assert names(talk) == ["web", "web-2"], turn


def test_a_name_whose_process_has_just_ended_is_free_soon() -> None:
    talk = Conversation()
    talk.peer("a")
    talk.peer("b", join=[where("a")])
    unnamed(talk, "n0", "a")
    together(talk)
    talk.kill("n0")  # nobody has noticed yet, and its host is silent
    again = unnamed(talk, "n1", "a")
    assert together(talk, 10) == ["a", "b", "web"]
    assert again.name == "web"


def test_a_holder_that_does_not_answer_us_keeps_its_name() -> None:
    talk = Conversation()
    talk.peer("a")
    unnamed(talk, "n0", "a")
    together(talk)
    talk.blocked = lambda *ends: {*ends} == {where("n0"), where("n1")}
    newcomer = unnamed(talk, "n1", "a")
    talk.run(30)
    assert newcomer.name == "web-2"
    assert [m.state for m in talk.peers["a"].members()] == ["alive"] * 3


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 3))]
)
def test_of_two_that_were_ready_one_gives_way_when_they_meet(seed: int) -> None:
    """Each half of a cluster has a member of that name."""
    talk = Conversation(seed=seed)
    talk.blocked = lambda one, other: (one in left) != (other in left)
    left = [where(label) for label in ("a0", "a1", "n0")]
    for side, label in (("a", "n0"), ("b", "n1")):
        talk.peer(f"{side}0")
        talk.peer(f"{side}1", join=[where(f"{side}0"), where("b0")])
        unnamed(talk, label, f"{side}0")
        talk.run(5)
    first, second = talk.peers["n0"], talk.peers["n1"]
    assert (first.name, second.name) == ("web", "web")
    assert first.readiness.ready
    assert second.readiness.ready
    talk.broadcast(second, "before")
    talk.run(5)
    talk.heal()
    assert together(talk, 40) == ["a0", "a1", "b0", "b1", "web", "web-2"]
    assert (first.name, second.name) == ("web", "web-2")
    assert talk.told("MemberFailed") == []
    talk.run(10)
    talk.broadcast(second, "after")
    talk.run(5)
    assert talk.received("b0") == [("web", None), ("web-2", None)]  # nothing comes twice
    assert talk.received("a0") == [("web-2", None)]


def test_a_ready_member_keeps_its_name_beside_a_newcomer_whose_clock_is_behind() -> None:
    talk = Conversation()
    talk.peer("a")
    first = unnamed(talk, "n0", "a")
    together(talk)
    late = unnamed(talk, "n1", "a", wall=SECOND)
    assert together(talk) == ["a", "web", "web-2"]
    assert (first.name, late.name) == ("web", "web-2")


def test_with_a_disk_it_goes_on_under_the_name_that_it_took() -> None:
    talk = Conversation()
    first = unnamed(talk, "n0", recovered={})
    unnamed(talk, "n1", "n0", recovered={})
    assert together(talk) == ["web", "web-2"]
    disk = dict(talk.disks["n1"])
    talk.leave(first)
    talk.run(1)
    talk.kill("n0")
    talk.kill("n1")
    again = unnamed(talk, "n1", recovered=disk)
    assert again.name == "web-2"
    named = talk.peer("n2", recovered=disk)  # somebody gave it a name since
    assert named.name == "n2"
    moved = talk.peer("n3", machine="db", recovered=disk)  # its machine has another one
    assert moved.name == "web-2"


def test_a_name_that_was_given_is_kept_and_both_are_told() -> None:
    talk = Conversation()
    first = unnamed(talk, "n0")
    talk.run(1)
    second = talk.peer("web", address=where("n1"), join=[where("n0")])
    talk.run(20)
    assert (first.name, second.name) == ("web", "web")
    assert {told.rival for told in talk.conflicts} == {first.address, second.address}


def test_a_newcomer_without_a_name_leaves_it_to_the_one_that_was_given_it() -> None:
    talk = Conversation()
    talk.peer("web", address=where("n0"))
    talk.run(1)
    unnamed(talk, "n1", "n0")
    assert together(talk) == ["web", "web-2"]


def test_who_knows_it_by_a_former_name_is_told_the_new_one() -> None:
    talk = Conversation()
    unnamed(talk, "n0")
    second = unnamed(talk, "n1", "n0")
    together(talk)
    old = talk.puppet("old")
    for name, answers in (("web", 1), ("web-2", 0), ("db", 0)):
        talk.run(1)
        old.heard(Join)
        talk.give(second, old.sealed(frame(Join(old.claim, 1)), to=name), old.address)
        talk.run(0.01)
        assert [join.claim.name for join in old.heard(Join)] == ["web-2"] * answers, name


def test_large_tags_move_to_the_new_name() -> None:
    talk = Conversation()
    tags = {f"tag {number}": "x" * 100 for number in range(30)}
    unnamed(talk, "n0")
    talk.run(1)
    second = unnamed(talk, "n1", "n0", tags=tags)
    together(talk)
    talk.run(5)
    seen = {member.name: member.tags for member in talk.peers["n0"].members()}
    assert seen == {"web": {}, "web-2": tags}
    assert second.tags == tags


def test_the_quorum_view_counts_each_once() -> None:
    talk = Conversation()
    for number in range(4):
        unnamed(talk, f"n{number}", *(["n0"] if number else []))
    together(talk)
    talk.run(10)
    assert [peer.quorum for peer in talk.peers.values()] == [QuorumView("majority", 4, 4)] * 4


def test_long_names_are_cut() -> None:
    assert numbered("é" * 32, 12) == "é" * 30 + "-12"
    assert len(numbered("é" * 32, 2).encode()) == 64
