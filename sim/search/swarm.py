"""Generates the complete plan of a run from a seed, using swarm testing.

A bug often requires one fault and the absence of another: a cluster in which everything fails
constantly never reaches a bug that develops slowly. Each plan therefore selects its fault classes
in one of four ways, as in stratified sampling: none, all, one, or each with a randomly chosen
probability. Even "all" includes the rare and the data-losing classes only by chance. Each class
then picks a log-uniform intensity. Every plan includes writes, because a fault tests little unless
data is in flight.

Every purpose has its own random stream (`random_streams`), so adding or removing a class, or a draw
within a class, does not affect the rest. The classes are defined in `fault_classes`. The names of
the streams, such as "speech", only seed them, and renaming one would change the plans.

Reference: Groce et al.: Swarm Testing (2012).
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from random import Random

from coterie.gossip import Timing
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.faults import Faults
from coterie.sim.environment.random_streams import stream
from coterie.sim.plans.arguments import MAX_PADDING_CHARS
from coterie.sim.plans.distributions import draw_time, log_uniform, log_uniform_int, weighted_choice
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
from coterie.sim.search.job_workload import JOB_PROBABILITY, job_steps
from coterie.sim.search.operations import chunked_writes, node_settings, operations, rare_operations
from coterie.sim.search.sharded_workload import (
    ISOLATED_WRITER_PROBABILITY,
    isolated_writer,
    migration_delay,
    shard_thresholds,
    sharded_maps,
)
from coterie.sim.search.stock_workload import STOCK_PROBABILITY, mixed_members, stock_steps
from coterie.sim.search.stories import STORIES

SIZE_WEIGHTS = {3: 6, 4: 5, 5: 6, 6: 3, 7: 2, 8: 1, 9: 1, 12: 1}
"""Weight of each number of nodes: small clusters find as many bugs, and sooner."""

NODE_SECONDS_RANGE = (60.0, 210.0)
"""Range of node count times virtual seconds, which determines the cost of a run."""

SETTLE_SECONDS = 120.0
"""Virtual time allowed for the core to converge. Far more than any generated timing needs."""

MAX_EPISODES_PER_CLASS = 5

EPISODE_SECONDS_RANGE = (0.3, 15.0)

WRITE_RATE_RANGE = (0.5, 8.0)
"""Range of cluster-wide writes per second. `sim/plans/workload.py` explains the upper bound."""

DETECTOR_OVERRIDE_PROBABILITY = 0.15
"""Probability that each constant of failure detection is changed, in plans that change any."""

# These are the upper bounds of the strata, for a draw from 0 to 1. Higher draws select a random
# sample of the fault classes.
NO_FAULTS_BELOW = 0.1
ONE_CLASS_BELOW = 0.25
ALL_CLASSES_BELOW = 0.4

RARE_CLASS_PROBABILITY = 0.05

SOLE_CLASS_WEIGHTS = {"crash": 15.0, "leave": 4.0, "pause": 2.0, "liar": 2.0}
"""Weights for choosing a plan's only fault class (default 1). Some invariants apply only to runs
with just one of these classes.
"""

MAX_MESSAGING_STEPS = 8
"""Maximum number of broadcasts and queries in a plan. They are sent close together because members
re-announce a stream's latest sequence number for minutes after each burst.
"""

LARGE_BROADCAST_PROBABILITY = 0.25
"""Probability that a plan has large broadcasts. Each costs as much as a thousand small ones."""

MAX_LARGE_BROADCASTS = 4

FORCE_LEAVE_PROBABILITY = 0.3
"""Probability that an operator forces a crashed member to leave."""

RARE_OPERATIONS_PROBABILITY = 0.4
"""Probability that a plan with faults has rare operations and smaller tables."""

KEPT_RIGHTS_PROBABILITY = 0.15

CHUNKED_WRITES_PROBABILITY = 0.08
"""Probability that a plan writes values that need many datagrams."""

STORY_PROBABILITY = 0.5
"""Probability that a plan with faults has a story (`stories.py`)."""

STORY_SIZE_WEIGHTS = {2: 1, 3: 6, 4: 3, 5: 1}
"""Weight of each number of nodes in a plan with a story, which lasts longer than other plans."""


def generate_plan(seed: int) -> Plan:
    """Generate the plan for `seed`. The result is the same in every process and on every host."""
    stream_for = partial(stream, seed, "plan")
    size = stream_for("size")
    nodes = weighted_choice(size, SIZE_WEIGHTS)
    seconds = round(min(60.0, max(12.0, log_uniform(size, *NODE_SECONDS_RANGE) / nodes)), 1)
    enabled = choose_fault_classes(seed)

    # A story, which is a scripted sequence of faults, determines the size and the duration.
    story: list[Step] = []
    story_random = stream_for("story")
    if enabled and story_random.random() < STORY_PROBABILITY:
        nodes = weighted_choice(story_random, STORY_SIZE_WEIGHTS)
        make_story = weighted_choice(story_random, STORIES)
        if stream_for("sharded story").random() < ISOLATED_WRITER_PROBABILITY:
            make_story = isolated_writer
        story = make_story(story_random, [f"n{index}" for index in range(nodes)])
        seconds = round(max(step.at for step in story) + 2.0, 1)
        # Many other faults would disturb the story, and some need three nodes.
        kept = 0 if nodes < 3 else story_random.choice([0, 0, 1, 2, 4])
        enabled = set(story_random.sample(sorted(enabled), min(kept, len(enabled)))) - {"expulsion"}
    names = [f"n{index}" for index in range(nodes)]

    # The faults and the workload.
    background: dict[str, float] = {}
    for name, generate in BACKGROUND_FAULTS.items():
        if name in enabled:
            background |= generate(stream_for(name))
    steps = write_steps(stream_for("users"), names, seconds)
    for name in EPISODES:
        if name in enabled:
            steps += episodes(seed, name, names, seconds)
    steps += application_steps(seed, names, seconds)
    sharded_steps = sharded_maps(
        stream_for("sharded maps"), names, seconds, has_faults=bool(enabled)
    )
    steps += sharded_steps
    steps += force_leaves(stream_for("operators"), steps, names, seconds)
    steps += operations(stream_for("operations"), names, seconds)
    if enabled or story:
        steps += node_settings(stream_for("settings"), names, seconds, enabled)
    stock = stream_for("stock")
    if stock.random() < STOCK_PROBABILITY:
        steps += stock_steps(stock, names, seconds)
        # After an expulsion only known keys are admitted, and a key needs a disk.
        if (enabled or story) and "expulsion" not in enabled:
            steps += mixed_members(stock, names)

    jobs = stream_for("jobs")
    if jobs.random() < JOB_PROBABILITY:
        steps += job_steps(jobs, names, seconds)

    # Lower thresholds and unusual operations, which reach rarely used code.
    lowered = thresholds(stream_for("thresholds"), REPLICATION_THRESHOLDS)
    rare = stream_for("rare operations")
    if (enabled or story) and rare.random() < RARE_OPERATIONS_PROBABILITY:
        steps += rare_operations(rare, names, seconds, steps + story)
        lowered |= thresholds(rare, OTHER_THRESHOLDS)
    has_shards = bool(sharded_steps) or any(step.do == "sharded" for step in story)
    if has_shards:
        lowered |= shard_thresholds(stream_for("shards"))
    large_values = stream_for("upgrade")
    if large_values.random() < CHUNKED_WRITES_PROBABILITY:
        steps += chunked_writes(large_values, names, seconds)

    timing_overrides = timing(stream_for("timing"), conservative=not enabled)
    timing_overrides |= horizon(stream_for("horizon"))
    absences = stream_for("absences")
    if "horizon" in timing_overrides and absences.random() < 2 / 3:
        steps += [Step(0.0, "configure", {"node": name, "keeps_deletes": True}) for name in names]
    if absences.random() < KEPT_RIGHTS_PROBABILITY:
        keepers = absences.sample(names, absences.randint(1, len(names)))
        steps += [Step(0.0, "configure", {"node": name, "keep_rights": True}) for name in keepers]
    if has_shards:
        timing_overrides |= migration_delay(stream_for("moving shards"))
    return Plan(
        nodes=nodes,
        seconds=seconds,
        seed=seed,
        faults=Faults(**background),
        timing=timing_overrides,
        thresholds=lowered,
        settle=SETTLE_SECONDS,
        steps=tuple(sorted(steps + story, key=lambda step: step.at)),
    )


def choose_fault_classes(seed: int) -> set[str]:
    """Choose the fault classes for `seed`."""
    random = stream(seed, "plan", "stratum")
    stratum = random.random()
    common = [name for name in (*BACKGROUND_FAULTS, *EPISODES) if name not in RARE_CLASSES]
    if stratum < NO_FAULTS_BELOW:
        return set()
    rare = {
        name
        for name in RARE_CLASSES
        if stream(seed, "plan", "on", name).random() < RARE_CLASS_PROBABILITY
    }
    if rare:
        is_rare_only = stratum < ONE_CLASS_BELOW
        others = set() if is_rare_only else _choose_combination(seed, stratum, random, common)
        return (others - KEY_CHANGING_CLASSES if "expulsion" in rare else others) | rare
    if stratum < ONE_CLASS_BELOW:
        return {weighted_choice(random, dict.fromkeys(common, 1.0) | SOLE_CLASS_WEIGHTS)}
    return _choose_combination(seed, stratum, random, common)


def _choose_combination(seed: int, stratum: float, random: Random, common: list[str]) -> set[str]:
    """Choose a combination of fault classes."""
    # Checkers accept lost data after a disk fault, so frequent disk faults would hide other bugs.
    probability = 1.0 if stratum < ALL_CLASSES_BELOW else random.choice([0.1, 0.25, 0.5])
    return {
        name
        for name in common
        if stream(seed, "plan", "on", name).random()
        < probability * (0.2 if name in DATA_LOSING_CLASSES else 1.0)
    }


def episodes(seed: int, name: str, names: list[str], seconds: float) -> list[Step]:
    """Generate the start and end steps for the episodes of class `name`, all within the run."""
    steps: list[Step] = []
    count = log_uniform_int(stream(seed, "plan", name), 1, MAX_EPISODES_PER_CLASS)
    for number in range(count):
        random = stream(seed, "plan", name, number)
        begin = draw_time(random, 1.0, seconds - 1.0)
        end = min(round(begin + log_uniform(random, *EPISODE_SECONDS_RANGE), 3), seconds)
        start_calls, end_calls = EPISODES[name](FaultContext(random, names, f"{name} {number}"))
        steps += [Step(begin, action_name, arguments) for action_name, arguments in start_calls]
        steps += [Step(end, action_name, arguments) for action_name, arguments in end_calls]
    return steps


def timing(random: Random, *, conservative: bool) -> dict[str, float]:
    """Generate timing overrides: none in half of the plans, otherwise a few plausible values.

    If `conservative` is true, every timeout is long enough for a fault-free cluster.
    """
    interval = round(log_uniform(random, 0.4, 2.0), 2)
    generators: dict[str, Callable[[], float]] = {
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
    # Draw a value for every setting, and then choose the settings to override.
    keeps_defaults = random.random() < 0.5
    values = {name: generate() for name, generate in generators.items()}
    values |= {"probe_interval": interval, "probe_timeout": round(interval / 2, 3)}
    is_overridden = {name: random.random() < 0.4 for name in generators}
    is_overridden |= dict.fromkeys(["probe_interval", "probe_timeout"], random.random() < 0.5)
    values |= detector_settings(random, conservative=conservative)
    is_overridden |= {
        name: random.random() < DETECTOR_OVERRIDE_PROBABILITY
        for name in values
        if name not in is_overridden
    }
    if keeps_defaults:
        return {}
    overrides = {name: value for name, value in values.items() if is_overridden[name]}
    # Derive this value instead of drawing it, so that existing seeds keep their plans.
    if "reap_after" in overrides:
        overrides["hide_services_after"] = round(overrides["reap_after"] / 2, 1)
    return overrides


def horizon(random: Random) -> dict[str, float]:
    """Shorten the wait for absent members so that faults can outlast it, in a fifth of plans."""
    roll = random.random()
    if roll < 0.12:
        return {"horizon": round(log_uniform(random, 1.0, 15.0), 1)}
    return {"horizon_events": log_uniform_int(random, 5, 200)} if roll < 0.2 else {}


def thresholds(random: Random, table: Mapping[str, Threshold]) -> dict[str, float]:
    """Generate lower values for none, some or most of the thresholds in `table`."""
    probability = random.choice([0.0, 0.3, 0.6, 0.9])
    return {
        name: log_uniform_int(random, low, int(high))
        if type(low) is int
        else round(log_uniform(random, low, high), 1)
        for name, (_, low, high) in table.items()
        if random.random() < probability
    }


def detector_settings(random: Random, *, conservative: bool) -> dict[str, float]:
    """Generate failure detector settings, which may disable some of its features."""
    defaults = Timing.lan()
    minimum = defaults.suspicion_min / SECOND if conservative else 1.0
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
        "late": 0.0 if random.random() < 0.5 else defaults.late / SECOND,
        "health_max": random.randint(1, 8),
        "reap_after": round(log_uniform(random, 3.0, 60.0), 1),
        "move_after": defaults.move_after / SECOND,
    }


# Workload.


def application_steps(seed: int, names: list[str], seconds: float) -> list[Step]:
    """Generate the application's calls, other than single writes and sharded maps."""
    stream_for = partial(stream, seed, "plan")
    steps = messaging_steps(stream_for("speech"), names, seconds)
    steps += large_broadcasts(stream_for("large speech"), names, seconds)
    steps += batches(stream_for("batches"), names, seconds)
    steps += coordination(stream_for("coordination"), names, seconds)
    steps += rate_limit_hits(stream_for("limits"), names, seconds)
    steps += services(stream_for("registry"), names, seconds)
    steps += sessions(stream_for("sessions"), names, seconds)
    return steps


