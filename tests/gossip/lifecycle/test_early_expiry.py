"""Expired data is freed although every process is short-lived, but never by a wrong clock."""

from dataclasses import replace

import pytest

from coterie.gossip import Timing
from coterie.gossip.clock import cluster_clock
from coterie.gossip.timing import SECOND
from tests.gossip.expiry.clusters import cluster, expire
from tests.gossip.virtual_network import VirtualNetwork, address_of

HOUR = 3600 * SECOND


def stored(net, word):
    """Return how many keys that contain `word` are in the memory of all running peers."""
    tables = [t for peer in net.peers.values() for t in (peer.store.entries, peer.store.removals)]
    return sum(word.encode() in key for table in tables for key in table)


def stop(net, *names, kill=False):
    for name in names:
        if not kill:
            net.leave(net.peers[name])
            net.until(lambda name=name: net.peers[name].phase == "left", 30)
        net.kill(name)


def start(net, *names, disk=True):
    seeds = [address_of(name) for name in {*net.peers, *names}]
    for name in names:
        recovered = {**net.disks[name]} if disk else None
        net.peer(name, join=sorted(seeds), recovered=recovered)


def recycle(net, names, *, life, rounds, kill=False, disk=True):
    """Restart `names` in turn, so that each process lives for about `life` seconds."""
    for name in [*names] * rounds:
        stop(net, name, kill=kill)
        start(net, name, disk=disk)
        net.run(life / len(names))


def write(net, name, seconds):
    peer = net.peers[name]
    peer.map("m").put("entry", 1, ttl=seconds)
    peer.set("cart").add(1)
    expire(net, peer, "cart", seconds)
    net.run(0.1)


@pytest.mark.parametrize("down", [5, 4000])
def test_script_frees_what_its_previous_runs_wrote(down):
    net, _ = cluster(1)
    write(net, "n0", 2)
    for _ in range(3):
        stop(net, "n0")
        net.run(down)
        start(net, "n0")
    assert stored(net, "entry") == stored(net, "cart") == 0


@pytest.mark.parametrize(
    ("size", "options"),
    [(1, {"kill": True}), (3, {}), (3, {"kill": True}), (3, {"disk": False}), (8, {})],
    ids=str,
)
def test_recycled_workers_free_entries_and_names(size, options):
    net, _ = cluster(size)
    write(net, "n0", 4)
    recycle(net, sorted(net.peers), life=3, rounds=6, **options)
    assert stored(net, "entry") == stored(net, "cart") == 0


@pytest.mark.parametrize("survivors", [["n0"], ["n0", "n1"]], ids=len)
@pytest.mark.parametrize("kill", [False, True])
def test_survivors_of_a_lost_host_free_entries_after_restarting_together(survivors, kill):
    net, _ = cluster(4)
    stop(net, *sorted(net.peers.keys() - survivors), kill=True)
    net.run(30)
    write(net, "n0", 60)
    for _ in range(2):
        stop(net, *survivors, kill=kill)
        net.run(120)
        start(net, *survivors)
        net.run(15)
    assert stored(net, "entry") == 0


def test_new_process_asks_again_if_the_clock_readings_are_lost(monkeypatch):
    net, _ = cluster(8)
    write(net, "n1", 60)
    stop(net, "n0")
    with monkeypatch.context() as patch:
        patch.setattr(cluster_clock.ClusterClock, "on_reading", lambda *_, **__: None)
        start(net, "n0")
        net.until(lambda: net.peers["n0"].readiness.ready, 10)
        net.run(0.2)
    net.run(0.5)
    assert net.peers["n0"].components.clock.is_verified


def test_survivor_that_never_becomes_ready_frees_entries():
    net, _ = cluster(2)
    stop(net, "n1", kill=True)
    write(net, "n0", 5)
    for _ in range(5):
        stop(net, "n0")
        net.run(30)
        start(net, "n0")
        assert not net.peers["n0"].readiness.ready
    assert stored(net, "entry") == 0


def test_survivors_without_disks_inherit_the_confirmed_time_from_each_other():
    net, _ = cluster(4)
    stop(net, "n2", "n3", kill=True)
    net.run(30)
    write(net, "n0", 5)
    recycle(net, ["n0", "n1"], life=10, rounds=9, disk=False)
    assert stored(net, "entry") == 0


