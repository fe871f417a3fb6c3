"""Half of a cluster or more is gone at once: all that stay know it of each, within a bound."""

from __future__ import annotations

from random import Random

import pytest

from coterie.gossip import MemberFailed, Timing
from coterie.gossip.timing import SECOND
from coterie.sim import Simulation

BOUND = 4.0
"""Virtual seconds, for these sizes and seeds; `docs/guarantees.md` says what others take."""


def settled(members: int, seed: int, timing: Timing | None = None) -> tuple[Simulation, Random]:
    """A cluster that agrees, at a random moment of an interval, and what else is random."""
    sim, chance = Simulation(members, seed, timing=timing), Random(seed)
    sim.run_until(Simulation.converged, timeout=30.0)
    sim.run(3.0 + chance.random())
    return sim, chance


def halves(members: int, seed: int) -> tuple[Simulation, set[str], set[str]]:
    """Such a cluster, and two random halves of it."""
    sim, chance = settled(members, seed)
    one = set(chance.sample([node.name for node in sim.nodes], members // 2))
    return sim, one, {node.name for node in sim.nodes} - one


def all_but_one(members: int, seed: int, timing: Timing) -> tuple[Simulation, str, list[str]]:
    """Such a cluster, a random member of it, and all others."""
    sim, chance = settled(members, seed, timing)
    last, *rest = chance.sample([node.name for node in sim.nodes], members)
    return sim, last, rest


def failures(sim: Simulation) -> set[tuple[str, str]]:
    """Each member that reported a failure, with the member that failed."""
    return {(at, e.member.name) for _, at, e in sim.events if isinstance(e, MemberFailed)}


@pytest.mark.parametrize(
    ("members", "seed"),
    [(5, 1), (6, 2), (8, 3), (11, 4), pytest.param(16, 5, marks=pytest.mark.long)],
)
def test_both_sides_of_a_cut_know_that_the_other_is_gone(members: int, seed: int) -> None:
    sim, one, other = halves(members, seed)
    sim.partition(one, other)
    sim.run(BOUND)
    across = {(a, b) for a in one for b in other} | {(b, a) for a in one for b in other}
    assert failures(sim) == across


@pytest.mark.parametrize(("members", "seed"), [(5, 6), (7, 7), (10, 8)])
def test_members_that_stay_know_that_half_of_the_hosts_are_gone(members: int, seed: int) -> None:
    sim, gone, rest = halves(members, seed)
    for name in sorted(gone):
        sim[name].crash(power=True)
    sim.run(BOUND)
    assert failures(sim) == {(a, b) for a in rest for b in gone}


@pytest.mark.parametrize(
    ("members", "seed", "profile"),
    [(2, 9, "lan"), (3, 10, "lan"), (5, 11, "lan"), (5, 12, "local"), (20, 13, "lan")],
)
def test_a_member_that_is_left_alone_knows_of_all_whose_hosts_refuse_its_probes(
    members: int, seed: int, profile: str
) -> None:
    sim, last, rest = all_but_one(members, seed, getattr(Timing, profile)())
    for name in rest:
        sim[name].crash()
    sim.run(BOUND)
    assert failures(sim) == {(last, name) for name in rest}


def test_a_member_that_may_be_cut_off_itself_waits_for_longer() -> None:
    """Of two hosts that refuse and two that are silent, it believes the first."""
    sim, last, rest = all_but_one(5, 14, Timing.lan())
    for name in rest:
        sim[name].crash(power=name in rest[:2])
    sim.run(BOUND)
    assert failures(sim) == {(last, name) for name in rest[2:]}
    sim.run(6 * Timing.lan().suspicion_min / SECOND)
    assert failures(sim) == {(last, name) for name in rest}