def write_steps(random: Random, names: list[str], seconds: float) -> list[Step]:
    """Generate the writes. In half of the plans, most writes go to a single data type."""
    kinds = list(TYPE_WORKLOADS)
    weights = [1.0] * len(kinds)
    if random.random() < 0.5:
        weights[random.randrange(len(kinds))] = 2.0 * len(kinds)
    rate = log_uniform(random, *WRITE_RATE_RANGE)
    keys = random.randint(2, 20)
    addition_probability = random.uniform(0.4, 0.8)
    steps: list[Step] = []
    for at in step_times(seconds, lambda: random.expovariate(rate)):
        (kind,) = random.choices(kinds, weights)
        is_addition = random.random() < addition_probability
        write = draw_write(random, kind, random.randrange(keys), names, is_addition=is_addition)
        steps.append(Step(at, *write))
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
        arguments = {"node": random.choice(names), "visitor": f"visitor-{random.randrange(8)}"}
        ttl = round(log_uniform(random, 1.0, 60.0), 1)
        steps.append(Step(at, "visit", arguments | {"seconds": ttl}))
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
        arguments = {"node": random.choice(names), "topic": "film", "payload": number}
        arguments["size"] = log_uniform_int(random, 1000, MAX_PADDING_CHARS)
        steps.append(Step(round(min(at, seconds), 3), "broadcast", arguments))
        at += random.expovariate(10.0)
    return steps


def rate_limit_hits(random: Random, names: list[str], seconds: float) -> list[Step]:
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
    """Generate `force_leave` steps after crashes, and `disk_gone` steps after lost disks."""
    causes = [(step, "force_leave") for step in steps if step.do == "crash"]
    causes += [(step, "disk_gone") for step in steps if step.arguments.get("lose_disk")]
    added: list[Step] = []
    for step, action in causes:
        if action == "disk_gone" or random.random() < FORCE_LEAVE_PROBABILITY:
            at = step.at + log_uniform(random, 1.0, 12.0)
            node = step.arguments["node"]
            operator = random.choice([name for name in names if name != node])
            if at < seconds:
                added.append(Step(round(at, 3), action, {"node": operator, "who": node}))
    return added
