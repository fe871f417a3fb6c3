"""Tests for the `expect` step, and for `heal_all`."""

from dataclasses import replace
from math import nan

import pytest

from coterie.sim.plans.plan import Plan, PlanError
from coterie.sim.plans.runner import run_plan

WRITES = [
    {"do": "increment", "name": "counter", "amount": 3},
    {"do": "increment", "name": "gcounter", "type": "gcounter", "amount": 4},
    {"do": "increment", "name": "bounded", "type": "bounded", "amount": 5},
    {"do": "enable", "name": "on"},
    {"do": "enable", "name": "off"},
    {"do": "disable", "name": "off"},
    {"do": "assign", "name": "register", "value": [1, 2]},
    {"do": "assign", "name": "nan", "value": nan},
    {"do": "assign", "name": "dropped", "value": 0},
    {"do": "drop", "name": "dropped"},
    {"do": "add", "name": "set", "element": "a"},
    {"do": "add", "name": "set", "element": "b"},
    {"do": "put", "name": "map", "key": "a/b", "value": 1},
    {"do": "increment", "name": "tree", "path": "ann/milk", "amount": 2},
    *(
        {"do": "assign", "type": "mvregister", "node": node, "value": node, **target}
        for node in ("n0", "n1")
        for target in ({"name": "mv"}, {"name": "tree", "path": "mv"})
    ),
]


def plan_with(*steps, **settings):
    steps = [{"at": 1, "node": "n0", **step} for step in (*WRITES, *steps)]
    return Plan.from_data({"nodes": 2, "seconds": 2, "steps": steps, **settings})


def expect(**arguments):
    return {"at": 2, "do": "expect", "node": "n1", **arguments}


def test_true_expectations_pass_and_leave_the_trace_unchanged():
    steps = [
        expect(name="counter", value=0, at=0.5),
        expect(name="counter", absent=True, at=0.5),
        expect(name="counter", value=3),
        expect(name="gcounter", value=4),
        expect(name="bounded", value=5, type="bounded"),
        expect(name="on", value=True),
        expect(name="off", value=False),
        expect(name="register", value=[1, 2]),
        expect(name="nan", value=nan),
        expect(name="dropped", absent=True),
        expect(name="set", value=["b", "a"]),
        expect(name="mv", value=["n1", "n0"]),
        expect(name="map", value={"a/b": 1}),
        expect(name="map", key="a/b", value=1),
        expect(name="map", key="c", absent=True),
        expect(name="tree", path="ann/milk", value=2),
        expect(name="tree", path="ann", key="milk", value=2),
        expect(name="tree", path="bob/milk", absent=True),
        expect(name="tree", value={"ann": {"milk": 2}, "mv": ["n1", "n0"]}, at="end"),
    ]
    outcome = run_plan(plan_with(*steps))
    assert (outcome.violations, outcome.marks["expect"]) == ((), len(steps))
    assert outcome.trace_hash == run_plan(plan_with()).trace_hash


@pytest.mark.parametrize(
    ("step", "detail"),
    [
        (expect(name="counter", value=4), "counter: expected 4, got 3"),
        (expect(name="counter", value=4, at="end"), "counter: expected 4, got 3"),
        (expect(name="counter", absent=True), "counter: expected absent, got 3"),
        (expect(name="counter", type="set", value=[]), "counter: expected [], but "),
        (expect(name="misspelled", value=0), "misspelled: expected 0, got absent"),
        (expect(name="dropped", value=0), "dropped: expected 0, got null"),
        (expect(name="on", value=1), "on: expected 1, got true"),
        (expect(name="register", value=[2, 1]), "register: expected [2, 1], got [1, 2]"),
        (expect(name="set", value=["a"]), 'set: expected ["a"], got ["a", "b"]'),
        (expect(name="set", value=["c", "b", "a"]), 'set: expected ["a", "b", "c"], got'),
        (expect(name="map", key="c", value={}), "map/c: expected {}, got absent"),
        (expect(name="tree", path="ann/milk", value=1), "tree/ann/milk: expected 1, got 2"),
    ],
)
def test_false_expectation_reports_both_values(step, detail):
    (violation,) = run_plan(plan_with(step)).violations
    assert (violation.invariant, violation.node, violation.time) == ("expected", "n1", 2)
    assert violation.detail.startswith(detail)


def test_expectation_fails_on_a_node_that_is_down():
    plan = plan_with({"do": "crash", "node": "n1"}, expect(name="other", absent=True))
    (violation,) = run_plan(plan).violations
    assert violation.detail == "other: expected absent, but n1 is down"


def test_expectation_is_checked_in_a_plan_of_zero_seconds():
    assert run_plan(plan_with(expect(name="counter", value=1, at=0), seconds=0)).violations


def test_heal_all_heals_every_node_before_the_last_expectations():
    steps = {"do": "crash", "node": "n2", "at": 0.5}, expect(name="on", value=True, at="end")
    plan = plan_with(*steps, nodes=3, settle=30, heal_all=True)
    assert Plan.from_data(plan.to_data()).to_data()["steps"][-1]["at"] == "end"
    for seed in range(4):
        outcome = run_plan(replace(plan, seed=seed))
        assert (outcome.violations, outcome.core) == ((), ["n0", "n1", "n2"])


@pytest.mark.parametrize(
    ("step", "message"),
    [
        (expect(name="a"), "either value or absent"),
        (expect(name="a", value=1, absent=True), "either value or absent"),
        (expect(name="a", value=1, type="list"), "unknown type 'list'"),
        (expect(name="a", value=1, type="map", path="b"), "a map cannot be nested"),
        (expect(name="a", value=1, at="later"), "at must be"),
        ({"do": "crash", "at": "end"}, "only expect can run at the end"),
    ],
)
def test_invalid_step_is_rejected(step, message):
    with pytest.raises(PlanError, match=message):
        plan_with(step)


def test_heal_all_must_be_a_boolean():
    with pytest.raises(PlanError, match="heal_all must be true or false"):
        plan_with(heal_all="no")
