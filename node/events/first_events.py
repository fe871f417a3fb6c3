"""Keeps the membership events of a node's start for the application's first subscription.

`async with Node(config) as node` returns after the node has joined, so a subscription in the block
would miss the members that were already running. Delaying the events by a fixed time would make
the outcome a race. They are kept instead, until the application has seen the cluster, which
it does by reading from a subscription (`discard`) or from the member table (`on_membership_read`).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from coterie.gossip import MemberEvent, MemberJoined, NameConflict
from coterie.node.data.subscriptions import EventReader, Lagged, NoItem


class MemberEventReader(EventReader[MemberEvent]):
    """A subscription to membership events, which calls `on_read` whenever it is read."""

    def __init__(self, on_read: Callable[[], None]) -> None:
        super().__init__()
        self._on_read = on_read

    def poll(self) -> MemberEvent | Lagged | NoItem:
        """Return the next event or `NO_ITEM`."""
        self._on_read()
        return super().poll()


class FirstEvents:
    """The membership events with which a new subscription begins, unless it passes `initial`."""

    def __init__(self) -> None:
        self.is_recording = False
        """Whether the start is waiting for the cluster. `Subscribers.holding_events` sets this."""
        self.survives_reads = False
        """Whether the events are kept even if the application reads the member table.

        `startup/data_wait.py` sets this if the start has waited for the right to continue the
        counter totals of an earlier process. Programs may rely on the events in that case.
        """
        self._by_member: dict[str, list[MemberEvent]] = {}

    def on_event(self, event: MemberEvent) -> None:
        """Keep an event of the start. Let a later event correct the kept ones."""
        member = event.member
        if self.is_recording:
            self._by_member.setdefault(member.name, []).append(event)
        elif member.state in ("failed", "left"):
            self._by_member.pop(member.name, None)
        elif kept := self._by_member.get(member.name):
            kept[:] = [
                replace(old, member=member) if isinstance(old, MemberJoined) else old
                for old in kept
                if isinstance(old, MemberJoined | NameConflict)
            ]

    def on_membership_read(self) -> None:
        """Discard the events, because the application has read their result."""
        if not self.survives_reads:
            self.discard()

    def discard(self) -> None:
        """Make later subscriptions report only future events."""
        self._by_member = {}

    def replay(self, reader: EventReader[MemberEvent]) -> None:
        """Queue the kept events in `reader`."""
        for events in self._by_member.values():
            for event in events:
                reader.notice(event)
