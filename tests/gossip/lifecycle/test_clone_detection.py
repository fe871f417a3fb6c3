"""When two processes run from copies of one data directory, the clone becomes a new member."""

import pytest

from coterie.gossip import Peer
from tests.gossip.counters.readings import seats
from tests.gossip.virtual_network import SECOND, VirtualNetwork, address_of, claim


def with_seats(machine: str | None = None) -> tuple[VirtualNetwork, Peer]:
    """Start three members, and return the network and n1, which has the rights to ten seats.

    If `machine` is given, n1 names itself automatically from that hostname.
    """
    net = VirtualNetwork()
    for name in ("n0", "n2"):
        net.peer(name, recovered={}, join=[address_of("n0")])
    original = net.peer("n1", recovered={}, join=[address_of("n0")], machine=machine)
    wait_ready(net)
    seats(original).increment(10)
    net.until(net.has_same_data, 5)
    return net, original


def wait_ready(net: VirtualNetwork, limit: float = 20) -> None:
    """Wait until all peers are ready and see exactly each other alive."""

    def converged() -> bool:
        names = sorted(peer.name for peer in net.peers.values())
        seen = [[m.name for m in p.members() if m.state == "alive"] for p in net.peers.values()]
        return all(p.readiness.ready for p in net.peers.values()) and seen == [names] * len(names)

    net.until(converged, limit)


def clone_warnings(net: VirtualNetwork) -> list[str]:
    """Return the new names of the members that reported being clones."""
    return [each.member for _, _, each in net.user_effects if getattr(each, "kind", "") == "cloned"]


def start_clone(net: VirtualNetwork, name: str, **options: object) -> Peer:
    """Start a peer from a copy of n1's data directory."""
    join = [address_of("n0")]
    return net.peer(name, recovered=dict(net.disks["n1"]), join=join, **options)  # type: ignore[arg-type]


def test_clone_becomes_a_new_member_named_after_its_host() -> None:
    net, original = with_seats("web")
    before = original.id
    clone = start_clone(net, "n3", machine="clone")
    assert (clone.name, clone.id) == ("web", before), "a clone must start like a normal restart"
    wait_ready(net, 3)
    assert (original.name, original.id) == ("web", before)
    assert clone.name == "clone"
    assert clone.id != before
    net.run(5)
    assert (seats(original).rights, seats(clone).rights) == (10, 0)
    assert clone_warnings(net) == ["clone"]
    assert net.conflicts == net.member_events("MemberFailed") == []
    net.kill("n3")
    restarted = net.peer(
        "n3", machine="other", recovered=dict(net.disks["n3"]), join=[address_of("n0")]
    )
    wait_ready(net)
    net.run(1)
    assert (restarted.name, restarted.id, seats(restarted).rights) == ("clone", clone.id, 0)


@pytest.mark.parametrize(("given", "name"), [("n3", "n3"), ("n1", "host")])
def test_clone_keeps_its_configured_name_unless_the_original_has_it(given: str, name: str) -> None:
    net, original = with_seats()
    net.peers["original"] = net.peers.pop("n1")
    clone = start_clone(net, given, address=address_of("n3"), host="host")
    wait_ready(net, 5)
    assert (original.name, clone.name) == ("n1", name)
    assert clone.id != original.id
    net.run(5)
    assert (seats(original).rights, seats(clone).rights) == (10, 0)
    assert clone_warnings(net) == [name]


def test_broadcast_of_a_clone_is_not_redelivered_after_detection() -> None:
    net, original = with_seats()
    net.blocked = lambda *ends: {*ends} == {original.address, address_of("n3")}
    clone = start_clone(net, "n3")
    net.until(lambda: "n3" in net.views()["n0"], 1)
    net.broadcast(clone, "once")
    net.until(lambda: bool(net.received("n0")), 1)
    assert clone.id == original.id
    net.heal()
    net.until(lambda: clone.id != original.id, 20)
    net.run(5)
    assert net.received("n0") == net.received("n2") == [("n3", None)]