@pytest.mark.parametrize("size", [3, 4], ids=["majority", "half"])
@pytest.mark.parametrize("life", [10, 70])
def test_wait_for_a_lost_host_ends_although_the_survivors_are_recycled(size, life):
    timing = replace(Timing.lan(), horizon=100 * SECOND, reap_after=200 * SECOND)
    net, _ = cluster(size, timing=timing)
    stop(net, *sorted(net.peers)[2:], kill=True)
    write(net, "n0", 5)
    recycle(net, ["n0", "n1"], life=life, rounds=70 // life)
    assert stored(net, "cart") > 0, "a lost member may have extended the deadline"
    recycle(net, ["n0", "n1"], life=life, rounds=(140 if size == 3 else 280) // life)
    assert stored(net, "cart") == 0


def test_stable_time_adds_up_over_processes_after_the_clock_was_set(monkeypatch):
    monkeypatch.setattr(cluster_clock, "TRUSTED_AFTER_NS", 60 * SECOND)
    net, _ = cluster(1)
    write(net, "n0", 100)
    stop(net, "n0")
    net.clock_offsets["n0"] = HOUR
    start(net, "n0")
    recycle(net, ["n0"], life=5, rounds=11)
    assert stored(net, "entry") == 1
    recycle(net, ["n0"], life=5, rounds=3)
    assert stored(net, "entry") == stored(net, "cart") == 0


@pytest.mark.parametrize("is_stopped", [False, True])
@pytest.mark.parametrize("size", [1, 2])
def test_restarts_do_not_make_a_wrong_clock_trusted(size, is_stopped):
    net, _ = cluster(size)
    names = sorted(net.peers)
    net.run(20)
    write(net, "n0", 1000)
    stop(net, *names if is_stopped else ())
    net.clock_offsets.update(dict.fromkeys(names, HOUR))
    start(net, *names if is_stopped else ())
    recycle(net, names, life=12, rounds=6)
    net.clock_offsets.clear()
    net.run(15)
    for peer in net.peers.values():
        assert (peer.map("m").value, peer.set("cart").value) == ({"entry": 1}, {1})


def test_survivors_keep_entries_however_long_their_clocks_are_wrong(monkeypatch):
    monkeypatch.setattr(cluster_clock, "TRUSTED_AFTER_NS", 20 * SECOND)
    net, _ = cluster(4)
    write(net, "n0", 1000)
    stop(net, "n2", "n3", kill=True)
    net.run(30)
    stop(net, "n0", "n1")
    net.clock_offsets.update(n0=HOUR, n1=HOUR)
    start(net, "n0", "n1")
    recycle(net, ["n0", "n1"], life=30, rounds=5)
    assert stored(net, "entry") == 2


def test_member_that_was_its_own_majority_waits_for_the_clocks_of_those_that_return():
    net = VirtualNetwork()
    others = [net.peer(n, join=[address_of("n0")], recovered={}) for n in ("n0", "n1")]
    net.clock_offsets["n2"] = HOUR
    net.peer("n2", recovered={})
    net.run(15)
    others[0].map("m").put("entry", 1, ttl=1000)
    stop(net, "n2")
    start(net, "n2")
    net.until(lambda: net.peers["n2"].readiness.ready, 10)
    assert net.peers["n2"].components.clock.confirmed_time() < others[0].components.clock() + SECOND
    net.run(90)
    assert [peer.map("m").get("entry") for peer in net.peers.values()] == [1] * 3


def test_restarted_member_lets_a_writer_with_a_slow_clock_correct_its_deadline():
    net, (_, _, writer) = cluster(3)
    net.clock_offsets["n2"] = -HOUR
    write(net, "n2", 100)
    recycle(net, ["n0"], life=0.5, rounds=8)
    assert writer.components.clock.steps
    net.run(20)
    for peer in net.peers.values():
        assert (peer.map("m").value, peer.set("cart").value) == ({"entry": 1}, {1})


@pytest.mark.parametrize("life", [4, 90])
def test_recycled_workers_free_entries_although_their_clocks_differ(life):
    net = VirtualNetwork()
    net.clock_offsets["n1"] = 3 * SECOND
    start_new = [net.peer(name, join=[address_of("n0")], recovered={}) for name in ("n0", "n1")]
    net.until(lambda: all(peer.readiness.ready for peer in start_new), 30)
    net.run(15)
    write(net, "n0", life + 5)
    recycle(net, ["n0", "n1"], life=life, rounds=max(3, 32 // life))
    assert stored(net, "entry") == stored(net, "cart") == 0


def test_downtime_does_not_make_the_outvoted_clock_of_the_last_member_trusted():
    net, _ = cluster(3)
    net.clock_offsets["n2"] = 2 * HOUR
    net.run(30)
    write(net, "n0", 3600)
    stop(net, "n0", "n1", "n2")
    net.run(900)
    start(net, "n2")
    net.run(90)
    start(net, "n0", "n1")
    net.run(30)
    for peer in net.peers.values():
        assert (peer.map("m").value, peer.set("cart").value) == ({"entry": 1}, {1})


def test_survivor_frees_entries_after_a_long_pause():
    net, _ = cluster(2)
    stop(net, "n1", kill=True)
    write(net, "n0", 30)
    clock = net.peers["n0"].components.clock
    # The clock has not been read for 35 s, as after a pause.
    clock._last_read_at -= 35 * SECOND
    clock.refresh()
    assert clock.steps[-1].slept
    net.run(160)
    assert stored(net, "entry") == 0


@pytest.mark.parametrize("seconds", [20, 20.3, 20.6, 41])
def test_restart_does_not_make_a_member_forget_the_missing_members(seconds):
    net, _ = cluster(3)
    net.cut(["n0"], ["n1", "n2"])
    net.run(seconds)
    net.peers["n0"].map("m")["unsent"] = 1
    stop(net, "n0")
    start(net, "n0")
    net.run(30)
    assert net.peers["n0"].components.quorum.view.expected == 3


def test_wait_starts_over_after_a_long_downtime():
    net, _ = cluster(3, timing=replace(Timing.lan(), reap_after=100 * SECOND))
    net.cut(["n0"], ["n1", "n2"])
    net.run(90)
    stop(net, "n0", kill=True)
    net.run(120)
    start(net, "n0")
    net.run(90)
    assert net.peers["n0"].components.quorum.view.expected == 3
