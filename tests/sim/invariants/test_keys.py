"""Repeated datagrams, secrets that change, and expelled members, in whole simulated clusters."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from coterie.sim import Faults, Simulation
from coterie.sim.plans.plan import Plan, Step
from coterie.sim.plans.runner import play
from tests.marks import few
from tests.sim import broken_encryption as channel


def rekeyed(sim: Simulation) -> None:
    """A secret is added, the first one removed, and n4 expelled."""
    sim.run(10.0)
    assert sim["n1"].add_secret("second")
    sim.run(8.0)  # until n2 has heard from all that they have it
    assert sim["n2"].remove_secret("first")
    sim.run(2.0)
    assert sim["n0"].expel("n4", "third")
    sim.run(20.0)


def test_an_expelled_member_goes_on_alone() -> None:
    sim = Simulation(nodes=5, seed=3, faults=Faults(replay=0.3))
    rekeyed(sim)
    assert sim.befell["replayed"] > 20
    assert sim["n0"].members() == dict.fromkeys(["n0", "n1", "n2", "n3"], "alive") | {"n4": "left"}
    assert sim["n4"].members() == dict.fromkeys(["n0", "n1", "n2", "n3"], "failed") | {
        "n4": "alive"
    }
    sim["n4"].crash()
    sim["n4"].restart()
    sim["n3"].crash()
    sim["n3"].restart()
    sim.run(20.0)
    assert sim["n1"].members()["n4"] == "left"
    assert sim["n1"].members()["n3"] == "alive"
    sim.check()


def test_nobody_is_suspected_when_secrets_are_added_and_removed() -> None:
    sim = Simulation(nodes=4, seed=3)
    sim.run(10.0)
    assert not sim["n1"].remove_secret("first")  # it is the only one
    assert sim["n1"].add_secret("second")
    assert not sim["n1"].remove_secret("first")  # the others do not have the new one yet
    sim.run(2.0)
    assert sim["n1"].remove_secret("first")
    sim.run(20.0)
    sim.check()  # also that no running member was suspected


def test_an_operator_that_does_not_know_all_members_expels_none() -> None:
    sim = Simulation(nodes=3, seed=3)
    assert not sim["n0"].expel("n2", "second")
    sim.run(10.0)
    assert not sim["n0"].expel("n0", "second")
    assert not sim["n0"].expel("n2", "first")


CASES: list[tuple[Callable[[Any], None], str]] = [
    (channel.numbers_are_not_looked_at, "replay"),
    (channel.removed_secrets_let_anyone_in, "expelled"),
    (channel.calls_list_the_caller, "replay"),
    (channel.nobody_is_dropped, "expelled"),
]


@pytest.mark.parametrize(("breaks", "invariant"), few(CASES, 2))
def test_a_broken_rule_is_noticed(
    breaks: Callable[[Any], None], invariant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sim = Simulation(nodes=5, seed=3, faults=Faults(replay=0.5))
    breaks(monkeypatch)
    rekeyed(sim)
    assert invariant in {violation.invariant for violation in sim.violations()}


CUT = Step(10.0, "partition", {"groups": [["n0", "n1", "n2"], ["n3", "n4", "n5"]]})
TWO_SIDES = (
    CUT,
    Step(11.0, "expel", {"node": "n0", "who": "n5", "secret": "here"}),
    Step(12.0, "expel", {"node": "n3", "who": "n2", "secret": "there"}),
    Step(25.0, "heal"),
)


def test_keyrings_of_two_sides_become_one(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = Plan(nodes=6, seconds=30.0, settle=60.0, seed=2, steps=TWO_SIDES)
    outcome = play(plan)
    assert outcome.violations == ()
    assert {*outcome.core} <= {"n0", "n1", "n3", "n4"}
    assert outcome.simulation["n0"]._peer().keys.ring.closed
    channel.keyrings_of_one_version_stay(monkeypatch)
    added = [Step(s.at, "add_secret", {k: v for k, v in s.arguments.items() if k != "who"})
             if s.do == "expel" else s for s in TWO_SIDES]  # fmt: skip
    (broken,) = play(
        Plan(nodes=6, seconds=30.0, settle=60.0, seed=2, steps=tuple(added))
    ).violations
    assert "has another keyring than" in str(broken)
