"""Tracks the deadlines that clients set with `expire`, and recognizes the drops that are due.

`expire` schedules the removal of everything under a name. The removal is no client call, so the
oracle, which checks reads against the clients' calls, would report it as data loss. This module
tells the oracle of each removal that a deadline justifies. Any other removal remains a violation.

When a deadline passes, members *hide* the earlier writes, and list them in a replicated *cutoff*.
Hiding can be undone, because a clock may be wrong, or an *extension*, which moves the deadline, may
be in flight. A cutoff is *confirmed* once the deadline has certainly passed, and *final* once
extensions no longer apply. A cutoff that is both is *irrevocable*, and the members then *drop* its
writes. `Cutoff.resumed` lists the replicas that have written to the name after the deadline.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from coterie.crdt import CausalContext
from coterie.crdt.core.fragment import dot_of
from coterie.gossip.expiry.cutoffs import Cutoffs
from coterie.gossip.expiry.deadlines import Deadlines, cutoffs_key, data_prefix, due_at
from coterie.sim.environment.clocks import WALL_CLOCK_START_NS
from coterie.sim.invariants.exemptions import Exemptions
from coterie.sim.invariants.processes import Origin, Process


@dataclass(slots=True)
class Deadline:
    """A client's request to drop a name."""

    writer: Process
    set_at: int
    due_at: int
    assigned_at: int
    """The time that the writer stored. It precedes `due_at` if the writer's clock was behind."""
    context: CausalContext
    """The updates that the writer had after the request."""
    replacements: list[CausalContext] = field(default_factory=list)
    """The context after each later request that cancelled or changed the deadline."""


class Drop(NamedTuple):
    """The irreversible expiry of a name."""

    origin: Origin
    due_at: int


class NameDeadlines:
    """The deadlines of all names."""

    def __init__(self, exemptions: Exemptions) -> None:
        self._exemptions = exemptions
        self._deadlines: dict[str, list[Deadline]] = {}
        self._drops: set[tuple[str, int]] = set()
        """The name and the time of each cutoff that `take_drops` has yielded."""
        self._cutoffs: dict[tuple[str, str], Cutoffs] = {}
        """The cutoffs by replica and name, as of the replica's previous step."""

    def record(self, process: Process, name: str, after: int | None, now: int) -> None:
        """Record that `name` expires `after` nanoseconds from now. None cancels the deadline."""
        context = process.peer.store.context.copy()
        deadlines = self._deadlines.setdefault(name, [])
        for deadline in deadlines:
            if context.covers(deadline.context):
                deadline.replacements.append(context)
        if after is not None:
            stored = Deadlines(process.peer.store).current(name)
            assigned_at = due_at(stored) - WALL_CLOCK_START_NS if stored else now + after
            deadlines.append(Deadline(process, now, now + after, assigned_at, context))

    def take_drops(self, process: Process, now: int) -> Iterator[tuple[str, Drop]]:
        """Yield each new irrevocable cutoff of `process` that a deadline allows, with its name."""
        store = process.peer.store
        for name, deadlines in self._deadlines.items():
            previous = self._cutoffs.get((store.replica, name), {})
            self._cutoffs[store.replica, name] = stored = Deadlines(store).cutoffs(name)
            updates = store.writes_of(cutoffs_key(name))
            if not updates:
                continue
            for time, cutoff in _irrevocable_cutoffs(stored, previous).items():
                if (name, time) in self._drops:
                    continue
                # Only a write after the deadline allows a drop despite an extension (DATA-49).
                has_later_write = bool(cutoff.resumed)
                if any(self._is_due(d, process, now, is_final=has_later_write) for d in deadlines):
                    self._drops.add((name, time))
                    origin = Origin(process, now, dot_of(updates[0]))
                    yield name, Drop(origin, due_at(cutoff.deadline) - WALL_CLOCK_START_NS)

    def may_remove(self, drop: Drop, change: Origin) -> bool:
        """Return whether `drop` may remove a change whose writer has not seen the drop."""
        return change.at <= drop.due_at + self._exemptions.clocks.slack or self._has_wrong_time()

    def hidden_names(self, process: Process) -> set[str]:
        """Return the names of which a client of `process` does not see all writes."""
        store = process.peer.store
        for name in self._deadlines:
            # Like a client's read, this hides the writes whose deadline has just passed.
            store.before_access(name)
        return {name for name in self._deadlines if store.hidden.keys(data_prefix(name))}

    def is_hiding(self, process: Process, name: str, now: int) -> bool:
        """Return whether `process` hides writes of `name`, and a deadline allows that."""
        store = process.peer.store
        if name not in self._deadlines or name not in self.hidden_names(process):
            return False
        is_final = any(cutoff.is_final for cutoff in Deadlines(store).cutoffs(name).values())
        return self._has_wrong_time() or any(
            self._is_due(deadline, process, now, is_final=is_final)
            for deadline in self._deadlines[name]
        )

    def _has_wrong_time(self) -> bool:
        return any(process.had_wrong_time for process in self._exemptions.by_replica.values())

    def _is_due(self, deadline: Deadline, process: Process, now: int, *, is_final: bool) -> bool:
        """Return whether `process` may act on `deadline`. With `is_final`, ignore extensions."""
        exemptions, seen = self._exemptions, process.peer.store.context
        # A replaced deadline is void, unless its writer had a wrong clock. That writer stores a
        # corrected deadline, which can be concurrent with the replacement.
        is_replaced = not is_final and any(map(seen.covers, deadline.replacements))
        if is_replaced and not deadline.writer.had_wrong_time:
            return False
        latest = now + exemptions.clocks.slack
        if deadline.due_at <= latest or exemptions.clocks.most_clocks_were_wrong(deadline.set_at):
            return True
        # A writer whose clock was behind stored too early a time, which applies until corrected.
        has_passed = deadline.assigned_at <= latest
        return has_passed and exemptions.clocks.may_lack_correction(process, deadline.writer)


def _irrevocable_cutoffs(stored: Cutoffs, previous: Cutoffs) -> Cutoffs:
    """Return the irrevocable cutoffs of a name, given its cutoffs after and before a step."""
    if stored:
        return {time: cutoff for time, cutoff in stored.items() if cutoff.is_irrevocable}
    # A confirmed cutoff can also be removed together with its name, within one step.
    return {time: cutoff for time, cutoff in previous.items() if cutoff.is_confirmed}
