"""Keeps members without stored state from taking silence for an empty cluster.

Suppose that A has the data, that the new member B joins A, and that the new member C joins B. The
network to A works two seconds late. If B treated a missing key as absent meanwhile, `setdefault`
would replace A's value. C has no silent address of its own, but knows no more than B. And if C
became ready, its admission would end B's search too.

Each member therefore reports in its admissions what it awaits itself (`SearchState`), and waits
while any member reports something. Reports are never passed on, because two members would then keep
each other waiting. An admission names the members that are searching instead.

A member without join addresses founds the cluster, and waits only for the silent addresses of other
members. If it waited for closed ports too, a member that lists a peer which has not started yet
would keep the whole cluster unready for ten seconds.

The search ends with the data of a ready member, or else after `JOIN_TIMEOUT_NS`. Without
`bootstrap`, a member with stored state searches too, because it lacks the writes of its downtime.

A member that fails before it has announced its data counts as a silent address. Suppose that A
responds to B's join request, and that a brief outage begins before A admits B. If B stopped waiting
when it declares A failed, a rollout would stop A, which has the only copy of the data. Such a
failure also delays the readiness of a member with stored state.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto

from coterie.gossip.member import Claim
from coterie.gossip.members.reconnect import FIRST_JOIN_RETRY_NS, JOIN_TIMEOUT_NS, Reconnect
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.wire.messages import SearchState


class Phase(Enum):
    SEARCHING = auto()
    LAST_ATTEMPT = auto()
    """The time is up, and the silent addresses have a moment to respond to a final request."""
    ENDED = auto()


class Search:
    """The search of one member, and the reports of the others."""

    def __init__(self, shared: PeerContext, reconnect: Reconnect) -> None:
        self._timers = shared.timers.scope(Search)
        self._reconnect = reconnect
        self.phase = Phase.SEARCHING
        self.state = SearchState.IDLE
        """What this member awaits itself, as of the latest `update`."""
        self.reports: dict[str, int] = {}
        """The `SearchState` of each member that awaits something. A report outlasts its member,
        whose failure or restart says nothing about the address that the member awaited.
        """
        self.has_unresolved_names: Callable[[], bool] = lambda: False
        """Returns whether a name among the seeds has never resolved. The driver may set this."""
        self._awaited = ""
        """One of the addresses or members that this member awaits itself."""
        self.failed_member: Claim | None = None
        """The latest member that failed before it announced its data, while it is awaited."""
        self._failure_deadline = 0

    def start(self, now: int) -> None:
        if self.phase is Phase.SEARCHING:
            self._timers.set("vacancy", now + FIRST_JOIN_RETRY_NS, self._check_vacancy)
            self._timers.set("timeout", now + JOIN_TIMEOUT_NS, self._on_timeout)

    def end(self) -> None:
        if self.phase is not Phase.ENDED:
            self.phase = Phase.ENDED
            self.state = SearchState.IDLE
            self.reports.clear()
            self._timers.stop("vacancy")
            self._timers.stop("timeout")
            self._reconnect.closed_ports.is_searching = False

    def _check_vacancy(self, now: int) -> None:
        self._reconnect.addresses.check_local_ports(self._reconnect.addresses.silent())
        self._timers.set("vacancy", now + FIRST_JOIN_RETRY_NS, self._check_vacancy)

    def _on_timeout(self, now: int) -> None:
        if self.phase is Phase.LAST_ATTEMPT or not self.awaits_silence:
            self.end()
            return
        # The regular requests are a second apart, and the network may have returned since the last.
        self.phase = Phase.LAST_ATTEMPT
        self._reconnect.send_join_round(now)
        self._timers.set("timeout", now + FIRST_JOIN_RETRY_NS, self._on_timeout)

    def on_member_failed(self, member: Claim, last_contact: int) -> None:
        """Wait for `member`, which has failed without announcing its data."""
        self.failed_member = member
        self._failure_deadline = max(self._failure_deadline, last_contact + JOIN_TIMEOUT_NS)

    def update(self, now: int) -> None:
        """Recompute what this member awaits itself."""
        if now >= self._failure_deadline:
            self.failed_member = None
        if self.phase is Phase.ENDED:
            return
        self.state = SearchState.SILENT
        if silent := self._reconnect.addresses.silent():
            self._awaited = str(silent[0])
        elif self.failed_member is not None and not self.failed_member.refused:
            self._awaited = self.failed_member.name
        elif self.has_unresolved_names():
            self._awaited = "a join address"
        elif awaited := self._reconnect.addresses.refresh_awaited(now):
            self.state = SearchState.CLOSED
            self._awaited = str(awaited[0])
        else:
            self.state = SearchState.IDLE

    def on_report(self, name: str, state: int) -> None:
        """Record the `SearchState` of the member `name`."""
        if state == SearchState.IDLE:
            self.reports.pop(name, None)
        elif self.phase is not Phase.ENDED:
            self.reports[name] = state

    @property
    def awaits_silence(self) -> bool:
        """Whether this member or another awaits a silent address, behind which data may exist."""
        return self.state is SearchState.SILENT or SearchState.SILENT in self.reports.values()

    @property
    def is_undecided(self) -> bool:
        """Whether a silent address is awaited, or has responded only to the last attempt."""
        return self.awaits_silence or self.phase is Phase.LAST_ATTEMPT

    def wait_reason(self) -> str | None:
        """Return why the search must continue, or None if no member awaits anything."""
        if self.state is not SearchState.IDLE:
            return f"{self._awaited} has not answered yet"
        if self.failed_member is not None:
            return f"{self.failed_member.name} has not answered yet"
        for name, state in self.reports.items():
            if state == SearchState.SILENT or self._reconnect.has_other_join_addresses:
                return f"{name} is still waiting for its join addresses"
        return None
