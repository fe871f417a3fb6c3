"""The invariants of every simulated run, and their checkers.

`catalog` lists the invariants. The driver reports each event of a run to `Checkers`, which forwards
it to the relevant checkers. Most checkers (`membership`, `data`, `encryption` and others) follow
the run step by step, because the final state no longer shows what went wrong. `state` checks the
remaining invariants on demand, from the current state of the nodes.

To add an invariant, add a `Rule` to `catalog`, a checker, and a test that provokes a violation. A
checker may accept a violation only under an exception in `docs/internals/exceptions.md`. It then
counts an `Exemption`, or cites the ID of the exception, such as DATA-1, where it skips the check.
`report.exempt(exemption, when=condition)` counts the exemption if the condition holds, and returns
the condition. A predicate that grants an exception also counts it, so that a sweep shows how often
each exception was needed.

Times are in nanoseconds. `now`, `host.clocks.elapsed` and the fields that end in `_at` are the true
time since the start of the run, whereas `clock` is the monotonic clock of a process.
`host.clocks.error` is a host's wall clock minus the true time.

* *Process step*: the handling of one datagram, timer or API call by a process.
* *Receipt*: the proof that a member has a client's call, because its causal context has the call's
  updates. This is the acknowledgement that `sync` waits for.
"""

from collections.abc import Collection, Iterator, Sequence

from coterie import gossip
from coterie.gossip import MemberEvent, Peer, UserEffect
from coterie.sim.environment.host import Host
from coterie.sim.environment.network import Network
from coterie.sim.invariants.broadcasts import BroadcastsChecker, QueriesChecker
from coterie.sim.invariants.catalog import (
    INVARIANTS,
    Exemption,
    Invariant,
    Report,
    Rule,
    StuckError,
    Violation,
    invariant_of,
)
from coterie.sim.invariants.coordination import CoordinationChecker, LimitsChecker, ServicesChecker
from coterie.sim.invariants.data import DataChecker
from coterie.sim.invariants.encryption import EncryptionChecker
from coterie.sim.invariants.exemptions import Exemptions
from coterie.sim.invariants.failure_detection import DeparturesChecker, SuspicionsChecker
from coterie.sim.invariants.keys import KeysChecker
from coterie.sim.invariants.member_events import MemberEventsChecker
from coterie.sim.invariants.membership import MembersChecker, RecordsChecker
from coterie.sim.invariants.oracle import Cell, Oracle
from coterie.sim.invariants.peer_state import ProcessId, is_syncing, process_id
from coterie.sim.invariants.replays import ReplaysChecker
from coterie.sim.invariants.sharded_counters import ShardedCounterChecker
from coterie.sim.invariants.sharded_erasure import ErasureChecker
from coterie.sim.invariants.sharding.checker import ShardingChecker
from coterie.sim.invariants.state import check_current_state
from coterie.sim.value_paths import ValuePath

__all__ = ["INVARIANTS", "Checkers", "Invariant", "StuckError", "Violation"]

MAX_WAKEUPS_PER_INSTANT = 1000
"""Maximum number of wake-ups within one nanosecond before a process is considered stuck. This is
far more than any burst of local writes needs.
"""

MAX_WAKEUPS_PER_MS = 50 * MAX_WAKEUPS_PER_INSTANT
"""The limit that catches a timer that keeps rescheduling itself one nanosecond ahead."""

SAME_EPOCH_EVENTS = (gossip.MemberSuspected, gossip.MemberRecovered, gossip.MemberUpdated)
"""Events that always refer to an already known epoch of a member. Any other event may be the first
of a new epoch, in which incarnation numbers start over.
"""


