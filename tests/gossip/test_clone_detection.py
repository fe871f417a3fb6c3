"""Of two processes that run from one data directory, one becomes another member."""

from __future__ import annotations

import pytest

from coterie.crdt import BoundedCounter
from coterie.gossip import Peer
from tests.gossip.conversation import Conversation, where


def seats(peer: Peer) -> BoundedCounter:
    return peer.open_value("seats", BoundedCounter)


def with_seats(machine: str | None = None) -> tuple[Conversation, Peer]:
    """Two members, and a third with the rights to ten seats, which was given no name if there is a
    `machine`.
    """
    talk = Conversation()
    for name in ("n0", "n2"):
        talk.peer(name, recovered={}, join=[where("n0")])
    original = talk.peer("n1", recovered={}, join=[where("n0")], machine=machine)
    ready(talk)
    seats(original).increment(10)
    talk.until(talk.agreed, 5)
    return talk, original


def ready(talk: Conversation, limit: float = 20) -> None:
    """Return when all are ready, and each sees exactly them."""

    def met() -> bool:
        names = sorted(peer.name for peer in talk.peers.values())
        seen = [[m.name for m in p.members() if m.state == "alive"] for p in talk.peers.values()]
        return all(p.readiness.ready for p in talk.peers.values()) and seen == [names] * len(names)

    talk.until(met, limit)


def copied(talk: Conversation) -> list[str]:
    """The names of the members that were told that they are copies."""
    return [told.member for _, _, told in talk.users if getattr(told, "kind", "") == "copied"]


def copy_of(talk: Conversation, name: str, **options: object) -> Peer:
    """Start a process from a copy of the directory of n1."""
    join = [where("n0")]
    return talk.peer(name, recovered=dict(talk.disks["n1"]), join=join, **options)  # type: ignore[arg-type]


def test_the_clone_of_a_machine_is_a_new_member_with_the_name_of_its_own() -> None:
    talk, original = with_seats("web")
    before = original.id
    clone = copy_of(talk, "n3", machine="clone")
    assert (clone.name, clone.id) == ("web", before), "it is the same member, if that ended"
    ready(talk, 3)
    assert (original.name, original.id) == ("web", before)
    assert clone.name == "clone"
    assert clone.id != before
    talk.run(5)
    assert (seats(original).rights, seats(clone).rights) == (10, 0)
    assert copied(talk) == ["clone"]
    assert talk.conflicts == talk.told("MemberFailed") == []
    talk.kill("n3")
    again = talk.peer("n3", machine="other", recovered=dict(talk.disks["n3"]), join=[where("n0")])
    ready(talk)
    talk.run(1)
    assert (again.name, again.id, seats(again).rights) == ("clone", clone.id, 0)


@pytest.mark.parametrize(("given", "name"), [("n3", "n3"), ("n1", "host")])
def test_a_copy_keeps_the_name_that_it_was_given_unless_the_original_has_it(
    given: str, name: str
) -> None:
    talk, original = with_seats()
    talk.peers["original"] = talk.peers.pop("n1")
    copy = copy_of(talk, given, address=where("n3"), host="host")
    ready(talk, 5)
    assert (original.name, copy.name) == ("n1", name)
    assert copy.id != original.id
    talk.run(5)
    assert (seats(original).rights, seats(copy).rights) == (10, 0)
    assert copied(talk) == [name]


def test_what_a_copy_has_broadcast_is_not_sent_again() -> None:
    talk, original = with_seats()
    talk.blocked = lambda *ends: {*ends} == {original.address, where("n3")}
    copy = copy_of(talk, "n3")
    talk.until(lambda: "n3" in talk.views()["n0"], 1)
    talk.broadcast(copy, "once")
    talk.until(lambda: bool(talk.received("n0")), 1)
    assert copy.id == original.id
    talk.heal()
    talk.until(lambda: copy.id != original.id, 20)
    talk.run(5)
    assert talk.received("n0") == talk.received("n2") == [("n3", None)]


def test_copies_that_could_not_reach_each_other_sell_no_more_when_they_meet() -> None:
    talk, original = with_seats("web")
    talk.blocked = lambda *ends: (ends[0] == where("n3")) != (ends[1] == where("n3"))
    clone = copy_of(talk, "n3", machine="clone")
    talk.until(lambda: clone.readiness.ready, 15)
    talk.run(1)
    seats(original).decrement(3)
    seats(clone).decrement(4)
    talk.heal()
    ready(talk, 60)
    talk.until(talk.agreed, 10)
    assert (original.name, clone.name) == ("web", "clone")
    assert (seats(original).value, seats(original).rights, seats(clone).rights) == (3, 3, 0)


def test_a_copy_gives_back_the_rights_of_a_member_that_never_wrote() -> None:
    talk = Conversation()
    seller = talk.peer("n0", recovered={})
    original = talk.peer("n1", machine="web", recovered={}, join=[where("n0")])
    ready(talk)
    seats(seller).increment(10)
    seats(seller).transfer(10, "web")
    talk.until(talk.agreed, 5)
    talk.cut(["n0", "n1"], ["n3"])
    clone = copy_of(talk, "n3", machine="clone")
    talk.until(lambda: seats(clone).rights == 10, 20)
    talk.heal()
    ready(talk, 60)
    talk.until(talk.agreed, 10)
    assert (original.name, clone.name) == ("web", "clone")
    assert (seats(original).rights, seats(clone).rights) == (10, 0)