def test_partitioned_clone_loses_its_rights_when_the_partition_heals() -> None:
    net, original = with_seats("web")
    net.blocked = lambda *ends: (ends[0] == address_of("n3")) != (ends[1] == address_of("n3"))
    clone = start_clone(net, "n3", machine="clone")
    net.until(lambda: clone.readiness.ready, 15)
    net.run(1)
    seats(original).decrement(3)
    seats(clone).decrement(4)
    net.heal()
    wait_ready(net, 60)
    net.until(net.has_same_data, 10)
    assert (original.name, clone.name) == ("web", "clone")
    assert (seats(original).value, seats(original).rights, seats(clone).rights) == (3, 3, 0)


@pytest.mark.slow
@pytest.mark.parametrize("original_returns_first", [False, True])
def test_one_process_keeps_the_key_if_both_rename_themselves(original_returns_first) -> None:
    net = VirtualNetwork(seed=0)
    net.cluster(2)
    join = [address_of("n0")]
    net.cut(["n0", "n1", "original", "clone"], ["rival"])
    net.peer("rival", machine="web", join=join, bootstrap=True)
    net.run(1)
    original = net.peer("original", machine="web", recovered={}, join=join)
    seats(original).increment(10)
    net.run(5)
    before = original.id

    net.cut(["n0", "n1", "clone"], ["rival"], ["original"])
    net.run(30)
    clone = net.peer("clone", machine="web", recovered=dict(net.disks["original"]), join=join)
    net.run(5)
    net.cut(["n0", "n1", "clone", "rival"], ["original"])
    net.run(40)
    assert (clone.name, clone.id) == ("web-2", before)

    net.cut(["n0", "n1"], ["rival"], ["clone"], ["original"])
    net.run(30)
    if original_returns_first:
        net.cut(["n0", "n1", "original"], ["rival"], ["clone"])
        net.until(lambda: net.views()["n0"].get("web") == "alive", 40)
    net.heal()
    net.until(lambda: clone.id != original.id, 60)
    wait_ready(net)
    net.run(10)
    keeper, new_member = (clone, original) if original_returns_first else (original, clone)
    assert keeper.id == before
    assert (seats(keeper).rights, seats(new_member).rights) == (10, 0)


def test_clone_returns_the_rights_of_an_original_that_never_wrote() -> None:
    net = VirtualNetwork()
    seller = net.peer("n0", recovered={})
    original = net.peer("n1", machine="web", recovered={}, join=[address_of("n0")])
    wait_ready(net)
    seats(seller).increment(10)
    seats(seller).transfer(10, "web")
    net.until(lambda: net.has_same_data() and not original.store.is_unsaved, 5)
    net.cut(["n0", "n1"], ["n3"])
    clone = start_clone(net, "n3", machine="clone")
    net.until(lambda: seats(clone).rights == 10, 20)
    net.heal()
    wait_ready(net, 60)
    net.until(net.has_same_data, 10)
    assert (original.name, clone.name) == ("web", "clone")
    assert (seats(original).rights, seats(clone).rights) == (10, 0)


@pytest.mark.parametrize("loss", [0.0, 0.15])
def test_only_one_of_several_concurrent_clones_keeps_the_rights(loss: float) -> None:
    """This happens with containers whose image includes a data directory."""
    net = VirtualNetwork(seed=4)
    first = net.peer("n1", machine="built", recovered={})
    net.run(0.1)
    seats(first).increment(10)
    net.leave(first)
    net.run(5)
    net.kill("n1")
    net.peer("n0")
    net.loss = loss
    for number in range(3, 7):
        start_clone(net, f"n{number}", machine="host")
    wait_ready(net, 30)
    net.run(10)
    assert sorted(peer.name for peer in net.peers.values()) == [
        "built", "host", "host-2", "host-3", "n0",
    ]  # fmt: skip
    rights = {peer.name: seats(peer).rights for peer in net.peers.values()}
    assert rights == {"built": 10, "host": 0, "host-2": 0, "host-3": 0, "n0": 0}
    assert len(clone_warnings(net)) == 3


@pytest.mark.parametrize("crashed", [True, False])
def test_moved_data_directory_is_not_mistaken_for_a_clone(crashed: bool) -> None:
    """A recreated container has the same volume, but a new address and hostname."""
    net, first = with_seats("3f2a")
    if not crashed:
        net.leave(first)
        net.run(1)
    net.kill("n1")
    restarted = start_clone(net, "n3", machine="b81e")
    wait_ready(net, 3)
    net.run(1.1)
    assert (restarted.name, restarted.id) == ("3f2a", first.id)
    rights = {peer.name: seats(peer).rights for peer in net.peers.values()}
    assert rights == {"n0": 0, "n2": 0, "3f2a": 10}
    net.run(20)
    assert clone_warnings(net) == net.conflicts == net.member_events("MemberFailed") == []


