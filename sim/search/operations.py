"""Generates node settings and maintenance operations for random plans.

The value names and keys, such as "cardamom-0" in "settings", are those that the rest of the plan
writes, so that the operations meet existing data. The order of the random draws determines the plan
for a seed, and must not change.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from random import Random
from typing import Any

from coterie.sim.plans.distributions import draw_time, log_uniform, log_uniform_int
from coterie.sim.plans.plan import Step
from coterie.sim.plans.workload import WORKLOAD_KEY_COUNT, draw_text

OPERATION_PROBABILITY = 0.15
"""Probability of each kind of operation in a plan."""

AddStep = Callable[..., None]
"""Adds a step with the given action and arguments at a random node, after the previous step."""


def node_settings(
    random: Random, names: Sequence[str], seconds: float, faults: Collection[str]
) -> list[Step]:
    """Generate nodes that are diskless, unnamed, low on memory or late to join."""
    steps: list[Step] = []

    def configure(probability: float, nodes: Sequence[str], **setting: Any) -> list[str]:
        chosen = random.sample(nodes, random.randint(1, len(nodes)))
        chosen = chosen if random.random() < probability else []
        steps.extend(Step(0.0, "configure", {"node": node, **setting}) for node in chosen)
        return chosen

    configure(0.08, names, memory_limit=log_uniform_int(random, 200, 5000))
    configure(0.1, names, expects_all=True)
    # After an expulsion only known keys are admitted, which rules out the settings below.
    if "expulsion" in faults:
        return steps
    configure(0.12, names, diskless=True)
    configure(0.08, names, hostname="web")
    late = configure(0.15, names[len(names) // 2 :], late=True)
    steps += [Step(draw_time(random, 1.0, seconds), "restart", {"node": node}) for node in late]
    return steps


def operations(random: Random, names: Sequence[str], seconds: float) -> list[Step]:
    """Generate backups, erasures, expiring names, large values and cache invalidations."""
    steps: list[Step] = []
    at = 0.0

    def add(action_name: str, **arguments: Any) -> None:
        nonlocal at
        at = round(at + log_uniform(random, 0.01, seconds / 4), 3)
        if at < seconds:
            steps.append(Step(at, action_name, {"node": random.choice(names), **arguments}))

    for generate in (_backups, _erasures, _expiring_names, _large_values, _invalidations):
        if random.random() < OPERATION_PROBABILITY:
            at = random.uniform(0.5, seconds / 2)
            generate(random, add)
    for expiry in [step for step in steps if step.do == "expire"]:
        steps += [step for step in _writes_around_deadline(expiry, names) if step.at < seconds]
    return steps


def _writes_around_deadline(expiry: Step, names: Sequence[str]) -> Iterator[Step]:
    """Generate writes that race with the drop of the name that `expiry` schedules."""
    random = Random(expiry.at)
    name = expiry.arguments["name"]
    deadline = expiry.at + expiry.arguments.get("seconds", 1.0)
    for number in range(8):
        at = round(deadline + random.choice((-1, 1, 6)) * log_uniform(random, 0.001, 1.0), 3)
        element = f"late-{number}"
        yield Step(at, "add", {"node": random.choice(names), "name": name, "element": element})


def chunked_writes(random: Random, names: Sequence[str], seconds: float) -> list[Step]:
    """Generate writes that the transport splits into chunks."""
    steps = []
    for number in range(log_uniform_int(random, 1, 8)):
        value = "x" * log_uniform_int(random, 1500, 60_000)
        arguments = {"node": random.choice(names), "name": "prices", "key": f"item-{number % 3}"}
        steps.append(Step(draw_time(random, 0.5, seconds), "put", arguments | {"value": value}))
    return steps


def rare_operations(
    random: Random, names: Sequence[str], seconds: float, steps: Sequence[Step]
) -> list[Step]:
    """Generate unusual addresses, operator commands, malformed messages and sequels to `steps`."""
    added: list[Step] = []

    def add(at: float, action_name: str, **arguments: Any) -> None:
        if at < seconds:
            added.append(
                Step(round(at, 3), action_name, {"node": random.choice(names), **arguments})
            )

    def draw_times(maximum: int) -> list[float]:
        count = random.randint(1, maximum) if random.random() < 0.5 else 0
        return [random.uniform(0.5, seconds) for _ in range(count)]

    if random.random() < 0.4:
        for name in names:
            if address := random.choice(["", "configured", "guessed", "dual", "translated"]):
                add(0.0, "configure", node=name, address=address)
    # In order: consistency checks, range syncs, joins, candidacies and malformed messages.
    for at in draw_times(20):
        add(at, "inspect")
    for at in draw_times(3):
        add(at, "verify", who=random.choice(names))
    for at in draw_times(3):
        add(at, "join", who=random.choice(names))
    for at in draw_times(4):
        add(at, "stand", name="council", majority=True)
    for at in draw_times(4):
        add(at, "garble", times=log_uniform_int(random, 50, 500))
    for step in steps:
        if step.do == "crash" and random.random() < 0.2:
            at = step.at + log_uniform(random, 0.001, 2.0)
            add(at, "notice_exit", who=step.arguments["node"])
        elif step.do == "restart" and random.random() < 0.1:
            add(step.at + 0.001, "join", node=step.arguments["node"], who=random.choice(names))
        elif step.do == "offer" and random.random() < 0.1:
            add(step.at + log_uniform(random, 0.1, 5.0), "lose_services")
        elif step.do in ("hit", "sharded") and random.random() < 0.02:
            add(step.at + log_uniform(random, 0.01, 2.0), "inspect", node=step.arguments["node"])
        elif step.do == "erase":
            for name in names:
                at = step.at + log_uniform(random, 0.5, 8.0)
                add(at, "purge", node=name, name=step.arguments["name"])
    return added


def _backups(random: Random, add: AddStep) -> None:
    for _ in range(random.randint(1, 3)):
        add("backup", name="nightly")
        add("restore", name="nightly")
        if random.random() < 0.4:
            add("undelete", name="nightly")


def _erasures(random: Random, add: AddStep) -> None:
    for _ in range(random.randint(1, 4)):
        key = random.randrange(WORKLOAD_KEY_COUNT // 4)
        targets = [
            {"name": random.choice(["settings", "shopping", "catalogue"])},
            {"name": "settings", "key": f"cardamom-{key}"},
            {"name": "shopping", "key": f"marmalade-{key}"},
            {"name": "catalogue", "key": f"aisle-{key % 2}"},
            {"name": "downloads"},
        ]
        add("erase", **random.choice(targets))


def _expiring_names(random: Random, add: AddStep) -> None:
    for _ in range(random.randint(1, 2)):
        add("add", name="coupons", element=f"coupon-{random.randrange(3)}")
        add("expire", name="coupons", seconds=round(log_uniform(random, 1.0, 300.0), 1))
        if random.random() < 0.2:
            add("expire", name="coupons")


def _large_values(random: Random, add: AddStep) -> None:
    count = log_uniform_int(random, 20, 150)
    add("update", name="prices", entries={f"item-{number}": number for number in range(count)})
    for _ in range(random.randint(1, 3)):
        key = f"item-{random.randrange(3)}"
        add("put", name="prices", key=key, value=draw_text(random, 20_000))


def _invalidations(random: Random, add: AddStep) -> None:
    for _ in range(random.randint(1, 4)):
        arguments = {"key": f"page-{random.randrange(3)}"} if random.random() < 0.7 else {}
        add("invalidate", **arguments)
