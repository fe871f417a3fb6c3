"""Tracks the deadlines that clients set with `expire`, and recognizes the drops that are due."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from coterie.crdt import CausalContext, LWWMap
from coterie.crdt.context import Dot
from coterie.crdt.keys import encode_key
from coterie.crdt.paths import section
from coterie.crdt.values import DELETED
from coterie.gossip.replication.name_expiry import DEADLINES_MAP
from coterie.sim.invariants.exemptions import Boot, Exemptions

DEADLINES_SECTION = section(b"", DEADLINES_MAP, LWWMap)


@dataclass(slots=True)
class Deadline:
    """A client's request to drop a name."""

    writer: Boot
    set_at: int
    due_at: int
    context: CausalContext
    """The updates that the writer had after the request."""
    replacements: list[CausalContext] = field(default_factory=list)
    """The same for each later request that cancelled or changed the deadline."""


class NameDeadlines:
    """The deadlines of all names."""

    def __init__(self, exemptions: Exemptions) -> None:
        self._exemptions = exemptions
        self._deadlines: dict[str, list[Deadline]] = {}
        self._drops: set[Dot] = set()

    def record(self, boot: Boot, name: str, after: int | None, now: int) -> None:
        """Record that a client of `boot` set the deadline of `name`, or cancelled it."""
        context, deadlines = boot.peer.store.context.copy(), self._deadlines.setdefault(name, [])
        for deadline in deadlines:
            if context.covers(deadline.context):
                deadline.replacements.append(context)
        if after is not None:
            deadlines.append(Deadline(boot, now, now + after, context))

    def take_drops(self, boot: Boot, now: int) -> Iterator[tuple[str, Dot]]:
        """Yield the name and the dot of each new drop by `boot` that a deadline allows."""
        store = boot.peer.store
        for name, deadlines in self._deadlines.items():
            # A member deletes the deadline in the same step in which it drops the name.
            for write in store.entries.get(DEADLINES_SECTION + encode_key(name), ()):
                dot = write[1], write[2]
                is_new = write[3] is DELETED and dot[0] == store.replica and dot not in self._drops
                if is_new and any(self._is_due(each, store.context, now) for each in deadlines):
                    self._drops.add(dot)
                    yield name, dot

    def _is_due(self, deadline: Deadline, seen: CausalContext, now: int) -> bool:
        """Return whether a member with the updates `seen` may act on `deadline`."""
        # A writer that corrects the deadline writes it again, concurrently with its replacement.
        if not deadline.writer.had_wrong_time and any(map(seen.covers, deadline.replacements)):
            return False
        if deadline.due_at <= now + self._exemptions.slack:
            return True
        return self._exemptions.most_clocks_were_wrong(deadline.set_at)
