"""The invariants of every run, whatever its seed, and the checkers that look for violations.

`promises` lists the invariants. Most checkers follow the run step by step (`membership`, `data`,
`sealing` and others), because the state at the end no longer shows what went wrong; `state` reads
the rest off the nodes on demand. A new invariant needs a line in `promises`, a checker that reports
it, and a test that breaks it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from coterie.gossip import (
    MemberEvent,
    MemberFailed,
    MemberRecovered,
    MemberSuspected,
    MemberUpdated,
    Peer,
    QueryAnswered,
    QueryAsked,
    UserEffect,
    UserEvent,
    UserEventsLost,
)
from coterie.sim.environment.host import Host
from coterie.sim.invariants.broadcasts import BroadcastsChecker, QueriesChecker
from coterie.sim.invariants.catalog import (
    INVARIANTS,
    Broken,
    Invariant,
    Report,
    StuckError,
    invariant_of,
)
from coterie.sim.invariants.coordination import CoordinationChecker, LimitsChecker, ServicesChecker
from coterie.sim.invariants.data import DataChecker, is_syncing
from coterie.sim.invariants.encryption import SealingChecker
from coterie.sim.invariants.exemptions import Exemptions
from coterie.sim.invariants.failure_detection import DeparturesChecker, VerdictsChecker
from coterie.sim.invariants.keys import KeysChecker
from coterie.sim.invariants.member_events import NewsChecker
from coterie.sim.invariants.membership import MembersChecker, RecordsChecker
from coterie.sim.invariants.oracle import Cell, Oracle
from coterie.sim.invariants.replays import ReplaysChecker
from coterie.sim.invariants.sharding import ShardingChecker
from coterie.sim.invariants.state import examined
from coterie.sim.value_paths import Place

__all__ = [
    "INVARIANTS",
    "WAKES_MAX",
    "Broken",
    "Checkers",
    "Invariant",
    "StuckError",
]

WAKES_MAX = 1000
"""Wake-ups of a process within one nanosecond before it counts as stuck: far more than any burst of
local writes needs."""

WITHIN_BOOT = (MemberSuspected, MemberRecovered, MemberUpdated)
"""Events about a boot that was known before. Any other event may be the first about a new boot,
whose incarnations start again."""


class Checkers:
    """All checkers: passes each event of the run to those concerned, and collects violations."""

    def __init__(self, hosts: Sequence[Host] = ()) -> None:
        self._hosts = hosts
        self.report = Report()
        self.broken = self.report.broken
        # By observing host: its boot, and the greatest incarnation it reported of each member.
        self._seen: dict[int, tuple[int, dict[tuple[str, str], int]]] = {}
        self.exemptions = Exemptions(hosts, self.report)
        self.oracle = Oracle(hosts, self.exemptions, self.report)
        self.channel = SealingChecker(len(hosts), self.report)
        self.replays = ReplaysChecker(self.report)
        self.keys = KeysChecker(hosts, self.report)
        self.data = DataChecker(self.channel, self.exemptions, self.oracle, self.report)
        self.members = MembersChecker(hosts, self.report)
        self.news = NewsChecker(self.report)
        self.records = RecordsChecker(hosts, self.report)
        self.verdicts = VerdictsChecker(self.report)
        self.departures = DeparturesChecker(hosts, self.report)
        self.broadcasts = BroadcastsChecker(hosts, self.report, self.records.process)
        self.queries = QueriesChecker(self.report, self.records.process)
        self.coordination = CoordinationChecker(hosts, self.report)
        self.limits = LimitsChecker(self.report)
        self.services = ServicesChecker(hosts, self.report)
        self.sharding = ShardingChecker(hosts, self.exemptions, self.report)

    # Called as the run goes.

    def booted(self, host: Host, peer: Peer, now: int) -> None:
        """A process started."""
        self.channel.busy = now
        self.departures.disturbed()
        is_copy = host.disk.is_copy and not host.diskless
        self.exemptions.booted(host, peer, now)
        self.oracle.booted(host, is_copy=is_copy)
        if is_copy:
            self.services.moved(host.disk.identity)
        self.data.booted(host, peer, now)
        self.coordination.booted(host, peer)

    def ended(self, host: Host, now: int) -> None:
        """A process ended."""
        self.channel.busy = now
        self.exemptions.exited(host, now)
        self.data.ended(host, now)
        self.members.ended(host, now)
        self.sharding.ended(host, now)

    def forced_out(self, member: str) -> None:
        """Record that an operator forced a member to leave, or expelled it."""
        self.exemptions.forced_out(member)
        self.oracle.rights_duplicated()

    def damaged(self, leaf: bytes, name: str, key: str) -> None:
        """Record that a process lost an entry of a map from its memory."""
        self.data.damaged.add(leaf)
        self.oracle.damaged(Cell(Place("map", name), key))

    def wrote(self, host: Host, peer: Peer, now: int) -> None:
        """A user changed data."""
        self.channel.busy = now
        self.data.wrote(host, peer, now)

    def stepped(self, host: Host, peer: Peer, now: int, clock: int) -> None:
        """A process handled a datagram, a timer or a call; `clock` is its own monotonic time."""
        self.exemptions.stepped(host, peer, now)
        self.data.stepped(host, peer, now)
        self.records.stepped(host, peer)
        self.verdicts.stepped(host, peer, clock)
        self.departures.stepped(host, peer, now, clock)
        self.news.stepped(host, peer, clock)
        if self.members.stepped(host, peer, now, clock):
            self.data.held(host, peer, self._hosts, now)
            if not is_syncing(peer.store):
                self.oracle.look(host, now)
            self.records.look(host, peer, now)
            self.news.look(host, peer, now)
            self.coordination.look(host, peer, now)
            self.services.look(host, peer, now)
            self.keys.look(host, peer, now)

    def promised(self, node: str, now: int, detail: str) -> None:
        """A user did not read an own write."""
        self.report("own-write", node, now, detail)

    def told(self, host: Host, event: MemberEvent, now: int, *, calm: bool) -> None:
        """A process reported a membership event to its user; `calm`: no fault has occurred."""
        self.channel.busy = now
        member = event.member
        self.report.checked("forward")
        if calm and isinstance(event, MemberFailed):
            self.report("accurate", host.name, now, f"{member.name} failed")
        if calm and isinstance(event, MemberSuspected) and self._runs(member.name):
            self.report("accurate", host.name, now, f"{member.name} is suspected")
        known = self._known_to(host)
        key = member.name, member.id  # after a disk was cloned, two members have the same id
        before = known.get(key, member.incarnation)
        if member.incarnation < before and isinstance(event, WITHIN_BOOT):
            detail = f"{member.name} went from incarnation {before} to {member.incarnation}"
            self.report("forward", host.name, now, detail)
        known[key] = member.incarnation
        if host.peer is not None:
            self.members.told(host, host.peer, member.name, now)
            self.news.told(host, host.peer, event, now)
            self.verdicts.told(host, host.peer, event, now)

    def heard(self, host: Host, effect: UserEffect, now: int, *, calm: bool) -> None:
        """A process delivered a broadcast, a query, an answer, or the end of a query."""
        self.channel.busy = now
        if isinstance(effect, UserEvent | QueryAsked):
            self.broadcasts.heard(host, effect, now)
        elif isinstance(effect, UserEventsLost):
            self.broadcasts.lost(host, effect)
        elif isinstance(effect, QueryAnswered):
            self.queries.answered(host, effect, now)
        elif host.peer is not None:
            self.queries.done(host, host.peer, effect, now, calm=calm)

    def stuck(self, host: Host, now: int) -> None:
        """A process was woken more than `WAKES_MAX` times at the same moment."""
        detail = f"woken {WAKES_MAX} times at one moment"
        progress = invariant_of("progress")
        self.broken.append(Broken(progress, host.name, now, detail))
        raise StuckError(host.name)

    # Called on demand.

    def waiting(self, core: Collection[str]) -> Iterator[str]:
        """In words: what has not reached all members of a core yet, beside data."""
        yield from self.records.waiting(core)
        yield from self.broadcasts.waiting(core)
        yield from self.coordination.waiting(core)
        yield from self.services.waiting(core)
        yield from self.keys.waiting(core)
        yield from self.sharding.waiting(core)

    def examine(
        self, hosts: Sequence[Host], now: int, *, intact: bool, calm: bool = False
    ) -> Iterator[Broken]:
        """All violations so far, and those that the present state of the nodes shows.

        `intact`: no datagram was ever corrupted; `calm`: no fault has occurred.
        """
        self.report.checked("progress", *["accurate"] * calm)
        self.broadcasts.examine(now, calm=calm)
        self.queries.examine(hosts, now)
        self.sharding.examine(now)
        for host in hosts:
            if host.running and host.peer is not None:
                self.data.examine(host, host.peer, now)
                if not is_syncing(host.peer.store):
                    self.oracle.look(host, now, everything=True)
        yield from self.broken
        yield from examined(hosts, now, self.report, self.data.may_differ, intact=intact)

    def _runs(self, name: str) -> bool:
        return any(host.member == name and host.running for host in self._hosts)

    def _known_to(self, host: Host) -> dict[tuple[str, str], int]:
        boot, known = self._seen.get(host.index, (-1, {}))
        if boot != host.boots:  # a new process does not know what the one before it reported
            known = {}
            self._seen[host.index] = (host.boots, known)
        return known