class Checkers:
    """Forwards each event of a run to the relevant checkers, and collects their violations."""

    def __init__(self, hosts: Sequence[Host] = ()) -> None:
        self._hosts = hosts
        self.report = Report()
        self.violations = self.report.violations
        self._incarnations: dict[tuple[ProcessId, str, str], int] = {}
        """The last incarnation that a process reported, by process, member name and member ID."""
        self.exemptions = Exemptions(hosts, self.report)
        self.oracle = Oracle(self.exemptions, self.report)
        self.encryption = EncryptionChecker(len(hosts), self.report)
        self.replays = ReplaysChecker(self.report)
        self.keys = KeysChecker(hosts, self.report)
        self.data = DataChecker(self.encryption, self.exemptions, self.oracle, self.report)
        self.members = MembersChecker(hosts, self.report)
        self.member_events = MemberEventsChecker(self.report)
        self.records = RecordsChecker(hosts, self.report)
        self.suspicions = SuspicionsChecker(self.report)
        self.departures = DeparturesChecker(hosts, self.report)
        self.broadcasts = BroadcastsChecker(hosts, self.report, self.records.processes)
        self.queries = QueriesChecker(self.report, self.records.processes)
        self.coordination = CoordinationChecker(hosts, self.report)
        self.limits = LimitsChecker(hosts, self.report)
        self.services = ServicesChecker(hosts, self.report)
        self.sharding = ShardingChecker(hosts, self.exemptions, self.report)
        self.erasures = ErasureChecker(self.exemptions, self.report)
        self.sharded_counters = ShardedCounterChecker(hosts, self.report)

    # Callbacks from the driver.

    def on_start(self, host: Host, peer: Peer, now: int) -> None:
        """Record the start of a process on `host`."""
        self.encryption.last_activity = now
        self.departures.on_fault()
        is_copy = host.disk.is_copy and not host.diskless
        self.exemptions.on_start(host, peer, now)
        self.oracle.on_start(host, is_copy=is_copy)
        if is_copy:
            self.services.on_directories_moved(host.disk.identity)
            self.limits.on_start_from_copy(host)
        self.data.on_start(host, peer, now)
        self.coordination.on_start(host, peer)
        self.sharding.on_start(peer)

    def on_exit(self, host: Host, network: Network, now: int) -> None:
        """Record the exit of the process on `host`."""
        self.encryption.last_activity = now
        self.exemptions.on_exit(host, now)
        self.data.on_exit(host, now)
        self.members.on_exit(host, now)
        self.sharding.durability.on_exit(host, network, now)

    def on_forced_leave(self, member: str) -> None:
        """Record the forced leave or expulsion of `member` by an operator."""
        self.exemptions.on_forced_leave(member)
        self.sharding.on_forced_leave()
        self.oracle.on_rights_duplicated()

    def on_entry_damaged(self, leaf: bytes, name: str, key: str) -> None:
        """Record the loss of a map entry from the memory of a process."""
        self.data.damaged_keys[leaf] = Exemption.ENTRY_DAMAGED
        self.oracle.on_entry_damaged(Cell(ValuePath("map", name), key))

    def on_write(self, host: Host, peer: Peer, now: int) -> None:
        """Record the latest writes of the application on `host`."""
        self.encryption.last_activity = now
        self.data.on_write(host, peer, now)

    def on_wake(self, host: Host, now: int) -> None:
        """Record that the timer of a process fires, and abort the run if the process is stuck."""
        wakes = host.wakes
        wakes.count(now)
        earlier_wakes = wakes.in_millisecond - 1
        if wakes.in_instant > MAX_WAKEUPS_PER_INSTANT or earlier_wakes > MAX_WAKEUPS_PER_MS:
            self.on_livelock(host, now)
        self.suspicions.is_timer_step = True

    def on_step(self, host: Host, peer: Peer, now: int, clock: int) -> None:
        """Check a process after a step, and periodically check its full state."""
        self.exemptions.on_step(host, peer, now)
        self.oracle.on_step(host, now)
        self.data.on_step(host, peer, now)
        self.erasures.on_step(host, peer, now)
        self.records.on_step(host, peer)
        self.suspicions.on_step(host, peer, clock)
        self.departures.on_step(host, peer, now, clock)
        self.member_events.on_step(host, peer, clock)
        self.members.on_step(host, peer, now, clock)
        if self.members.is_full_check_due(host, now):
            self.members.check(host, peer, now, idle_ns=now - self.encryption.last_activity)
            self.data.check_acks(host, peer, self._hosts, now)
            if not is_syncing(peer.store):
                self.oracle.check(host, now)
            self.records.check(host, peer, now)
            self.member_events.check(host, peer, now)
            self.coordination.check(host, peer, now)
            self.services.check(host, peer, now)
            self.keys.check(host, peer, now)

    def on_member_event(
        self, host: Host, event: MemberEvent, now: int, *, fault_free: bool
    ) -> None:
        """Check a membership event delivered to the application on `host`."""
        self.encryption.last_activity = now
        member = event.member
        self.report.checked(Rule.INCARNATION_GROWS)
        is_suspected = fault_free and isinstance(event, gossip.MemberSuspected)
        if fault_free and isinstance(event, gossip.MemberFailed):
            detail = f"{member.name} was declared failed"
            self.report(Rule.NO_FALSE_SUSPICION, host.name, now, detail)
        elif is_suspected and any(h.running and h.member == member.name for h in self._hosts):
            self.report(Rule.NO_FALSE_SUSPICION, host.name, now, f"{member.name} is suspected")
        # The ID alone is not unique, because a cloned disk gives two members the same ID.
        key = process_id(host), member.name, member.id
        previous = self._incarnations.get(key, member.incarnation)
        if member.incarnation < previous and isinstance(event, SAME_EPOCH_EVENTS):
            detail = f"{member.name} went from incarnation {previous} to {member.incarnation}"
            self.report(Rule.INCARNATION_GROWS, host.name, now, detail)
        self._incarnations[key] = member.incarnation
        if host.peer is not None:
            self.members.on_member_event(host, host.peer, member.name, now)
            self.member_events.on_member_event(host, host.peer, event, now)
            self.suspicions.on_member_event(host, host.peer, event, now)
        if isinstance(event, gossip.MemberJoined):
            self.broadcasts.on_member_joined(host, member.name, member.id, now)

    def on_user_effect(self, host: Host, effect: UserEffect, now: int, *, fault_free: bool) -> None:
        """Check a delivered broadcast, loss notification, query, response or query completion."""
        self.encryption.last_activity = now
        if isinstance(effect, gossip.UserEvent | gossip.QueryAsked):
            self.broadcasts.on_deliver(host, effect, now)
        elif isinstance(effect, gossip.UserEventsLost):
            self.broadcasts.on_events_lost(host, effect)
        elif isinstance(effect, gossip.QueryAnswered):
            self.queries.on_response(host, effect, now)
        elif host.peer is not None:
            self.queries.on_query_done(host, host.peer, effect, now, fault_free=fault_free)

    def on_rewind_alarm(self, host: Host, now: int) -> None:
        """Report a false alarm: the simulator never restores the memory of a process."""
        detail = "the process has found one of its dots on another member before it issued the dot"
        self.violations.append(Violation(invariant_of(Rule.UNIQUE_DOTS), host.name, now, detail))

    def on_livelock(self, host: Host, now: int) -> None:
        """Report a process that keeps waking up at the same instant, and abort the run."""
        detail = f"the process woke up {MAX_WAKEUPS_PER_INSTANT} times at the same instant"
        self.violations.append(Violation(invariant_of(Rule.NO_LIVELOCK), host.name, now, detail))
        raise StuckError(host.name)

    # On-demand checks.

    def describe_divergence(self, core: Collection[str]) -> Iterator[str]:
        """Describe the state, other than CRDT data, on which `core` has not converged yet."""
        yield from self.records.describe_divergence(core)
        yield from self.broadcasts.describe_divergence(core)
        yield from self.coordination.describe_divergence(core)
        yield from self.services.describe_divergence(core)
        yield from self.keys.describe_divergence(core)
        yield from self.sharding.convergence.describe_divergence(core)

    def check_all(
        self, hosts: Sequence[Host], now: int, *, intact: bool, fault_free: bool = False
    ) -> Iterator[Violation]:
        """Yield all violations so far, followed by those in the current state of the nodes.

        Args:
            hosts: The hosts to check.
            now: The current time.
            intact: Whether members have had no reason to reject a datagram. Corruption, replays,
                forged messages and keyring changes are such reasons.
            fault_free: Whether the run has had no faults.
        """
        self.report.checked(Rule.NO_LIVELOCK)
        if fault_free:
            self.report.checked(Rule.NO_FALSE_SUSPICION)
            self.broadcasts.check_latency(now)
        self.queries.check_deadlines(hosts, now)
        self.sharding.check_converged_replicas(now)
        for host in hosts:
            if host.running and host.peer is not None:
                self.data.check_all_keys(host, host.peer, now)
                if not is_syncing(host.peer.store):
                    self.oracle.check(host, now, everything=True)
        yield from self.violations
        yield from check_current_state(hosts, now, self.report, self.data.may_differ, intact=intact)