@pytest.mark.parametrize("loss", [0.0, 0.15])
def test_of_several_copies_that_start_at_once_one_has_the_rights(loss: float) -> None:
    """As containers of an image that has a data directory in it."""
    talk = Conversation(seed=4)
    first = talk.peer("n1", machine="built", recovered={})
    talk.run(0.1)
    seats(first).increment(10)
    talk.leave(first)
    talk.run(5)
    talk.kill("n1")
    talk.peer("n0")
    talk.loss = loss
    for number in range(3, 7):
        copy_of(talk, f"n{number}", machine="host")
    ready(talk, 30)
    talk.run(10)
    assert sorted(peer.name for peer in talk.peers.values()) == [
        "built", "host", "host-2", "host-3", "n0",
    ]  # fmt: skip
    rights = {peer.name: seats(peer).rights for peer in talk.peers.values()}
    assert rights == {"built": 10, "host": 0, "host-2": 0, "host-3": 0, "n0": 0}
    assert len(copied(talk)) == 3


@pytest.mark.parametrize("crashed", [True, False])
def test_a_volume_that_comes_back_elsewhere_is_the_same_member(crashed: bool) -> None:
    """As a container that was made again: with another address, and another host name."""
    talk, first = with_seats("3f2a")
    if not crashed:
        talk.leave(first)
        talk.run(1)
    talk.kill("n1")
    again = copy_of(talk, "n3", machine="b81e")
    ready(talk, 3)
    talk.run(1.1)
    assert (again.name, again.id) == ("3f2a", first.id)
    rights = {peer.name: seats(peer).rights for peer in talk.peers.values()}
    assert rights == {"n0": 0 if crashed else 10, "n2": 0, "3f2a": 10 if crashed else 0}
    talk.run(20)
    assert copied(talk) == talk.conflicts == talk.told("MemberFailed") == []


def test_a_member_whose_name_was_taken_meanwhile_has_another_one_and_its_rights() -> None:
    talk = Conversation()
    first = talk.peer("n1", machine="web", recovered={})
    talk.run(0.1)
    seats(first).increment(10)
    talk.leave(first)
    talk.run(5)
    talk.kill("n1")
    talk.peer("web", address=where("n0"))
    again = copy_of(talk, "n3", machine="b81e")
    ready(talk)
    talk.until(lambda: seats(again).rights == 10, 2)
    assert (again.name, again.id) == ("b81e", first.id)
    talk.kill("n3")
    after = talk.peer("n3", machine="c", recovered=dict(talk.disks["n3"]), join=[where("n0")])
    talk.until(lambda: seats(after).rights == 10, 12)
    assert after.name == "b81e"


def test_recorded_datagrams_make_no_copy_of_a_member() -> None:
    talk, first = with_seats("web")
    talk.listening = True
    clone = copy_of(talk, "n3", machine="clone")
    ready(talk, 3)
    assert clone.name == "clone"
    recorded = talk.wire
    for name in ("n1", "n3"):
        talk.kill(name)
    again = copy_of(talk, "n4", machine="clone")
    for _ in range(3):
        for datagram in recorded:
            talk.give(again, datagram, first.address)
        talk.run(1)
    ready(talk)
    assert (again.name, again.id) == ("web", first.id)


def test_a_member_with_a_new_given_name_has_its_rights_when_no_other_is_missing() -> None:
    """After a power cut. Were it a copy, the others could know of the member that it was."""
    talk, first = with_seats("3f2a")
    for name in ("n0", "n1", "n2"):
        talk.kill(name)
    named = copy_of(talk, "shop")
    ready(talk)
    talk.run(5)
    assert (named.name, named.id, seats(named).rights) == ("shop", first.id, 0)
    for name in ("n0", "n2"):
        talk.peer(name, recovered=dict(talk.disks[name]), join=[where("shop")])
    talk.until(lambda: seats(named).rights == 10, 10)


def test_a_member_that_was_alone_has_its_rights_at_once_with_and_without_a_given_name() -> None:
    talk = Conversation()
    disk: dict[bytes, bytes] = {}
    for boot, (machine, name) in enumerate([("3f2a", "3f2a"), (None, "n0"), ("b81e", "n0")]):
        peer = talk.peer("n0", machine=machine, recovered=disk)
        talk.run(0.1)
        seats(peer).increment(10)
        assert (peer.name, seats(peer).rights) == (name, 10 * (boot + 1))
        talk.leave(peer)
        talk.run(5)
        disk = dict(talk.disks["n0"])


def test_all_containers_are_made_again_at_once() -> None:
    talk = Conversation()
    labels = ["n0", "n1", "n2"]
    for label in labels:
        talk.peer(label, machine=f"old-{label}", recovered={}, join=[where("n0")])
    ready(talk)
    seats(talk.peers["n1"]).increment(10)
    talk.until(talk.agreed, 5)
    before = {peer.name: peer.id for peer in talk.peers.values()}
    for peer in talk.peers.values():
        talk.leave(peer)
    talk.run(5)
    for label in labels:
        disk, address = talk.disks[talk.kill(label).name.removeprefix("old-")], where(f"a{label}")
        talk.peer(
            label, machine=f"new-{label}", recovered=disk, address=address, join=[where("an0")]
        )
    ready(talk)
    talk.run(2)
    assert {peer.name: peer.id for peer in talk.peers.values()} == before
    assert sum(seats(peer).rights for peer in talk.peers.values()) == 10
