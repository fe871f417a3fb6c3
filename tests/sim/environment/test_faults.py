"""The rows of the network's faults: what is known of each one, and that none is without."""

from __future__ import annotations

from dataclasses import dataclass, field, fields, make_dataclass
from random import Random

import pytest

from coterie.sim import Faults, SimError, Simulation
from coterie.sim.environment.faults import PROBABILITY, ROWS, SECONDS, fault, rows
from coterie.sim.environment.link import Luck, MoreLuck, WayBack
from coterie.sim.search.fault_classes import WEATHER


def test_every_fault_has_a_row_in_the_order_of_the_fields() -> None:
    assert list(ROWS) == [each.name for each in fields(Faults)]
    assert all(row.words and row.unit for row in ROWS.values())


def test_a_fault_without_a_row_is_refused_with_its_name_and_what_to_write() -> None:
    bad = make_dataclass("Faults", [("gust", float, field(default=0.0))])
    with pytest.raises(TypeError, match=r'Faults\.gust has no row: declare it as .*fault\("'):
        rows(bad)


def test_a_row_is_all_that_a_new_fault_needs() -> None:
    @dataclass(frozen=True)
    class More(Faults):
        gust: float = fault("it is blown away", mark="blown away")

    assert More().gust == 0.0
    assert rows(More)["gust"].words == "it is blown away"
    assert rows(More)["gust"].unit == PROBABILITY


@pytest.mark.parametrize("name", ROWS)
def test_a_fault_is_checked_by_its_unit(name: str) -> None:
    bad = {PROBABILITY: 1.5, SECONDS: float("inf")}.get(ROWS[name].unit, -1.0)
    with pytest.raises(SimError, match=name):
        Faults(**{name: bad})


def test_random_plans_draw_every_fault() -> None:
    drawn = {name for weather in WEATHER.values() for name in weather(Random(0))}
    assert set(ROWS) - drawn == {"flip", "truncate"}, (
        "a fault that no class of sim/search/fault_classes.py draws is in no sweep"
    )  # `corrupt` is both of these


def test_the_draws_of_a_link_keep_their_length() -> None:
    lengths = [len(draw._fields) for draw in (Luck, MoreLuck, WayBack)]
    assert lengths == [7, 9, 5], "every saved run with chance in it is another one: see link.py"


def test_a_link_has_only_faults_that_exist() -> None:
    sim = Simulation(nodes=2, faults=Faults(loss=0.5))
    with pytest.raises(SimError, match=r"a link has no 'lost'; it has loss, duplicate"):
        sim.link("n0", "n1", lost=1.0)
    assert sim.faults.changed({"delay": 0.1, "loss": None}) == Faults(loss=0.5, delay=0.1)