def test_member_whose_name_was_taken_renames_itself_and_keeps_its_rights() -> None:
    net = VirtualNetwork()
    first = net.peer("n1", machine="web", recovered={})
    net.run(0.1)
    seats(first).increment(10)
    net.leave(first)
    net.run(5)
    net.kill("n1")
    net.peer("web", address=address_of("n0"))
    restarted = start_clone(net, "n3", machine="b81e")
    wait_ready(net)
    net.until(lambda: seats(restarted).rights == 10, 2)
    assert (restarted.name, restarted.id) == ("b81e", first.id)
    net.kill("n3")
    after = net.peer("n3", machine="c", recovered=dict(net.disks["n3"]), join=[address_of("n0")])
    net.until(lambda: seats(after).rights == 10, 12)
    assert after.name == "b81e"


def test_report_of_a_further_clone_does_not_shorten_the_wait_for_the_first() -> None:
    net, original = with_seats("web")
    detector = original.components.clone_detector
    undecided_until = detector.undecided_until = net.now + 60 * SECOND
    detector.on_clone_reported(claim("n3"), net.now)
    assert detector.undecided_until == undecided_until


def test_replayed_datagrams_do_not_trigger_clone_detection() -> None:
    net, first = with_seats("web")
    net.capturing = True
    clone = start_clone(net, "n3", machine="clone")
    wait_ready(net, 3)
    assert clone.name == "clone"
    recorded = net.wire
    for name in ("n1", "n3"):
        net.kill(name)
    restarted = start_clone(net, "n4", machine="clone")
    for _ in range(3):
        for datagram in recorded:
            net.deliver(restarted, datagram, first.address)
        net.run(1)
    wait_ready(net)
    assert (restarted.name, restarted.id) == ("web", first.id)


def test_renamed_member_recovers_its_rights_once_no_member_is_missing() -> None:
    """After a power cut, the member may be a clone whose original only missing members know."""
    net, first = with_seats("3f2a")
    for name in ("n0", "n1", "n2"):
        net.kill(name)
    named = start_clone(net, "shop")
    wait_ready(net)
    net.run(5)
    assert (named.name, named.id, seats(named).rights) == ("shop", first.id, 0)
    for name in ("n0", "n2"):
        net.peer(name, recovered=dict(net.disks[name]), join=[address_of("shop")])
    net.until(lambda: seats(named).rights == 10, 10)


def test_single_member_recovers_its_rights_immediately_under_any_name() -> None:
    net = VirtualNetwork()
    disk: dict[bytes, bytes] = {}
    for boot, (machine, name) in enumerate([("3f2a", "3f2a"), (None, "n0"), ("b81e", "n0")]):
        peer = net.peer("n0", machine=machine, recovered=disk)
        net.run(0.1)
        seats(peer).increment(10)
        assert (peer.name, seats(peer).rights) == (name, 10 * (boot + 1))
        net.leave(peer)
        net.run(5)
        disk = dict(net.disks["n0"])


def test_identities_and_rights_survive_recreating_all_containers() -> None:
    net = VirtualNetwork()
    labels = ["n0", "n1", "n2"]
    for label in labels:
        net.peer(label, machine=f"old-{label}", recovered={}, join=[address_of("n0")])
    wait_ready(net)
    seats(net.peers["n1"]).increment(10)
    net.until(net.has_same_data, 5)
    before = {peer.name: peer.id for peer in net.peers.values()}
    for peer in net.peers.values():
        net.leave(peer)
    net.run(5)
    for label in labels:
        disk, address = (
            net.disks[net.kill(label).name.removeprefix("old-")],
            address_of(f"a{label}"),
        )
        net.peer(
            label, machine=f"new-{label}", recovered=disk, address=address, join=[address_of("an0")]
        )
    wait_ready(net)
    net.run(2)
    assert {peer.name: peer.id for peer in net.peers.values()} == before
    assert sum(seats(peer).rights for peer in net.peers.values()) == 10
