"""Coverage marks: what a sweep has to reach, because it proves nothing about situations it never
had.

A mark is the name of a situation in a run, with a count. Most are counted during the run: each
action that had an effect, and each fault of a datagram, a disk or a process. The marks below are
derived from the events at the members, because the consequence of a fault says more than the fault.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import partial

from coterie.gossip import MemberFailed, MemberJoined, MemberLeft, MemberRecovered, MemberSuspected
from coterie.sim.environment.faults import ROWS, Faults
from coterie.sim.plans.actions import ACTIONS
from coterie.sim.plans.plan import Plan, Step
from coterie.sim.plans.runner import Outcome
from coterie.sim.simulation import Simulation

BEFELL = (
    *(row.mark for row in ROWS.values() if row.mark),
    *("cut", "rotten", "inbox full", "writes lost"),
)
"""The faults that datagrams, disks and processes have to meet."""

ACTED = tuple(name for name, action in ACTIONS.items() if action.drawn)
"""The actions that have to have an effect."""

REFUTED = "a suspicion was refuted"
RETURNED = "a failed member came back"
REJOINED = "a member that had left came back"
DIFFERED = "a partition healed with differing data"
CAUGHT_UP = "what was missed in a partition was pulled"
REFUSED = "a datagram was refused"
STOPPED = "a node stopped over its disk"
SPOKEN = {
    "in parts": "a large broadcast arrived",
    "repaired": "a broadcast was repaired",
    "lost": "a broadcast was told as lost",
    "answers": "a query was answered",
    "late answers": "an answer came too late",
    "relayed": "an answer went through others",
}
"""The marks of broadcasts and queries, by the names of a member's own counters."""

STORY = (REFUTED, RETURNED, REJOINED, DIFFERED, CAUGHT_UP, REFUSED, STOPPED, *SPOKEN.values())
"""The consequences that have to occur."""

SOMETIMES = (*(f"did {name}" for name in ACTED), *BEFELL, *STORY, "settled", "nothing went wrong")
"""The marks that a sweep has to reach."""


class Marks:
    """The marks of one run: `begin` is for `play`, and `of` for what it returned."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._differed = 0

    def begin(self, sim: Simulation) -> None:
        """Check whether the members differ whenever a cut is healed. This leaves no trace."""
        for step in self._plan.steps:
            if step.do in {"mend", "heal"}:
                sim.at(step.at, partial(self._look, step))

    def of(self, outcome: Outcome) -> dict[str, int]:
        """Every mark that the run reached, with its count, in the order of the names."""
        sim = outcome.simulation
        marks = Counter({f"did {name}": count for name, count in outcome.marks.items()})
        marks["settled"] = marks.pop("did settled", 0)
        marks.update(sim.befell)
        marks.update(told(sim))
        marks[DIFFERED] = self._differed
        marks[CAUGHT_UP] = int(self._differed > 0 and marks["settled"] > 0)
        marks[STOPPED] = sum(bool(host.trouble) for host in sim._world.hosts)
        marks["nothing went wrong"] = int(calm(self._plan))
        return {name: marks[name] for name in sorted(marks) if marks[name]}

    def _look(self, step: Step, sim: Simulation) -> None:
        if step.do == "heal" or step.arguments["name"] in sim.cuts:
            digests = {node.digest() for node in sim.nodes if node.running}
            self._differed += len(digests) > 1


def calm(plan: Plan) -> bool:
    """Whether a plan has no fault."""
    return plan.faults == Faults() and not any(step.action().fault for step in plan.steps)


def told(sim: Simulation) -> Counter[str]:
    """The marks in the events, the refusals and the user events of the members."""
    marks: Counter[str] = Counter()
    before: dict[tuple[str, str], type] = {}
    for _, node, event in sim.events:
        pair, kind = (node, event.member.name), type(event)
        last = before.get(pair)
        before[pair] = kind
        marks[REFUTED] += last is MemberSuspected and kind is MemberRecovered
        marks[RETURNED] += last is MemberFailed and kind in {MemberRecovered, MemberJoined}
        marks[REJOINED] += last is MemberLeft and kind is MemberJoined
    for host in sim._world.hosts:
        if host.peer is not None:
            dropped = host.peer.statistics().dropped
            marks[REFUSED] += sum(dropped.values()) - dropped.get("refusal unknown", 0)
            users = host.peer.user_counts()
            marks.update({mark: users.get(name, 0) for name, mark in SPOKEN.items()})
    return marks


def missing(marks: Mapping[str, int]) -> list[str]:
    """The marks that a sweep has to reach and did not."""
    return [name for name in SOMETIMES if not marks.get(name)]
