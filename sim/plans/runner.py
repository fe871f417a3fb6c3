"""Executes a plan.

A run starts the nodes, and performs the plan's steps. If the plan has a `settle` time, the runner
then heals the core, and checks its convergence and its throughput. The expectations with
`at = "end"` are checked once the core has converged.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import permutations
from textwrap import shorten
from time import perf_counter
from traceback import walk_tb
from types import FrameType

from coterie.crdt import CrdtError
from coterie.gossip.wire.envelope import MAX_DATAGRAM
from coterie.sim.environment.host import Host
from coterie.sim.environment.link import DEFAULT_QUEUE_BYTES
from coterie.sim.environment.network import Faults
from coterie.sim.environment.random_streams import stream
from coterie.sim.errors import InvariantViolation, SimError
from coterie.sim.invariants import Invariant, Violation
from coterie.sim.invariants.catalog import Rule, invariant_of
from coterie.sim.node_handle import Handle
from coterie.sim.plans.actions import Category, write_target
from coterie.sim.plans.clients import Client
from coterie.sim.plans.liveness import POLL_SECONDS, settle
from coterie.sim.plans.plan import END, Plan, Step
from coterie.sim.plans.read_your_writes import OwnWriteCheck
from coterie.sim.plans.thresholds import OTHER_THRESHOLDS, RETIRED_THRESHOLDS, lowered_thresholds
from coterie.sim.plans.timing_overrides import build_timing
from coterie.sim.simulation import Simulation

SLICE_SECONDS = 0.1
"""The virtual time between progress checks. Slicing a run does not affect its outcome."""

CAPACITIES = frozenset((*OTHER_THRESHOLDS, *RETIRED_THRESHOLDS))
"""The thresholds that slow down a transfer by design, and are lifted for the throughput check."""

Progress = Callable[[float], None]
"""Called periodically with the current virtual time."""

MIN_BANDWIDTH = 10_000
"""Slower links, in bytes per second, are not checked, because gossip takes a large part of them."""

MAX_DATA_BYTES = 100_000
ENTRY_BYTES = 2_000

DATA_SECONDS = 5
"""The data fills a link for this long, unless that exceeds `MAX_DATA_BYTES`."""

MAX_SLOWDOWN = 3
"""The transfer may take this many times as long as the bandwidth requires."""

STARTUP_ROUND_TRIPS = 40
"""The round trips allowed for measuring the link, and for the congestion window to grow."""

DETECTION_PROBE_INTERVALS = 10
"""The probe intervals allowed for a member to notice that it is behind."""

NO_CRASH = Invariant("no-crash", "no member raises an unexpected exception")

PACKAGE_PREFIX = "coterie."
"""Only functions in this package can name a crash, so a library error is attributed to its caller.

The prefix is removed from the name, so that plans saved without the prefix still match.
"""

IMPOSSIBLE_SUFFIX = " (nothing to do)"
"""Follows the action in the mark of an impossible step."""

MAX_DETAIL_CHARS = 300
"""The maximum length of the exception text in a violation. The text may contain an entire state."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a run."""

    plan: Plan
    simulation: Simulation
    """The final state of the simulation, which can be inspected or continued."""
    violations: tuple[InvariantViolation, ...]
    marks: Mapping[str, int]
    """How often each action had an effect, and how often it was skipped."""
    wall_seconds: float
    core: Sequence[str] = ()
    """The nodes that were healed at the end and converged. Empty without `settle` or on failure."""

    @property
    def trace_hash(self) -> str:
        """The hash of all events."""
        return self.simulation.trace_hash

    @property
    def impossible_steps(self) -> int:
        """The number of steps that had no effect, because they were impossible at their time."""
        return sum(count for mark, count in self.marks.items() if mark.endswith(IMPOSSIBLE_SUFFIX))


