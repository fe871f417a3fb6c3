"""Tracks the deadlines that clients set with `expire`, and recognizes the drops that are due."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from coterie.crdt import CausalContext
from coterie.crdt.context import Dot
from coterie.crdt.fragment import dot_of
from coterie.crdt.keys import encode_key
from coterie.gossip.replication.deadlines import MARKERS_SECTION, Deadlines, data_prefix, due_at
from coterie.sim.environment.clocks import WALL_CLOCK_START_NS
from coterie.sim.invariants.exemptions import Exemptions, Process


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


class NameDeadlines:
    """The deadlines of all names."""

    def __init__(self, exemptions: Exemptions) -> None:
        self._exemptions = exemptions
        self._deadlines: dict[str, list[Deadline]] = {}
        self._drops: set[Dot] = set()

    def record(self, process: Process, name: str, after: int | None, now: int) -> None:
        """Record that a client of `process` set the deadline of `name`, or cancelled it."""
        context = process.peer.store.context.copy()
        deadlines = self._deadlines.setdefault(name, [])
        for deadline in deadlines:
            if context.covers(deadline.context):
                deadline.replacements.append(context)
        if after is not None:
            stored = Deadlines(process.peer.store).current(name)
            assigned_at = due_at(stored) - WALL_CLOCK_START_NS if stored else now + after
            deadlines.append(Deadline(process, now, now + after, assigned_at, context))

    def take_drops(self, process: Process, now: int) -> Iterator[tuple[str, Dot]]:
        """Yield the name and the dot of each new drop by `process` that a deadline allows."""
        store = process.peer.store
        for name, deadlines in self._deadlines.items():
            # A drop ends with a marker. The earlier slices of a large drop leave the deadline.
            dots = [*map(dot_of, store.entries.get(MARKERS_SECTION + encode_key(name), ()))]
            last = store.context.last(store.replica)
            key = store.log.get(store.replica, {}).get(last, b"")
            is_removal = key.startswith(data_prefix(name)) and not store.is_visible(key)
            if is_removal and Deadlines(store).current(name):
                dots.append((store.replica, last))
            for dot in dots:
                is_new = dot[0] == store.replica and dot not in self._drops
                if is_new and any(self._is_due(d, process, now) for d in deadlines):
                    self._drops.add(dot)
                    yield name, dot

    def _is_due(self, deadline: Deadline, process: Process, now: int) -> bool:
        """Return whether `process` may act on `deadline`."""
        exemptions, seen = self._exemptions, process.peer.store.context
        # A writer that corrects the deadline writes it again, concurrently with its replacement.
        if not deadline.writer.had_wrong_time and any(map(seen.covers, deadline.replacements)):
            return False
        latest = now + exemptions.slack
        if deadline.due_at <= latest or exemptions.most_clocks_were_wrong(deadline.set_at):
            return True
        has_passed = deadline.assigned_at <= latest
        return has_passed and exemptions.may_lack_correction(process, deadline.writer)
