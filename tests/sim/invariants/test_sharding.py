"""The checker of sharded maps reports each planted defect, and nothing in the same scenario without
it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from coterie.gossip import Timing
from coterie.gossip.timing import SECOND
from coterie.sim import Simulation
from tests.marks import few
from tests.sim import broken_sharding as broken

KEYS = [f"key {number}" for number in range(40)]

Occasion = Callable[[Simulation], None]


def use(sim: Simulation, verb: str, *nodes: str) -> None:
    """The users of these nodes put, get or delete all entries."""
    for number, key in enumerate(KEYS):
        sim[nodes[number % len(nodes)]].sharded(verb, key)
        sim.run(0.01)


def writes(sim: Simulation) -> None:
    use(sim, "put", "n0", "n1", "n2", "n3")
    sim.run(1.0)


def two_join(sim: Simulation) -> None:
    """They have to wait until they have the data, and others until they have it."""
    sim["n3"].leave()
    sim["n4"].leave()
    sim.run(10.0)
    use(sim, "put", "n0")
    sim.run(6.0)
    use(sim, "get", "n0")
    sim["n3"].restart(lose_disk=True)
    sim["n4"].restart(lose_disk=True)
    for _ in range(10):
        use(sim, "get", "n4", "n3")


def others_write_meanwhile(sim: Simulation) -> None:
    """While a member joins, old copies are read and written."""
    use(sim, "put", "n0")
    sim["n4"].leave()
    sim.run(10.0)
    sim["n4"].restart(lose_disk=True)
    sim.run(2.0)
    use(sim, "put", "n0")
    sim.run(6.0)
    use(sim, "get", "n0")
    for name in ("n1", "n2", "n3"):
        use(sim, "get", name)


def one_is_cut_off(sim: Simulation) -> None:
    """It may not say that nothing exists."""
    use(sim, "put", "n0")
    sim.run(6.0)
    use(sim, "get", "n4")
    sim.partition({"n4"})
    for _ in range(6):
        sim.run(5.0)
        use(sim, "get", "n4")


def one_is_between_two_halves(sim: Simulation) -> None:
    """What it writes in one half is not in the other one, and it reads in both."""
    one, other = ("n0", "n1"), ("n2", "n3")
    sim.cut([way for a in one for b in other for way in ((a, b), (b, a))])
    use(sim, "put", "n4")
    sim.run(0.5)
    sim.cut([("n4", "n0"), ("n4", "n2")])
    use(sim, "get", "n4")
    sim.run(2.0)


def requests_are_late(sim: Simulation) -> None:
    """What was written and deleted again is asked for once more."""
    for name in ("n0", "n1"):
        sim.link("n4", name, delay=8.0)
    use(sim, "put", "n4")
    for name in ("n0", "n1"):
        sim.link("n4", name)
    sim.run(1.0)
    use(sim, "delete", "n4")
    sim.run(12.0)
    use(sim, "get", "n3")
    sim.run(1.0)


CASES: list[tuple[Callable[[Any], None], Occasion, str]] = [
    (broken.one_copy_is_enough, writes, "confirmed"),
    (broken.is_new_in_a_partition, one_is_cut_off, "found"),
    (broken.is_whole_at_once, two_join, "found"),
    (broken.drops_at_once, two_join, "confirmed"),
    (broken.has_no_use_for_its_own_writes, one_is_between_two_halves, "found"),
    (broken.carries_out_what_is_late, requests_are_late, "found"),
    (broken.old_copies_lag_behind, others_write_meanwhile, "found"),  # fetches without end
]


def played(occasion: Occasion) -> set[str]:
    timing = replace(Timing.local(), move_after=20 * SECOND)
    sim = Simulation(nodes=5, seed=4, timing=timing)
    sim.run(3.0)
    sim["n0"].sharded("get", "any")
    sim.run(5.0)
    occasion(sim)
    return {violation.invariant for violation in sim.violations()}


@pytest.mark.parametrize(("breaks", "occasion", "invariant"), few(CASES))
def test_a_broken_rule_is_noticed(
    breaks: Callable[[Any], None],
    occasion: Occasion,
    invariant: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert played(occasion) == set()
    breaks(monkeypatch)
    assert invariant in played(occasion)
