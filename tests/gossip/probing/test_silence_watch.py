"""Failure detection by members whose timers are always late."""

from dataclasses import replace
from heapq import heapify, heapreplace
from random import Random

import pytest

from coterie.gossip import MemberFailed, MemberSuspected
from coterie.gossip.member import State
from coterie.sim import Simulation
from tests.gossip.prober_harness import TIMING, ProberHarness
from tests.gossip.virtual_network import SECOND, WALL


def start_cluster(size):
    sim = Simulation(size, seed=1)
    sim.run_until(Simulation.converged, 60)
    sim.run(5)
    return sim


def run_jobs(sim, nodes, job_seconds, seconds):
    """Block each of `nodes` for 98% of the time, at moments of its own."""
    random = Random(1)
    end = sim.now + seconds
    for node in nodes:
        node.pause()
    changes = [(sim.now + random.uniform(0, job_seconds), node.name, True) for node in nodes]
    heapify(changes)
    while changes[0][0] < end:
        at, name, is_paused = changes[0]
        sim.run(max(0, at - sim.now))
        if is_paused:
            sim[name].resume()
            duration = job_seconds / 49
        else:
            sim[name].pause()
            duration = job_seconds * random.uniform(0.7, 1.3)
        heapreplace(changes, (at + duration, name, not is_paused))


def reports(sim, kind):
    """Return the observer and the subject of each event of the given `kind`."""
    return {(by, event.member.name) for _, by, event in sim.events if isinstance(event, kind)}


def lag(harness, seconds):
    for _ in range(seconds // 10):
        harness.jump_to(harness.now + 10 * SECOND)


@pytest.mark.parametrize(
    ("survivors", "dead", "job_seconds", "is_host_dead"),
    [
        (2, 1, 1, True),
        (1, 1, 5, True),
        (2, 1, 5, False),
        (3, 3, 15, True),
        (1, 11, 30, True),
        (2, 1, 50, True),
    ],
)
def test_busy_members_declare_exactly_the_dead_failed(survivors, dead, job_seconds, is_host_dead):
    sim = start_cluster(survivors + dead)
    busy = sim.nodes[:survivors]
    victims = sim.nodes[survivors:]
    for victim in victims:
        victim.crash(power=is_host_dead)
    run_jobs(sim, busy, job_seconds, 300)
    expected = {(node.name, victim.name) for node in busy for victim in victims}
    assert reports(sim, MemberFailed) == expected


def test_busy_members_do_not_suspect_each_other():
    sim = start_cluster(3)
    run_jobs(sim, sim.nodes, 15, 600)
    assert not reports(sim, MemberSuspected)


def test_member_that_falls_behind_its_socket_accuses_nobody():
    sim = start_cluster(3)
    sim["n0"].slow(3)
    sim.run(300)
    assert {subject for _, subject in reports(sim, MemberSuspected)} == {"n0"}


def test_one_long_pause_does_not_complete_a_silence():
    harness = ProberHarness("a")
    lag(harness, 20)
    harness.jump_to(3600 * SECOND)
    lag(harness, 20)
    assert harness.states() == {State.ALIVE}


@pytest.mark.parametrize(
    ("sender", "epoch", "state"),
    [("a", WALL, State.ALIVE), ("relay", WALL, State.ALIVE), ("a", WALL + 1, State.SUSPECT)],
)
def test_late_ack_ends_the_silence_unless_the_target_has_restarted(sender, epoch, state):
    harness = ProberHarness("a")
    lag(harness, 60)
    repeated, _ = max(harness.probes, key=harness.probes.count)
    harness.ack(repeated, sender, epoch)
    lag(harness, 40)
    assert harness.states() == {state}


def test_silent_suspect_gets_the_whole_suspicion_timeout():
    harness = ProberHarness("a", timing=replace(TIMING, suspicion_min=200 * SECOND))
    lag(harness, 250)
    assert harness.states() == {State.SUSPECT}
    lag(harness, 50)
    assert harness.states() == {State.FAILED}
