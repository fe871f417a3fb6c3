"""The coverage marks that a sweep must reach for its result to be meaningful.

Most marks are counted during the run: every action that took effect, and every datagram, disk or
process fault. The marks defined here are derived from the members' events, because the consequence
of a fault is better evidence of coverage than the fault itself.

The strings are keys in the JSON output of released versions, so their wording cannot change.
"""

from collections import Counter
from collections.abc import Mapping
from functools import partial

from coterie.gossip import MemberFailed, MemberJoined, MemberLeft, MemberRecovered, MemberSuspected
from coterie.sim.environment.faults import FAULT_SPECS, Faults
from coterie.sim.plans.actions import ACTIONS, Category
from coterie.sim.plans.plan import Plan, Step
from coterie.sim.plans.runner import Outcome
from coterie.sim.simulation import Simulation

REQUIRED_FAULT_MARKS = (
    *(spec.mark for spec in FAULT_SPECS.values() if spec.mark),
    "cut",  # A partition blocked a datagram.
    "rotten",  # A disk record was corrupted.
    "inbox full",  # A socket buffer overflowed.
    "writes lost",  # A power loss discarded unsynced transactions.
)
"""The datagram, disk and process faults that a sweep must trigger."""

REQUIRED_ACTIONS = tuple(name for name, action in ACTIONS.items() if action.is_generated)

REFUTED = "a suspicion was refuted"
RETURNED = "a failed member came back"
REJOINED = "a member that had left came back"
DIFFERED = "a partition healed with differing data"
CAUGHT_UP = "what was missed in a partition was pulled"
DATAGRAM_REJECTED = "a datagram was refused"
STOPPED_BY_DISK_ERROR = "a node stopped over its disk"
BROADCAST_REPORTED_LOST = "a broadcast was told as lost"
RESPONSE_RELAYED = "an answer went through others"
CONVERGED = "settled"
FAULT_FREE = "nothing went wrong"

UNMATCHED_ICMP_ERROR = "refusal unknown"
"""The drop reason of an ICMP error that belongs to no probe. No datagram was rejected."""

TRANSITION_MARKS: Mapping[tuple[type | None, type], str] = {
    (MemberSuspected, MemberRecovered): REFUTED,
    (MemberFailed, MemberRecovered): RETURNED,
    (MemberFailed, MemberJoined): RETURNED,
    (MemberLeft, MemberJoined): REJOINED,
}
"""The marks for two consecutive events about the same member at the same node."""

MESSAGING_MARKS = {
    "in parts": "a large broadcast arrived",
    "repaired": "a broadcast was repaired",
    "lost": BROADCAST_REPORTED_LOST,
    "answers": "a query was answered",
    "late answers": "an answer came too late",
    "relayed": RESPONSE_RELAYED,
}
"""The marks for broadcasts and queries, keyed by the name of the member's counter."""

CONSEQUENCE_MARKS = (
    REFUTED,
    RETURNED,
    REJOINED,
    DIFFERED,
    CAUGHT_UP,
    DATAGRAM_REJECTED,
    STOPPED_BY_DISK_ERROR,
)

REQUIRED_MARKS = (
    *(f"did {name}" for name in REQUIRED_ACTIONS),
    *REQUIRED_FAULT_MARKS,
    *CONSEQUENCE_MARKS,
    *MESSAGING_MARKS.values(),
    CONVERGED,
    FAULT_FREE,
)


class MarkCollector:
    """Collects the coverage marks of a run. Pass `begin` to `run_plan`, then call `collect`."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._divergent_heals = 0

    def begin(self, sim: Simulation) -> None:
        """Schedule a check for divergent data at each heal. The checks do not affect the trace."""
        for step in self._plan.steps:
            # `mend` removes one named cut, and `heal` removes all cuts.
            if step.do in {"mend", "heal"}:
                sim.at(step.at, partial(self._check_divergence, step))

    def collect(self, outcome: Outcome) -> dict[str, int]:
        """Return the count of every mark that the run reached, sorted by name."""
        sim = outcome.simulation
        marks = Counter({f"did {name}": count for name, count in outcome.marks.items()})
        # The runner counts the final convergence among the actions.
        marks[CONVERGED] = marks.pop(f"did {CONVERGED}", 0)
        marks.update(sim.fault_counts)
        marks.update(member_marks(sim))
        marks[DIFFERED] = self._divergent_heals
        marks[CAUGHT_UP] = int(self._divergent_heals > 0 and marks[CONVERGED] > 0)
        marks[STOPPED_BY_DISK_ERROR] = sum(bool(host.exit_reason) for host in sim._driver.hosts)
        marks[FAULT_FREE] = int(is_fault_free(self._plan))
        return {name: marks[name] for name in sorted(marks) if marks[name]}

    def _check_divergence(self, step: Step, sim: Simulation) -> None:
        if step.do == "heal" or step.arguments["name"] in sim.cuts:
            digests = {node.digest() for node in sim.nodes if node.running}
            if len(digests) > 1:
                self._divergent_heals += 1


def is_fault_free(plan: Plan) -> bool:
    """Return whether `plan` is free of faults."""
    categories = {step.action().category for step in plan.steps}
    return plan.faults == Faults() and Category.FAULT not in categories


def member_marks(sim: Simulation) -> Counter[str]:
    """Count the marks derived from membership events, dropped datagrams and user events."""
    marks: Counter[str] = Counter()
    latest_events: dict[tuple[str, str], type] = {}
    for _, node, event in sim.events:
        previous = latest_events.get((node, event.member.name))
        latest_events[node, event.member.name] = type(event)
        if mark := TRANSITION_MARKS.get((previous, type(event))):
            marks[mark] += 1
    for host in sim._driver.hosts:
        if host.peer is not None:
            dropped = host.peer.statistics().dropped
            marks[DATAGRAM_REJECTED] += sum(dropped.values()) - dropped.get(UNMATCHED_ICMP_ERROR, 0)
            counts = host.peer.user_counts()
            marks.update({mark: counts.get(name, 0) for name, mark in MESSAGING_MARKS.items()})
    return marks


def missing_marks(marks: Mapping[str, int]) -> list[str]:
    """Return the required marks that are absent from `marks`."""
    return [name for name in REQUIRED_MARKS if not marks.get(name)]
