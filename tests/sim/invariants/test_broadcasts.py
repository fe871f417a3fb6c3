"""What users tell each other, in simulated clusters; and that a broken promise is noticed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from coterie.gossip import MemberSuspected
from coterie.gossip.messaging.broadcasts import BURST
from coterie.sim import Faults, SimError, Simulation
from tests.marks import few
from tests.sim.broken_messaging import (
    events_are_not_passed_on,
    events_come_twice,
    events_in_no_order,
    losses_are_not_told,
    other_words,
)

ROUGH = Faults(loss=0.2, duplicate=0.1, reorder=0.1, jitter=0.02)


def busy(sim: Simulation, seconds: float = 10.0) -> None:
    """Three nodes talk, while time passes."""
    for step in range(round(seconds * 10)):
        for name in ("n0", "n1", "n2"):
            if sim[name].running:
                sim[name].broadcast("talk", f"{name} {step}")
        sim.run(0.1)


def show(sim: Simulation, steps: int) -> None:
    """Three nodes send large events, of which members keep the last 16."""
    for step in range(steps):
        for name in ("n0", "n1", "n2"):
            sim[name].broadcast("film", [step, "x" * 30_000])
        sim.run(0.5)


def test_all_hear_all_in_order_at_once_when_nothing_is_wrong() -> None:
    sim = Simulation(nodes=8, seed=3)
    sim.run(5)
    assert sim["n3"].broadcast("t", {"a": [1, "x"]}) == 1
    sim.run(0.01)
    for node in sim.nodes:
        assert node.heard() == [("n3", {"a": [1, "x"]})]
        assert node.heard("other") == []
    sim.check()


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 3))]
)
def test_a_rough_network_loses_nothing(seed: int) -> None:
    sim = Simulation(nodes=7, seed=seed, faults=ROUGH)
    sim.run(10)
    busy(sim)
    sim.run_until(lambda s: not s.unheard(), timeout=60)
    sim.check()
    assert len(sim["n6"].heard()) == 300
    assert sim["n6"].unheard() == 0


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.long)])
def test_partitions_crashes_and_newcomers_leave_no_silent_gap(seed: int) -> None:
    sim = Simulation(nodes=8, seed=seed, faults=Faults(loss=0.05))
    sim.run(10)
    busy(sim, 2)
    sim.partition({"n0", "n3", "n4"}, {"n1", "n2", "n5", "n6", "n7"})
    busy(sim, 4)
    sim["n7"].crash()
    sim.heal()
    busy(sim, 2)
    sim["n7"].restart()
    sim["n1"].crash()
    sim["n4"].pause()
    busy(sim, 4)
    sim["n4"].resume()
    sim["n1"].restart()
    busy(sim, 3)
    sim.run_until(lambda s: s.converged() and not s.unheard(), timeout=120)
    sim.check()
    assert sim["n7"].heard()[-1][1].endswith("29")


def test_a_long_partition_is_told_as_lost_and_not_passed_over() -> None:
    sim = Simulation(nodes=5, seed=3)
    sim.run(10)
    busy(sim, 1)
    sim.partition({"n4"}, {"n0", "n1", "n2", "n3"})
    show(sim, 40)
    sim.heal()
    sim.run_until(lambda s: s.converged() and not s.unheard(), timeout=60)
    seen = [(who, said[0]) for who, said in sim["n4"].heard() if said[-1] == "x" * 30_000]
    for name in ("n0", "n1", "n2"):
        steps = [step for who, step in seen if who == name]
        assert 10 <= len(steps) < 20
        assert steps == [*range(40 - len(steps), 40)]
    assert sim["n4"].unheard() >= 3 * 40 - len(seen)
    sim.check()


@pytest.mark.long
def test_large_events_arrive_in_bad_weather_and_when_nodes_come_and_go() -> None:
    sim = Simulation(nodes=6, seed=4, faults=ROUGH)
    sim.run(10)
    for step in range(20):
        for name in ("n0", "n1"):
            sim[name].broadcast("film", f"{step}" + "x" * (20_000 + 1000 * step))
        if step == 5:
            sim["n5"].crash()
        if step == 10:
            sim["n5"].restart()
        if step == 15:
            sim["n4"].pause()
        sim.run(0.5)
    sim["n4"].resume()
    sim.run_until(lambda s: s.converged() and not s.unheard(), timeout=120)
    sim.check()
    for name in ("n2", "n3"):
        assert len([said for who, said in sim[name].heard() if who == "n0"]) == 20


def test_an_event_whose_origin_crashes_in_the_middle_arrives_whole_or_is_told_as_lost() -> None:
    whole = lost = 0
    for seed in range(8):
        sim = Simulation(nodes=5, seed=seed, faults=ROUGH)
        sim.run(10)
        sim["n0"].broadcast("t", "before")
        sim.run(2)
        sim["n0"].broadcast("film", "x" * 60_000)
        sim.run(0.005 * (seed + 1))
        sim["n0"].crash()
        sim.run(20)
        sim.check()
        for name in ("n1", "n2", "n3", "n4"):
            arrived = [said for _, said in sim[name].heard()]
            assert arrived in (["before"], ["before", "x" * 60_000])
            assert (len(arrived) == 1) == (sim[name].unheard() > 0)
            whole, lost = whole + len(arrived) - 1, lost + (len(arrived) == 1)
    assert whole > 5
    assert lost > 5


def test_a_flood_of_broadcasts_makes_no_member_suspected() -> None:
    sim = Simulation(nodes=6, seed=3)
    sim.run(5)
    for number in range(0, 3000, 2):  # 2,000 a second
        sim["n1"].broadcast("t", [number, "x" * 100])
        sim["n1"].broadcast("t", [number + 1, "x" * 100])
        sim.run(0.001)
    sim.run(1)
    sim.check()
    for node in sim.nodes:
        assert [said[0] for _, said in node.heard()] == [*range(3000)]
    assert not [event for *_, event in sim.events if isinstance(event, MemberSuspected)]


def test_what_cannot_be_said_is_refused() -> None:
    sim = Simulation(nodes=2, seed=1)
    sim.run(5)
    with pytest.raises(ValueError, match="67584 bytes"):
        sim["n0"].broadcast("t", "x" * 70_000)
    for _ in range(BURST):
        sim["n0"].broadcast("t")
    with pytest.raises(SimError, match=f"more than {BURST} events"):
        sim["n0"].broadcast("t")
    sim["n1"].pause()
    with pytest.raises(SimError, match="paused"):
        sim["n1"].broadcast("t")
    sim["n1"].crash()
    with pytest.raises(SimError, match="does not run"):
        sim["n1"].heard()


def test_the_same_seed_gives_the_same_run() -> None:
    def run() -> str:
        sim = Simulation(nodes=5, seed=9, faults=ROUGH)
        sim.run(5)
        busy(sim, 3)
        return sim.trace_hash

    assert run() == run()


# Each promise, broken.


@pytest.mark.parametrize(
    ("broken", "faults", "invariants"),
    few(
        [
            (events_are_not_passed_on, Faults(), {"heard"}),
            (events_come_twice, ROUGH, {"in-order"}),
            (events_in_no_order, ROUGH, {"no-gap", "in-order"}),
            (losses_are_not_told, ROUGH, {"no-gap"}),
            (other_words, Faults(), {"said"}),
        ]
    ),
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_a_broken_promise_is_noticed(
    broken: Callable[[Any], None],
    faults: Faults,
    invariants: set[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    broken(monkeypatch)
    sim = Simulation(nodes=5, seed=5, faults=faults)
    sim.run(5)
    busy(sim, 2)
    if faults == ROUGH:
        sim.partition({"n4"}, {"n0", "n1", "n2", "n3"})
        busy(sim, 5)
        show(sim, 25)
        sim.heal()
    sim.run(20)
    found = {violation.invariant for violation in sim.violations()}
    assert found & invariants, found
