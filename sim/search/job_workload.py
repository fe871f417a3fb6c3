"""Generates a fleet's use of a queue: puts and deletes of a few keys, and workers that do them."""

from collections.abc import Sequence
from random import Random
from typing import Any

from coterie.sim.plans.distributions import log_uniform
from coterie.sim.plans.plan import Step

JOB_PROBABILITY = 0.15
"""Probability that a plan has this workload."""

QUEUE = "todo"


def job_steps(random: Random, names: Sequence[str], seconds: float) -> list[Step]:
    """Generate the application's calls."""
    steps = []
    rate = log_uniform(random, 2.0, 8.0)
    at = 0.5
    while (at := round(at + random.expovariate(rate), 3)) < seconds:
        entry = {"key": f"job {random.randrange(12)}"}
        is_batch = random.random() < 0.4
        in_batch = {"batch": is_batch, "regret": is_batch and random.random() < 0.3}
        calls: list[tuple[str, dict[str, Any]]] = [
            ("put", entry | {"value": random.randrange(100)}),
            ("delete", entry),
            ("take", {}),
            ("done", in_batch),
            ("postpone", in_batch),
            ("fail", in_batch | {"final": random.random() < 0.6}),
            ("retry", entry),
        ]
        action_name, arguments = random.choices(calls, weights=[3, 0.3, 6, 2.5, 0.7, 2, 1.5])[0]
        steps.append(
            Step(at, action_name, {"node": random.choice(names), "name": QUEUE, **arguments})
        )
    return steps
