"""Decides whether a deadline that a client set with `expire` explains why a name lost its data.

The oracle checks reads against the clients' calls. An expiry is no such call, so the oracle would
report it as data loss. Suppose that a client sets a cart to expire at noon. The oracle then asks:

* `is_hiding`: may a member show the cart as empty? It may from noon on, unless it knows that a
  client has moved or cancelled the deadline. Such a member still stores the items.
* `take_drops`: has a member removed the items for good, and was it allowed to?
* `may_remove`: can that removal affect a given item? It can if the item was added before noon.

Wrong clocks widen each answer. A loss that no deadline explains remains a violation.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from coterie.crdt import CausalContext
from coterie.crdt.core.fragment import dot_of
from coterie.gossip.expiry.cutoffs import Cutoffs
from coterie.gossip.expiry.deadlines import Deadlines, cutoffs_key, data_prefix, due_at
from coterie.sim.environment.clocks import WALL_CLOCK_START_NS
from coterie.sim.invariants.exemptions import Exemptions
from coterie.sim.invariants.processes import Process, WriteSource


@dataclass(slots=True)
class Deadline:
    """A client's call of `expire`."""

    writer: Process
    set_at: int
    due_at: int
    """The true time at which the name should expire."""
    stored_due_at: int
    """The time that the writer stored. It precedes `due_at` if the writer's clock was behind."""
    context: CausalContext
    """The updates that the writer had after the call."""
    replacements: list[CausalContext] = field(default_factory=list)
    """The context after each later call that moved or cancelled this deadline."""

    def is_void_for(self, process: Process) -> bool:
        """Return whether `process` must ignore this deadline, because it has seen a later one."""
        # A writer with a wrong clock stores its deadline again once it knows the right time. That
        # write can be concurrent with the replacement, and win.
        if self.writer.had_wrong_time:
            return False
        return any(map(process.peer.store.context.covers, self.replacements))


class Drop(NamedTuple):
    """The permanent removal of the writes that preceded a deadline."""

    origin: WriteSource
    due_at: int


class NameDeadlines:
    """The deadlines of all names."""

    def __init__(self, exemptions: Exemptions) -> None:
        self._exemptions = exemptions
        self._deadlines: dict[str, list[Deadline]] = {}
        self._drops: set[tuple[str, int]] = set()
        """The name and the time of each cutoff that `take_drops` has yielded."""
        self._cutoffs: dict[tuple[str, str], Cutoffs] = {}
        """The cutoffs by replica and name, as of the previous call of `take_drops`."""

    def record(self, process: Process, name: str, after: int | None, now: int) -> None:
        """Record that `name` expires `after` nanoseconds from now. None cancels the deadline."""
        context = process.peer.store.context.copy()
        deadlines = self._deadlines.setdefault(name, [])
        for deadline in deadlines:
            if context.covers(deadline.context):
                deadline.replacements.append(context)
        if after is not None:
            stored = Deadlines(process.peer.store).current(name)
            stored_due_at = due_at(stored) - WALL_CLOCK_START_NS if stored else now + after
            deadlines.append(Deadline(process, now, now + after, stored_due_at, context))

    def hidden_names(self, process: Process) -> set[str]:
        """Return the names of which a client of `process` does not see all writes."""
        store = process.peer.store
        for name in self._deadlines:
            # Like a client's read, this hides the writes whose deadline has just passed.
            store.before_access(name)
        return {name for name in self._deadlines if store.hidden.keys(data_prefix(name))}

    def is_hiding(self, process: Process, name: str, now: int) -> bool:
        """Return whether `process` hides writes of `name`, and a deadline allows that."""
        if name not in self._deadlines or name not in self.hidden_names(process):
            return False
        if self._any_process_had_wrong_time():
            return True
        cutoffs = Deadlines(process.peer.store).cutoffs(name).values()
        # A final cutoff stays in force even if its deadline is moved or cancelled.
        is_final = any(cutoff.is_final for cutoff in cutoffs)
        deadlines = self._deadlines[name] if is_final else self._deadlines_in_force(process, name)
        return any(self._may_have_passed(deadline, process, now) for deadline in deadlines)

    def take_drops(self, process: Process, now: int) -> Iterator[tuple[str, Drop]]:
        """Yield each new drop by `process` that a deadline allows, with its name."""
        store = process.peer.store
        for name, all_deadlines in self._deadlines.items():
            previous = self._cutoffs.get((store.replica, name), {})
            current = Deadlines(store).cutoffs(name)
            self._cutoffs[store.replica, name] = current
            if updates := store.writes_of(cutoffs_key(name)):
                dot = dot_of(updates[0])
                cutoffs = _irrevocable_cutoffs(current, previous)
            elif not process.peer.components.membership.full_others():
                # A lone member can confirm a cutoff, apply it and collect it between two checks.
                dot = store.replica, store.last_counter
                cutoffs = previous
            else:
                continue
            for time, cutoff in cutoffs.items():
                if (name, time) in self._drops:
                    continue
                # If a client has used the name again after the deadline, it has started a new
                # value. Moving or cancelling the deadline then comes too late (DATA-49).
                is_reused = bool(cutoff.resumed)
                deadlines = all_deadlines if is_reused else self._deadlines_in_force(process, name)
                if any(self._may_have_passed(deadline, process, now) for deadline in deadlines):
                    self._drops.add((name, time))
                    origin = WriteSource(process, now, dot)
                    yield name, Drop(origin, due_at(cutoff.deadline) - WALL_CLOCK_START_NS)

    def may_remove(self, drop: Drop, change: WriteSource) -> bool:
        """Return whether `drop` may remove a change whose writer has not seen the drop."""
        is_before_deadline = change.at <= drop.due_at + self._exemptions.clocks.slack
        return is_before_deadline or self._any_process_had_wrong_time()

    def _any_process_had_wrong_time(self) -> bool:
        return any(process.had_wrong_time for process in self._exemptions.by_replica.values())

    def _deadlines_in_force(self, process: Process, name: str) -> list[Deadline]:
        return [deadline for deadline in self._deadlines[name] if not deadline.is_void_for(process)]

    def _may_have_passed(self, deadline: Deadline, process: Process, now: int) -> bool:
        """Return whether `process` may believe that `deadline` has passed."""
        clocks = self._exemptions.clocks
        latest_reading = now + clocks.slack
        if deadline.due_at <= latest_reading or clocks.most_clocks_were_wrong(deadline.set_at):
            return True
        if deadline.stored_due_at > latest_reading:
            return False
        # The writer's clock was behind, so it stored too early a time. Only the writer can correct
        # that time, and `process` acts on the early time if the correction cannot reach it.
        return clocks.may_lack_correction(process, deadline.writer)


def _irrevocable_cutoffs(current: Cutoffs, previous: Cutoffs) -> Cutoffs:
    """Return the cutoffs of a name whose writes may be removed for good."""
    if current:
        return {time: cutoff for time, cutoff in current.items() if cutoff.is_irrevocable}
    # Between two checks, a confirmed cutoff can become irrevocable and be removed with its name.
    return {time: cutoff for time, cutoff in previous.items() if cutoff.is_confirmed}
