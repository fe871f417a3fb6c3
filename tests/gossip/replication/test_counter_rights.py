"""The rights of bounded counters come back when the process that has them ends."""

import pytest

from coterie.crdt import BoundedCounter, CrdtError
from coterie.sim import Simulation
from tests.gossip.conversation import Conversation, where


def stocked(**kwargs):
    sim = Simulation(nodes=3, seed=17, **kwargs)
    sim.run(12.0)
    sim["n0"].bounded("stock").increment(10)
    sim["n0"].bounded("stock").decrement(3)
    sim.run(2.0)
    return sim


def rights(sim):
    return {node.name: node.bounded("stock").rights for node in sim.nodes if node.running}


def test_a_member_that_leaves_gives_its_rights_away():
    sim = stocked()
    assert rights(sim) == {"n0": 7, "n1": 0, "n2": 0}
    sim["n0"].leave()
    sim.run(5.0)
    assert rights(sim) == {"n1": 7, "n2": 0}
    sim["n1"].bounded("stock").decrement(7)
    sim.run(2.0)
    assert sim["n2"].bounded("stock").value == 0


def test_the_next_boot_of_a_directory_takes_the_rights_of_the_last():
    sim = stocked()
    for _ in range(3):
        sim["n0"].crash()
        sim.run(3.0)
        sim["n0"].restart()
        sim.run(15.0)
        assert rights(sim) == {"n0": 7, "n1": 0, "n2": 0}
    records = [key for key in sim["n0"].snapshot().records if key.startswith(b"w")]
    assert len(records) == 1, "those of earlier boots are not kept"


def test_who_makes_a_member_leave_takes_its_rights():
    sim = stocked()
    sim["n0"].crash()
    sim.run(20.0)
    assert sim["n1"].members()["n0"] == "failed"
    assert rights(sim) == {"n1": 0, "n2": 0}
    assert sim["n2"]._peer().force_leave("n0", sim._world.queue.now)
    sim.run(5.0)
    assert rights(sim) == {"n1": 0, "n2": 7}


def test_one_of_several_that_make_a_member_leave_at_once_has_its_rights():
    sim = stocked()
    sim["n0"].crash()
    sim.run(20.0)
    assert all(sim[name].force_leave("n0") for name in ("n1", "n2"))
    sim.run(5.0)
    assert sorted(rights(sim).values()) == [0, 7]


def test_a_member_that_leaves_passes_on_what_it_has_just_inherited():
    sim = stocked()
    sim["n0"].crash()
    sim.run(20.0)
    assert sim["n1"]._peer().force_leave("n0", sim._world.queue.now)
    sim["n1"].leave()
    sim.run(5.0)
    assert rights(sim) == {"n2": 7}


def test_rights_are_transferred_to_members_by_name():
    sim = stocked()
    sim["n0"].bounded("stock").transfer(4, "n2")
    sim.run(2.0)
    assert rights(sim) == {"n0": 3, "n1": 0, "n2": 4}
    with pytest.raises(CrdtError, match="no running member is called 'n7'"):
        sim["n0"].bounded("stock").transfer(1, "n7")
    sim["n0"].bounded("stock").transfer(3, "n0")
    assert rights(sim)["n0"] == 3


def test_rights_of_members_that_no_member_lists_can_be_released():
    """After a power cut, two of three do not return."""
    sim = stocked()
    sim["n1"].bounded("stock").increment(5)
    sim.run(2.0)
    for node in sim.nodes:
        node.crash()
    sim["n2"].restart()
    sim.run(20.0)
    assert (sim["n2"].bounded("stock").value, rights(sim)) == (12, {"n2": 0})
    peer = sim["n2"]._peer()
    assert peer.quorum.missing == ("n0", "n1")
    assert peer.force_leave("n0", sim._world.queue.now)
    sim.run(1.0)
    assert rights(sim) == {"n2": 0}, "the other one may return with its rights"
    assert peer.force_leave("n1", sim._world.queue.now)
    sim.run(1.0)
    assert rights(sim) == {"n2": 12}


def test_a_name_that_nobody_knows_can_be_made_to_leave_while_rights_are_nobodys():
    talk = with_seats_at_n1()
    data = {key: value for key, value in talk.disks["n1"].items() if key.startswith(b"d")}
    alone = talk.peer("n9", recovered=data)
    talk.run(0.1)
    assert (seats(alone).value, seats(alone).rights) == (7, 0)
    assert not alone.force_leave("n9", talk.now), "it runs"
    assert alone.force_leave("n1", talk.now)
    talk.run(2)
    assert seats(alone).rights == 7
    assert not alone.force_leave("n1", talk.now), "no rights are left to take"


# With a data directory that is copied, or a process that crashes at any time.


def seats(peer):
    return peer.open_value("seats", BoundedCounter)


def with_seats_at_n1():
    """Three members with disks, of which n1 has the rights to seven seats."""
    talk = Conversation()
    for name in ("n0", "n1", "n2"):
        talk.peer(name, recovered={}, join=[where("n0")])
    talk.until(talk.settled, 30)
    seats(talk.peers["n1"]).increment(7)
    talk.until(talk.agreed, 5)
    return talk


def restart(talk, name, disk_of):
    """Start a member with its own disk, or with a copy of another member's."""
    talk.disks[name] = dict(talk.disks[disk_of])
    return talk.peer(name, recovered=dict(talk.disks[name]), join=[where("n0")])


def until_ready(talk, peer):
    talk.until(lambda: peer.readiness.ready, 15)
    talk.run(0.1)


@pytest.mark.parametrize("apart", [False, True])
def test_a_copy_of_a_data_directory_brings_another_member_no_rights(apart):
    talk = with_seats_at_n1()
    talk.kill("n0")
    if apart:
        talk.cut(["n0"], ["n1", "n2"])
    for disk_of in ("n1", "n0"):  # also when it starts again from what is its own disk by then
        until_ready(talk, copy := restart(talk, "n0", disk_of))
        assert (seats(copy).value, seats(copy).rights) == (7, 0)
    seats(talk.peers["n1"]).transfer(4, "n2")
    seats(talk.peers["n1"]).decrement(3)
    talk.heal()
    talk.until(lambda: talk.settled() and talk.agreed(), 60)
    seats(talk.peers["n1"]).increment(5)
    assert {name: seats(peer).rights for name, peer in talk.peers.items()} == {
        "n0": 0,
        "n1": 5,
        "n2": 4,
    }


@pytest.mark.parametrize("apart", [False, True])
def test_a_member_has_its_rights_again_when_it_is_ready(apart):
    talk = with_seats_at_n1()
    talk.kill("n1")
    if apart:
        talk.cut(["n1"], ["n0", "n2"])
    until_ready(talk, again := restart(talk, "n1", "n1"))
    assert seats(again).rights == 7


def test_a_member_that_crashes_before_it_took_its_rights_takes_them_later():
    talk = with_seats_at_n1()
    again = restart(talk, "n1", "n1")
    while not again.readiness.ready:
        talk._step()
    assert seats(again).rights == 0
    until_ready(talk, again := restart(talk, "n1", "n1"))
    assert seats(again).rights == 7


def test_a_directory_that_was_used_under_another_name_has_the_rights_of_its_member():
    talk = with_seats_at_n1()
    talk.kill("n1")
    until_ready(talk, other := restart(talk, "n3", "n1"))
    assert seats(other).rights == 0
    talk.kill("n3")
    until_ready(talk, again := restart(talk, "n1", "n3"))
    assert seats(again).rights == 7
