"""Generates the steps of random plans that use sharded maps."""

from collections.abc import Sequence
from random import Random

from coterie.sim.plans.distributions import draw_time, log_uniform, log_uniform_int
from coterie.sim.plans.plan import Step
from coterie.sim.plans.thresholds import SHARD_THRESHOLDS
from coterie.sim.plans.workload import draw_shard_operation
from coterie.sim.search.stories import Story

SHARDED_MAP_PROBABILITY = 0.42
"""Probability that a plan has sharded maps."""

ALL_SHARDS_PROBABILITY = 0.03
"""Probability that such a plan keeps the real number of shards, which makes it much slower."""

OUTAGE_PROBABILITY = 0.25
"""Probability that such a plan has an additional outage of a host or of the whole cluster."""

MAINTENANCE_PROBABILITY = 0.3
"""Probability that such a plan backs up, restores and erases sharded entries."""

ISOLATED_WRITER_PROBABILITY = 0.12
"""Probability that the scripted fault sequence (story) of a plan is `isolated_writer`."""

MAX_OPERATIONS = 200


def sharded_maps(
    random: Random, names: list[str], seconds: float, *, has_faults: bool
) -> list[Step]:
    """Generate the reads and writes of sharded maps, zone and host tags, and maybe an outage."""
    if random.random() >= SHARDED_MAP_PROBABILITY:
        return []
    zones = random.choice([1, 1, 2, 3])
    hosts = random.choice([0, 2, 3])
    steps: list[Step] = []
    for number, name in enumerate(names):
        tags = {"zone": str(number % zones)} if zones > 1 else {}
        tags |= {"host": str(number % hosts)} if hosts else {}
        if tags:
            steps.append(Step(0.5, "set_tags", {"node": name, "tags": tags}))
    for _ in range(log_uniform_int(random, 20, MAX_OPERATIONS)):
        at = draw_time(random, 0.5, seconds)
        action_name, arguments = draw_shard_operation(random, names)
        steps.append(Step(at, action_name, arguments))
        follow_up_at = round(at + log_uniform(random, 0.001, 1.0), 3)
        if arguments["verb"] in ("put", "delete") and random.random() < 0.5:
            read = {"node": arguments["node"], "verb": "get", "key": arguments["key"]}
            steps.append(Step(follow_up_at, action_name, read))
        elif arguments["verb"] == "increment":
            steps.append(
                Step(follow_up_at, action_name, arguments | {"node": random.choice(names)})
            )
    if has_faults and seconds >= 10 and random.random() < OUTAGE_PROBABILITY:
        steps += _outage(random, names, seconds, hosts or len(names))
    if random.random() < MAINTENANCE_PROBABILITY:
        steps += _maintenance(random, names, seconds)
    return steps


def isolated_writer(random: Random, names: Sequence[str]) -> list[Step]:
    """Generate a member that writes in a partition, while the others delete and erase its entries.

    The partition outlasts the time after which the others would normally purge their tombstones.
    """
    story = Story(random, names, ["map"])
    writer, *others = story.shuffled()
    keys = [f"saffron-{number}" for number in range(random.randint(4, 12))]
    story.add("shard_put", node=writer, key="draft-0")
    story.wait(2.0, 4.0)
    story.isolate(writer)
    # The writer needs no second replica once it has declared the others failed.
    story.wait(15.0, 20.0)
    for key in keys:
        story.add("sharded", node=writer, verb="put", key=key)
    story.add("shard_put", node=writer, key="draft-1")
    story.wait(1.0, 3.0)
    if story.maybe(0.25):
        story.stop(writer, graceful=0.3)
    for key in keys[::2]:
        story.add("sharded", node=random.choice(others), verb="delete", key=key)
    story.add("shard_erase", node=random.choice(others))
    story.wait(26.0, 32.0)
    story.heal()
    story.add("restart", node=writer)
    story.wait(8.0, 12.0)
    for key in keys:
        story.add("sharded", node=random.choice(names), verb="get", key=key)
    return story.steps


def _maintenance(random: Random, names: list[str], seconds: float) -> list[Step]:
    """Generate backups that are restored later, and entries that are erased later."""
    steps: list[Step] = []

    def add(at: float, action_name: str, **arguments: str) -> None:
        steps.append(Step(round(at, 3), action_name, {"node": random.choice(names), **arguments}))

    for _ in range(random.randint(1, 6)):
        at = draw_time(random, 2.0, seconds)
        key = f"paprika-{random.randrange(20)}"
        add(at, "shard_backup", key=key)
        add(random.uniform(at, seconds), "shard_restore", key=key)
    for _ in range(random.randint(1, 6)):
        at = draw_time(random, 0.5, seconds)
        key = f"draft-{random.randrange(4)}"
        add(at, "shard_put", key=key)
        if random.random() < 0.7:
            erased_at = min(seconds, at + log_uniform(random, 0.001, 5.0))
            add(erased_at, "shard_erase", **({"key": key} if random.random() < 0.6 else {}))
    return steps


def _outage(random: Random, names: list[str], seconds: float, hosts: int) -> list[Step]:
    """Crash all members or the members of one host, and restart them one at a time."""
    victims = names if random.random() < 0.5 else names[::hosts]
    survivors = [name for name in names if name not in victims]
    begin = draw_time(random, 3.0, seconds - 4.0)
    power = random.random() < 0.5
    is_forced = bool(survivors) and random.random() < 0.5
    steps = []
    for name in victims:
        end = draw_time(random, begin + 0.1, seconds)
        steps.append(Step(begin, "crash", {"node": name, "power": power}))
        if is_forced:
            forced = {"node": random.choice(survivors), "who": name}
            steps.append(Step(round((begin + end) / 2, 3), "force_leave", forced))
        steps.append(Step(end, "restart", {"node": name}))
    return steps


def shard_thresholds(random: Random) -> dict[str, float]:
    """Generate a small number of shards, so that the keys of a plan share shards."""
    if random.random() < ALL_SHARDS_PROBABILITY:
        return {}
    _, low, high = SHARD_THRESHOLDS["shards"]
    return {
        "shards": log_uniform_int(random, int(low), int(high)),
        # By default, the small cluster of a plan would never use a replica lookup.
        "census_savings": SHARD_THRESHOLDS["census_savings"].low,
    }


def migration_delay(random: Random) -> dict[str, float]:
    """Generate a short shard migration delay. The default is longer than a run."""
    return {"move_after": round(log_uniform(random, 1.0, 30.0), 1)}
