"""Generates a shop's use of bounded counters: deliveries, sales, transfers and drops.

Many of the changes are in batches that change a counter repeatedly. The commit of such a batch has
fewer dots than its block has used, so a record of a dot from inside the block is wrong afterwards.
"""

from collections.abc import Sequence
from random import Random
from typing import Any

from coterie.sim.plans.distributions import log_uniform
from coterie.sim.plans.plan import Step

STOCK_PROBABILITY = 0.25
"""Probability that a plan has this workload."""

STOCKS = ("apples", "baguettes", "cheeses")


def stock_steps(random: Random, names: Sequence[str], seconds: float) -> list[Step]:
    """Generate the application's calls."""
    steps = []
    rate = log_uniform(random, 0.5, 4.0)
    at = 0.5
    while (at := round(at + random.expovariate(rate), 3)) < seconds:
        action_name, arguments = _draw_call(random, names)
        steps.append(Step(at, action_name, {"node": random.choice(names), **arguments}))
    return steps


def mixed_members(random: Random, names: Sequence[str]) -> list[Step]:
    """Generate the settings of a cluster with keepers, members without a disk, and others."""
    settings = [random.choice([None, None, "keep_rights", "diskless"]) for _ in names]
    return [
        Step(0.0, "configure", {"node": name, setting: True})
        for name, setting in zip(names, settings, strict=True)
        if setting is not None
    ]


def _draw_call(random: Random, names: Sequence[str]) -> tuple[str, dict[str, Any]]:
    action_name = random.choice(["increment", "decrement", "transfer", "trade"] * 3 + ["drop"])
    arguments = {"name": random.choice(STOCKS), "amount": random.randint(1, 9)}
    match action_name:
        case "increment":
            return action_name, arguments | {"type": "bounded"}
        case "decrement":
            return action_name, arguments | {"type": "bounded", "ask": True}
        case "transfer":
            return action_name, arguments | {"to": random.choice(names)}
        case "drop":
            return action_name, {"name": arguments["name"]}
    parts = (_draw_changes(random) for _ in range(random.randint(1, 5)))
    return action_name, {"changes": [change for part in parts for change in part]}


def _draw_changes(random: Random) -> list[list[Any]]:
    """Return a few changes that belong together, such as a drop and the new stock."""
    name = random.choice(STOCKS)
    delivery = ["increment", name, random.randint(3, 20)]
    sale = ["decrement", name, random.randint(1, 3)]
    revenue = ["count", "revenue", random.randint(1, 9)]
    drop = ["drop", name]
    choices: list[list[Any]] = [[delivery], [delivery, sale], [revenue] * 3, [sale, revenue]]
    choices += [[drop, delivery], [drop]]
    return random.choices(choices, weights=[3, 3, 3, 1, 2, 0.5])[0]