def run_plan(
    plan: Plan,
    progress: Progress | None = None,
    *,
    keep: bool = False,
    before_boot: Callable[[Simulation], object] | None = None,
    after_boot: Callable[[Simulation], object] | None = None,
    keep_going: bool = False,
) -> Outcome:
    """Run `plan` until it ends or an invariant is violated. An exception counts as a violation.

    Args:
        plan: The plan to run.
        progress: Called periodically with the current virtual time.
        keep: Retain every event in the simulation's `log`.
        before_boot: Called before any node starts. May schedule additional events.
        after_boot: Called after the nodes have started. May schedule additional events.
        keep_going: Continue to the end of the plan after a violation.
    """
    started_at = perf_counter()
    sim = Simulation(
        plan.nodes, plan.seed, plan.faults, keep=keep, timing=build_timing(plan.timing), boot=False
    )
    if before_boot is not None:
        before_boot(sim)
    marks: Counter[str] = Counter()
    core: Sequence[str] = ()
    capacities = {name: value for name, value in plan.thresholds.items() if name in CAPACITIES}
    other_thresholds = {
        name: value for name, value in plan.thresholds.items() if name not in CAPACITIES
    }
    try:
        # Thresholds are patched module constants. The throughput check needs the real capacities.
        with (
            lowered_thresholds(other_thresholds),
            ExitStack() as capacity_patches,
            exceptions_as_violations(sim),
        ):
            capacity_patches.enter_context(lowered_thresholds(capacities))
            _start(sim, plan, marks)
            if after_boot is not None:
                after_boot(sim)
            core = _run(sim, plan, marks, progress, keep_going=keep_going)
            if core and plan.faults.bandwidth:
                capacity_patches.close()
                check_throughput(sim, core, plan.faults)
            violations = sim.violations()
    except InvariantViolation as violation:
        violations = [violation]
    return Outcome(plan, sim, tuple(violations), marks, perf_counter() - started_at, core)


def _start(sim: Simulation, plan: Plan, marks: Counter[str]) -> None:
    """Start the nodes and schedule the steps."""
    steps = [_with_type(step, plan) for step in plan.in_order() if step.at != END]
    # The nodes' settings, and the outcomes (`fate`) of their first datagrams, precede the start.
    initial_steps = [step for step in steps if step.do in ("fate", "configure") and not step.at]
    for step in initial_steps:
        _perform_step(step, marks, plan.seconds, sim)
    sim.boot()
    for step in steps:
        if step not in initial_steps:
            sim.at(step.at, partial(_perform_step, step, marks, plan.seconds))


def _run(
    sim: Simulation,
    plan: Plan,
    marks: Counter[str],
    progress: Progress | None,
    *,
    keep_going: bool,
) -> Sequence[str]:
    """Run the plan and return the nodes that converged. Raise the first `InvariantViolation`."""
    while (remaining := round(plan.seconds - sim.now, 9)) > 0:
        sim.run(min(SLICE_SECONDS, remaining))
        if sim.found() and not keep_going:
            raise sim.found()[0]
        if progress is not None:
            progress(sim.now)
    if not plan.settle and not any(step.do == "expect" for step in plan.steps):
        return ()
    # A plan of zero seconds has not performed its steps yet.
    sim.run(0.0)
    sim.check()
    core: Sequence[str] = ()
    if plan.settle:
        core = settle(sim, plan.settle, heal_all=plan.heal_all)
        marks["settled"] += 1
    for step in plan.steps:
        if step.at == END:
            _perform_step(_with_type(step, plan), marks, END, sim)
    return core


def _with_type(step: Step, plan: Plan) -> Step:
    """Give an expectation without a `type` the type with which `plan` writes the value, if any.

    Without the type, a counter that has received no update yet would be absent instead of 0.
    """
    if step.do != "expect":
        return step
    location = step.arguments["name"], step.arguments.get("path", "")
    writes = [other for other in plan.steps if other.action().category is Category.WRITE]
    targets = [write_target(write.do, write.arguments) for write in writes]
    kinds = sorted({target.kind for target in targets if (target.name, target.path) == location})
    if len(kinds) != 1:
        return step
    return replace(step, arguments={"type": kinds[0], **step.arguments})


def _perform_step(step: Step, marks: Counter[str], plan_end: float, sim: Simulation) -> None:
    """Perform `step` unless the plan has ended, and pass its writes to the checkers."""
    if sim.now > plan_end:
        return
    action = step.action()
    # Each observer reads the state before the step when it is created.
    observers: list[Client | OwnWriteCheck] = []
    if action.category is Category.WRITE:
        observers.append(OwnWriteCheck(sim, step))
    if action.category in (Category.WRITE, Category.BATCH) and sim[step.arguments["node"]].running:
        observers.append(Client(sim, step))
    had_effect = action.perform(sim, **step.arguments)
    if had_effect:
        for observer in reversed(observers):
            observer.after_step()
    marks[step.do if had_effect else step.do + IMPOSSIBLE_SUFFIX] += 1


