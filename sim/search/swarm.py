"""Generates the complete plan of a run from a seed, using swarm testing.

A bug often requires one fault and the absence of another: a cluster in which everything fails
constantly never reaches a bug that develops slowly. Each plan therefore picks a *stratum* that
selects its fault classes: none, all, one, or each with a randomly chosen probability. Each class
then picks a log-uniform intensity. Every plan includes writes, because a fault tests little unless
data is in flight.

Every purpose has its own random stream (`random_streams`), so adding or removing a class, or a draw
within a class, does not affect the rest. The classes are defined in `fault_classes`.

Reference: Groce et al.: Swarm Testing (2012).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from random import Random

from coterie.gossip import Timing
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.faults import Faults
from coterie.sim.environment.random_streams import stream
from coterie.sim.plans.arguments import MAX_PADDING_CHARS
from coterie.sim.plans.distributions import draw_time, log_uniform, log_uniform_int
from coterie.sim.plans.plan import Plan, Step
from coterie.sim.plans.thresholds import (
    OTHER_THRESHOLDS,
    REPLICATION_THRESHOLDS,
    Threshold,
)
from coterie.sim.plans.workload import (
    TYPE_WORKLOADS,
    draw_batch,
    draw_message,
    draw_presence_or_election,
    draw_rate_limit_hit,
    draw_service_change,
    draw_write,
)
from coterie.sim.search.fault_classes import (
    BACKGROUND_FAULTS,
    DATA_LOSING_CLASSES,
    EPISODES,
    KEY_CHANGING_CLASSES,
    RARE_CLASSES,
    FaultContext,
)
from coterie.sim.search.operations import chunked_writes, operations, rare_operations, settings
from coterie.sim.search.sharded_workload import (
    ISOLATED_WRITER_PROBABILITY,
    isolated_writer,
    migration_delay,
    shard_thresholds,
    sharded_maps,
)
from coterie.sim.search.stories import STORIES

SIZES = {3: 6, 4: 5, 5: 6, 6: 3, 7: 2, 8: 1, 9: 1, 12: 1}
"""Weight of each number of nodes: small clusters find as many bugs, and sooner."""

NODE_SECONDS = (60.0, 210.0)
"""Range of node count times virtual seconds, which determines the cost of a run."""

SETTLE_SECONDS = 120.0
"""Virtual time allowed for the core to converge. Far more than any generated timing needs."""

MAX_EPISODES_PER_CLASS = 5
"""Maximum number of episodes per fault class in a plan."""

EPISODE_SECONDS_RANGE = (0.3, 15.0)
"""Range of the length of an episode, in seconds."""

WRITE_RATE_RANGE = (0.5, 8.0)
"""Range of cluster-wide writes per second. `sim/plans/workload.py` explains the upper bound."""

DETECTOR_OVERRIDE_PROBABILITY = 0.15
"""Probability that each constant of failure detection is changed, in plans that change any."""

RARE_CLASS_PROBABILITY = 0.05
"""Probability of each of the classes in `RARE_CLASSES`."""

SOLE_CLASS_WEIGHTS = {"crash": 15.0, "leave": 4.0, "pause": 2.0, "liar": 2.0}
"""Weights for choosing a plan's only fault class (default 1). Some invariants apply only to runs
with just one of these classes.
"""

MAX_MESSAGING_STEPS = 8
"""Maximum number of broadcasts and queries in a plan. They are sent close together because members
re-announce a stream's latest sequence number for minutes after each burst.
"""

LARGE_BROADCAST_PROBABILITY = 0.25
"""Probability that a plan has large broadcasts, each of which costs as much as a thousand others.
"""

MAX_LARGE_BROADCASTS = 4
"""Maximum number of large broadcasts in a plan."""

FORCE_LEAVE_PROBABILITY = 0.3
"""Probability that an operator forces a crashed member to leave."""

RARE_OPERATIONS = 0.4
"""Probability that a plan with faults has rare operations and smaller tables."""

CHUNKED_WRITES_PROBABILITY = 0.08
"""Probability that a plan writes values that need many datagrams."""

STORY = 0.5
"""Probability that a plan with faults has a story (`stories.py`)."""

STORY_SIZES = {2: 1, 3: 6, 4: 3, 5: 1}
"""Weight of each number of nodes in a plan with a story, which lasts longer than other plans."""


def draw(seed: int) -> Plan:
    """Generate the plan for `seed`. The result is the same in every process and on every host."""
    size = stream(seed, "plan", "size")
    nodes = size.choices(list(SIZES), list(SIZES.values()))[0]
    seconds = round(min(60.0, max(12.0, log_uniform(size, *NODE_SECONDS) / nodes)), 1)
    enabled, story_random, story = classes(seed), stream(seed, "plan", "story"), list[Step]()
    if enabled and story_random.random() < STORY:
        nodes = story_random.choices(list(STORY_SIZES), list(STORY_SIZES.values()))[0]
        make_story = story_random.choices(list(STORIES), list(STORIES.values()))[0]
        if stream(seed, "plan", "sharded story").random() < ISOLATED_WRITER_PROBABILITY:
            make_story = isolated_writer
        story = make_story(story_random, [f"n{index}" for index in range(nodes)])
        seconds = round(max(step.at for step in story) + 2.0, 1)
        # Many other faults would disturb the story, and some need three nodes.
        kept = 0 if nodes < 3 else story_random.choice([0, 0, 1, 2, 4])
        enabled = {*story_random.sample(sorted(enabled), min(kept, len(enabled)))}
        if "expulsion" in enabled:
            enabled.remove("expulsion")
    names = [f"n{index}" for index in range(nodes)]
    background: dict[str, float] = {}
    for name, conditions in BACKGROUND_FAULTS.items():
        if name in enabled:
            background |= conditions(stream(seed, "plan", name))
    steps = write_steps(stream(seed, "plan", "users"), names, seconds)
    for name in EPISODES:
        if name in enabled:
            steps += episodes(seed, name, names, seconds)
    steps += messaging_steps(stream(seed, "plan", "speech"), names, seconds)
    steps += large_broadcasts(stream(seed, "plan", "large speech"), names, seconds)
    steps += batches(stream(seed, "plan", "batches"), names, seconds)
    steps += coordination(stream(seed, "plan", "coordination"), names, seconds)
    steps += limits(stream(seed, "plan", "limits"), names, seconds)
    steps += services(stream(seed, "plan", "registry"), names, seconds)
    steps += sessions(stream(seed, "plan", "sessions"), names, seconds)
    spread = sharded_maps(
        stream(seed, "plan", "sharded maps"), names, seconds, has_faults=bool(enabled)
    )
    steps += spread
    steps += force_leaves(stream(seed, "plan", "operators"), steps, names, seconds)
    steps += operations(stream(seed, "plan", "operations"), names, seconds)
    if enabled or story:
        steps += settings(stream(seed, "plan", "settings"), names, seconds, enabled)
    lowered = thresholds(stream(seed, "plan", "thresholds"), REPLICATION_THRESHOLDS)
    rare = stream(seed, "plan", "rare operations")
    if (enabled or story) and rare.random() < RARE_OPERATIONS:
        steps += rare_operations(rare, names, seconds, steps + story)
        lowered |= thresholds(rare, OTHER_THRESHOLDS)
    has_shards = bool(spread) or any(step.do == "sharded" for step in story)
    if has_shards:
        lowered |= shard_thresholds(stream(seed, "plan", "shards"))
    large_values = stream(seed, "plan", "upgrade")
    if large_values.random() < CHUNKED_WRITES_PROBABILITY:
        steps += chunked_writes(large_values, names, seconds)
    return Plan(
        nodes=nodes,
        seconds=seconds,
        seed=seed,
        faults=Faults(**background),
        timing=timing(stream(seed, "plan", "timing"), conservative=not enabled)
        | horizon(stream(seed, "plan", "horizon"))
        | (migration_delay(stream(seed, "plan", "moving shards")) if has_shards else {}),
        thresholds=lowered,
        settle=SETTLE_SECONDS,
        steps=tuple(sorted(steps + story, key=lambda step: step.at)),
    )


def classes(seed: int) -> set[str]:
    """Choose the fault classes for `seed`."""
    random = stream(seed, "plan", "stratum")
    stratum = random.random()
    every = [name for name in (*BACKGROUND_FAULTS, *EPISODES) if name not in RARE_CLASSES]
    if stratum < 0.1:
        return set()
    later = {
        name
        for name in RARE_CLASSES
        if stream(seed, "plan", "on", name).random() < RARE_CLASS_PROBABILITY
    }
    if later:
        alone = stratum < 0.25
        others = set() if alone else _several(seed, stratum, random, every)
        return (others - KEY_CHANGING_CLASSES if "expulsion" in later else others) | later
    if stratum < 0.25:
        return {random.choices(every, [SOLE_CLASS_WEIGHTS.get(name, 1.0) for name in every])[0]}
    return _several(seed, stratum, random, every)


def _several(seed: int, stratum: float, random: Random, every: list[str]) -> set[str]:
    """Choose a combination of fault classes."""
    # Checkers accept lost data after a disk fault, so frequent disk faults would hide other bugs.
    chance = 1.0 if stratum < 0.4 else random.choice([0.1, 0.25, 0.5])
    return {
        name
        for name in every
        if stream(seed, "plan", "on", name).random()
        < chance * (0.2 if name in DATA_LOSING_CLASSES else 1.0)
    }


def episodes(seed: int, name: str, names: list[str], seconds: float) -> list[Step]:
    """Generate the start and end steps for the episodes of class `name`, all within the run."""
    steps: list[Step] = []
    count = log_uniform_int(stream(seed, "plan", name), 1, MAX_EPISODES_PER_CLASS)
    for number in range(count):
        random = stream(seed, "plan", name, number)
        begin = draw_time(random, 1.0, seconds - 1.0)
        end = min(round(begin + log_uniform(random, *EPISODE_SECONDS_RANGE), 3), seconds)
        first, last = EPISODES[name](FaultContext(random, names, f"{name} {number}"))
        steps += [Step(begin, do, arguments) for do, arguments in first]
        steps += [Step(end, do, arguments) for do, arguments in last]
    return steps


def timing(random: Random, *, conservative: bool) -> dict[str, float]:
    """Generate timing overrides: none in half of the plans, otherwise a few plausible values.

    If `conservative` is true, every timeout is long enough for a fault-free cluster.
    """
    interval = round(log_uniform(random, 0.4, 2.0), 2)
    drawn: dict[str, Callable[[], float]] = {
        "indirect_probes": lambda: random.randint(1, 4),
        "suspicion_mult": lambda: random.randint(2, 6) / 2,
        "gossip_interval": lambda: round(log_uniform(random, 0.05, 0.6), 3),
        "gossip_fanout": lambda: random.randint(1, 4),
        "retransmit_mult": lambda: random.randint(2, 6),
        "reconnect_interval": lambda: round(log_uniform(random, 1.0, 10.0), 1),
        "push_delay": lambda: round(log_uniform(random, 0.001, 0.2), 3),
        "pull_delay": lambda: round(log_uniform(random, 0.02, 1.0), 3),
        "pull_timeout": lambda: round(log_uniform(random, 0.1, 1.0), 2),
        "leave_timeout": lambda: round(log_uniform(random, 0.5, 5.0), 1),
    }
    usual = random.random() < 0.5
    values = {name: value() for name, value in drawn.items()}
    values |= {"probe_interval": interval, "probe_timeout": round(interval / 2, 3)}
    kept = {name: random.random() < 0.4 for name in drawn}
    kept |= dict.fromkeys(["probe_interval", "probe_timeout"], random.random() < 0.5)
    values |= detector_settings(random, conservative=conservative)
    kept |= {
        name: random.random() < DETECTOR_OVERRIDE_PROBABILITY for name in values if name not in kept
    }
    found = {} if usual else {name: value for name, value in values.items() if kept[name]}
    # Derive this value instead of drawing it, so that existing seeds keep their plans.
    if "reap_after" in found:
        found["hide_services_after"] = round(found["reap_after"] / 2, 1)
    return found


def horizon(random: Random) -> dict[str, float]:
    """Generate a horizon that faults can outlast, in a fifth of the plans."""
    drawn = random.random()
    if drawn < 0.12:
        return {"horizon": round(log_uniform(random, 1.0, 15.0), 1)}
    return {"horizon_events": log_uniform_int(random, 5, 200)} if drawn < 0.2 else {}


def thresholds(random: Random, table: Mapping[str, Threshold]) -> dict[str, float]:
    """Generate lower values for none, some or most of the thresholds in `table`."""
    share = random.choice([0.0, 0.3, 0.6, 0.9])
    return {
        name: log_uniform_int(random, low, int(high))
        if type(low) is int
        else round(log_uniform(random, low, high), 1)
        for name, (_, low, high) in table.items()
        if random.random() < share
    }


def detector_settings(random: Random, *, conservative: bool) -> dict[str, float]:
    """Generate failure detector settings, which may disable some of its features."""
    usual = Timing.lan()
    minimum = usual.suspicion_min / SECOND if conservative else 1.0
    return {
        "coordinated": random.random() < 0.5,
        # The shortest probe timeout that `timing` generates is 0.2 s.
        "probe_timeout_min": round(log_uniform(random, 0.1 if conservative else 0.02, 0.2), 3),
        "suspicion_min": round(log_uniform(random, minimum, 4.0), 2),
        "suspicion_factor": round(log_uniform(random, 1.0, 10.0), 1),
        "confirmations": random.randint(1, 4),
        "witnesses": random.randint(0, 4),
        "verdicts": random.randint(1, 3),
        "refusals": random.randint(0, 3),
        "late": 0.0 if random.random() < 0.5 else usual.late / SECOND,
        "health_max": random.randint(1, 8),
        "reap_after": round(log_uniform(random, 3.0, 60.0), 1),
        "move_after": usual.move_after / SECOND,
    }


# Workload.


def write_steps(random: Random, names: list[str], seconds: float) -> list[Step]:
    """Generate the writes. In half of the plans, most writes go to a single data type."""
    kinds = [*TYPE_WORKLOADS]
    mix = [1.0] * len(kinds)
    if random.random() < 0.5:
        mix[random.randrange(len(kinds))] = 2.0 * len(kinds)
    rate = log_uniform(random, *WRITE_RATE_RANGE)
    keys = random.randint(2, 20)
    growing = random.uniform(0.4, 0.8)
    steps: list[Step] = []
    for at in step_times(seconds, lambda: random.expovariate(rate)):
        kind, more = random.choices(kinds, mix)[0], random.random() < growing
        steps.append(
            Step(at, *draw_write(random, kind, random.randrange(keys), names, is_addition=more))
        )
    return steps


def step_times(seconds: float, next_interval: Callable[[], float]) -> Iterator[float]:
    """Yield step times up to `seconds`, separated by intervals from `next_interval`."""
    at = 0.5
    while round(at := at + next_interval(), 3) < seconds:
        yield round(at, 3)


def sessions(random: Random, names: list[str], seconds: float) -> list[Step]:
    """Generate sessions, most of which expire during the run."""
    steps = []
    for at in step_times(seconds, lambda: random.expovariate(0.5)):
        given = {"node": random.choice(names), "visitor": f"visitor-{random.randrange(8)}"}
        steps.append(
            Step(at, "visit", given | {"seconds": round(log_uniform(random, 1.0, 60.0), 1)})
        )
    return steps


def batches(random: Random, names: list[str], seconds: float) -> list[Step]:
    """Generate multi-value writes, some in quick succession."""
    times = step_times(seconds, lambda: random.expovariate(random.choice([0.5, 50.0])))
    return [Step(at, *draw_batch(random, names)) for at in times]


def messaging_steps(random: Random, names: list[str], seconds: float) -> list[Step]:
    """Generate broadcasts and queries."""
    steps: list[Step] = []
    at = draw_time(random, 0.5, seconds - 1.0)
    for _ in range(log_uniform_int(random, 1, MAX_MESSAGING_STEPS)):
        steps.append(Step(round(min(at, seconds), 3), *draw_message(random, names)))
        at += random.expovariate(2.0)
    return steps


def coordination(random: Random, names: list[str], seconds: float) -> list[Step]:
    """Generate presence and election changes, in half of the plans."""
    rate = log_uniform(random, 0.2, 2.0)
    if random.random() < 0.5:
        return []
    times = step_times(seconds, lambda: random.expovariate(rate))
    return [Step(at, *draw_presence_or_election(random, names)) for at in times]


def services(random: Random, names: list[str], seconds: float) -> list[Step]:
    """Generate service registrations and deregistrations, in a third of the plans."""
    rate = log_uniform(random, 0.1, 2.0)
    if random.random() < 2 / 3:
        return []
    times = step_times(seconds, lambda: random.expovariate(rate))
    return [Step(at, *draw_service_change(random, names)) for at in times]


def large_broadcasts(random: Random, names: list[str], seconds: float) -> list[Step]:
    """Generate broadcasts that are larger than a datagram."""
    steps: list[Step] = []
    if random.random() >= LARGE_BROADCAST_PROBABILITY:
        return steps
    at = draw_time(random, 0.5, seconds - 1.0)
    for number in range(random.randint(1, MAX_LARGE_BROADCASTS)):
        given = {"node": random.choice(names), "topic": "film", "payload": number}
        given["size"] = log_uniform_int(random, 1000, MAX_PADDING_CHARS)
        steps.append(Step(round(min(at, seconds), 3), "broadcast", given))
        at += random.expovariate(10.0)
    return steps


def limits(random: Random, names: list[str], seconds: float) -> list[Step]:
    """Generate a period of requests that exceed a rate limit, in a third of the plans."""
    steps: list[Step] = []
    at = random.uniform(0.0, seconds)
    end = min(seconds, at + random.uniform(5.0, 60.0))
    if random.random() < 2 / 3:
        return steps
    while round(at := at + random.expovariate(15.0), 3) < end:
        steps.append(Step(round(at, 3), *draw_rate_limit_hit(random, names)))
    return steps


def force_leaves(random: Random, steps: list[Step], names: list[str], seconds: float) -> list[Step]:
    """Generate `force_leave` steps for members that crashed earlier."""
    made: list[Step] = []
    for step in steps:
        if step.do == "crash" and random.random() < FORCE_LEAVE_PROBABILITY:
            at, node = step.at + log_uniform(random, 1.0, 12.0), step.arguments["node"]
            by = random.choice([name for name in names if name != node])
            if at < seconds:
                made.append(Step(round(at, 3), "force_leave", {"node": by, "who": node}))
    return made