def check_throughput(sim: Simulation, core: Sequence[str], faults: Faults) -> None:
    """Check that a bulk write spreads over links with the capacity of `faults` in bounded time.

    The check follows the liveness check in plans that limit the bandwidth. The converged nodes,
    which `core` names, get the plan's latency, bandwidth and queue size back, without its other
    faults. One node then writes several seconds' worth of data, which must reach all the others in
    time.
    """
    queue = faults.queue or DEFAULT_QUEUE_BYTES
    if len(core) < 2 or faults.bandwidth < MIN_BANDWIDTH or queue < 2 * MAX_DATAGRAM:
        return
    link = asdict(Faults(delay=faults.delay, bandwidth=faults.bandwidth, queue=queue))
    for a, b in permutations(core, 2):
        sim.link(a, b, **link)
    random = stream(sim.seed, "throughput")
    writer = random.choice(core)
    size = min(MAX_DATA_BYTES, int(DATA_SECONDS * faults.bandwidth))
    try:
        bulk = sim[writer].map("bulk")
        for key in range(size // ENTRY_BYTES):
            bulk[str(key)] = random.randbytes(ENTRY_BYTES)
    except CrdtError:
        # The plan has given the writer a memory limit.
        return
    source = sim._hosts[writer].process
    written = source.context()
    rtt = 2 * faults.delay
    time_limit = MAX_SLOWDOWN * size / faults.bandwidth + STARTUP_ROUND_TRIPS * rtt
    time_limit += DETECTION_PROBE_INTERVALS * source.components.timing.probe_interval / 1e9
    deadline = sim.now + time_limit
    sim._driver.checkers.report.checked(Rule.THROUGHPUT)
    for name in core:
        while sim[name].running and not sim._hosts[name].process.store.context.covers(written):
            if sim.now >= deadline:
                detail = (
                    f"{size} bytes from {writer} have not arrived after {time_limit:.1f} s, at "
                    f"{faults.bandwidth:g} bytes per second and a round-trip time of {rtt:g} s"
                )
                sim.raise_violation(invariant_of(Rule.THROUGHPUT), name, detail)
            sim.run(POLL_SECONDS)


@contextmanager
def exceptions_as_violations(sim: Simulation) -> Iterator[None]:
    """Convert any exception in the block to an `InvariantViolation`, except for a `SimError`.

    Two crashes count as the same failure if the same function raises the same exception type. The
    name of the violated invariant includes both, so shrinking finds the smallest plan with this
    particular crash, and a saved plan identifies the crash.
    """
    try:
        yield
    except SimError:
        raise
    except Exception as error:
        raise _to_violation(sim, error) from error


def _to_violation(sim: Simulation, error: Exception) -> InvariantViolation:
    frames = [
        (frame, line)
        for frame, line in walk_tb(error.__traceback__)
        if str(frame.f_globals.get("__name__")).startswith(PACKAGE_PREFIX)
    ]
    nodes = (name for frame, _ in frames for name in _node_names(frame))
    # The outermost frame with a node belongs to the node that was handling the event.
    node = next(nodes, "no node")
    innermost, line = frames[-1]
    error_type = type(error).__name__
    module = innermost.f_globals["__name__"].removeprefix(PACKAGE_PREFIX)
    name = f"{NO_CRASH.name} ({error_type} in {module}.{innermost.f_code.co_qualname})"
    summary = shorten(f"{error_type}: {error}", MAX_DETAIL_CHARS, placeholder=" …")
    detail = f"{summary} ({module}, line {line})"
    invariant = Invariant(name, NO_CRASH.words)
    return sim._violation(Violation(invariant, node, sim._driver.queue.now, detail))


def _node_names(frame: FrameType) -> Iterator[str]:
    """Yield the names of the nodes that the local variables of `frame` refer to."""
    for value in frame.f_locals.values():
        match value:
            case Host(name=name) | Handle(name=name) | Step(arguments={"node": str(name)}):
                yield name
