"""Checks the member table of each process against the ground truth.

Unlike a member, the checker knows every (epoch, incarnation) that a process really announced, and
when each process went down. It checks a single table entry whenever the process reports an event
for that member. It checks the full table periodically, and less often in larger clusters.

Only a member itself may change its address or tags or announce its leave, and an accusation must
come from the accuser that it names. The checker therefore also compares every table with the
records that each process really had, and verifies the signature of every accusation.

Two processes with different identity keys can compete for one name, in which case a process may
rename itself. `host.name` is fixed, whereas `host.member` is the member's current name.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from coterie.gossip import Peer
from coterie.gossip.identity import is_accusation_signed
from coterie.gossip.member import Address, Claim, State, TagPairs
from coterie.gossip.members.reconnect import JOIN_TIMEOUT_NS
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.bounds import oversized_collections
from coterie.sim.invariants.catalog import Report, Rule
from coterie.sim.invariants.peer_state import ProcessId, current_peers, process_id

TABLE_CHECK_INTERVAL_NS = SECOND // 10
"""The interval between full table checks, per member of the cluster. Scaling the interval keeps the
total work linear in the cluster size instead of quadratic.
"""

IDLE_AFTER_NS = 120 * SECOND
IDLE_SIZE_CHECK_INTERVAL_NS = 5 * SECOND
"""The interval between checks of the collections once nothing has happened for `IDLE_AFTER_NS`. A
leak still shows, and these checks would otherwise take almost half of an idle run's time.
"""

DETECTION_FACTOR = 2
"""Safety factor on the worst-case detection time, to allow for clock drift."""


class Precedence(NamedTuple):
    """The precedence of a claim, defined independently of `Claim.order`, which is under test."""

    epoch: int
    incarnation: int
    state: State

    def __str__(self) -> str:
        state = State(self.state).name.lower()
        return f"epoch {self.epoch}, incarnation {self.incarnation}, {state}"


@dataclass(slots=True)
class Belief:
    """An observer's current claim about a member."""

    claim: Claim
    stale_since: int | None = None
    """The observer's local time since which it has listed a crashed member as running."""


@dataclass(slots=True)
class Observer:
    """One process, as of the last check. Times are on the process's own clock."""

    started_at: int
    last_step: int = 0
    own_claim: Claim | None = None
    next_full_check: int = 0
    """The time of the next full table check, on the simulator's clock."""
    sizes_checked_at: int = 0
    """The time of the latest check of the collections, on the simulator's clock."""
    max_health_factor: int = 1
    """The highest local health multiplier that the process has applied to its timeouts."""
    table_version: int = -1
    beliefs: dict[str, Belief] = field(default_factory=dict)
    is_waiting: bool = True
    """Whether the process is still waiting for its seeds, and therefore not ready."""
    listed_addresses: set[Address] = field(default_factory=set)
    """The addresses of the members that the process has listed before it caught up."""
    has_caught_up: bool = False


class MembersChecker:
    """Checks every member table."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self._announced: set[tuple[str, int, int]] = set()
        """The name, epoch and incarnation of each claim that a member has made about itself."""
        self._down_since: dict[str, int] = {}
        self._observers: dict[ProcessId, Observer] = {}
        self._done_waiting: set[str] = set()
        """The host and member names of the processes that have stopped waiting for their seeds."""
        self._established: set[Address] = set()
        """The addresses at which a process has caught up, and so has had its cluster's data."""

    def on_exit(self, host: Host, now: int) -> None:
        """Mark a member as down, unless a second process is running under its name."""
        others = (other for other in self._hosts if other is not host and other.peer is not None)
        if all(other.member != host.member for other in others):
            self._down_since[host.member] = now

    def on_step(self, host: Host, peer: Peer, now: int, clock: int) -> None:
        """Check the own claim and the readiness of a process after a step."""
        process = process_id(host)
        observer = self._observers.get(process)
        if observer is None:
            observer = Observer(started_at=clock)
            self._observers[process] = observer
        membership = peer.components.membership
        timing = peer.components.timing
        if observer.own_claim is not membership.me:
            self._check_own_claim(host, observer, membership.me, now)
        # A running process takes a step for every probe, so a longer gap indicates a pause.
        was_paused = clock - observer.last_step > timing.probe_interval + timing.probe_timeout // 2
        if was_paused:
            self._restart_detection(observer)
        observer.last_step = clock
        if not observer.has_caught_up:
            observer.listed_addresses.update(membership.addresses())
            if peer.has_caught_up:
                observer.has_caught_up = True
                self._check_founding(host, peer, observer, now)
        seed_wait = peer.components.readiness_check._seed_wait
        if observer.is_waiting and (peer.readiness.ready or not seed_wait.is_waiting):
            observer.is_waiting = False
            self._check_stopped_waiting(host, peer, observer, now)
        observer.max_health_factor = max(observer.max_health_factor, membership.health.factor)

    def is_full_check_due(self, host: Host, now: int) -> bool:
        """Return whether the periodic check of the process on `host` is due."""
        return now >= self._observers[process_id(host)].next_full_check

    def check(self, host: Host, peer: Peer, now: int, idle_ns: int = 0) -> None:
        """Check the whole member table of a process, and the sizes of its collections."""
        observer = self._observers[process_id(host)]
        membership = peer.components.membership
        size = len(self._hosts)
        observer.next_full_check = now + TABLE_CHECK_INTERVAL_NS * size
        # A nonzero `service_time_ns` simulates a slow CPU. A slow process may miss the deadline of
        # every probe (MEMBER-4).
        if host.service_time_ns:
            self._restart_detection(observer)
        # If the table is unchanged and no member is down, the previous check still holds.
        if self._down_since or observer.table_version != membership.version:
            observer.table_version = membership.version
            for claim in membership.claims():
                self._check_claim(host, peer, observer, claim, now)
        is_recent = now - observer.sizes_checked_at < IDLE_SIZE_CHECK_INTERVAL_NS
        if is_recent and idle_ns > IDLE_AFTER_NS:
            return
        observer.sizes_checked_at = now
        self._report.checked(Rule.BOUNDED_MEMORY)
        # The size limits depend on the number of names that were ever in use. A process that is
        # renamed may try the name of each other member in turn.
        names = sum(h.boots * size if h.member != h.name else 1 for h in self._hosts)
        for detail in oversized_collections(host, peer, max(names, size)):
            self._report(Rule.BOUNDED_MEMORY, host.name, now, detail)

    def on_member_event(self, host: Host, peer: Peer, name: str, now: int) -> None:
        """Check the claim about member `name`, for which a process has just reported an event."""
        observer = self._observers.get(process_id(host))
        claim = peer.components.membership.get(name)
        if observer is not None and claim is not None:
            self._check_claim(host, peer, observer, claim, now)

    def _check_stopped_waiting(self, host: Host, peer: Peer, observer: Observer, now: int) -> None:
        """Check that a process was entitled to stop waiting for its seeds.

        It must have had a response from every seed, met a member that is no longer waiting, or
        reached the join timeout (DATA-9).
        """
        self._report.checked(Rule.WAITS_FOR_SEEDS)
        membership = peer.components.membership
        reconnect = peer.components.reconnect
        # Members may have been renamed since they stopped waiting.
        self._done_waiting |= {h.member for h in self._hosts if h.name in self._done_waiting}
        waited = observer.last_step - observer.started_at
        knows_established = any(map(membership.get, self._done_waiting - {peer.name}))
        if waited < JOIN_TIMEOUT_NS and not knows_established:
            responded = observer.listed_addresses | reconnect.addresses.responders.keys()
            # A seed address that was saved on disk comes with the name of its member. That member
            # may have been found at another address.
            for address, name in reconnect.addresses.names.items():
                if address not in responded and membership.get(name) is None:
                    detail = f"stopped waiting for {address} after only {waited / SECOND:.3f} s"
                    self._report(Rule.WAITS_FOR_SEEDS, host.name, now, detail)
        self._done_waiting |= {host.name, host.member}

    def _check_founding(self, host: Host, peer: Peer, observer: Observer, now: int) -> None:
        """Check that a process which has founded a cluster has heard from most of its seeds."""
        own = {peer.address, host.address}
        has_met_cluster = not self._established.isdisjoint(observer.listed_addresses - own)
        self._established |= own
        components = peer.components
        if host.bootstrap or components.persistence.was_ready or has_met_cluster:
            return
        seeds = components.reconnect.addresses
        answered = observer.listed_addresses | components.closed_ports.addresses | own
        configured = set(filter(seeds.is_configured, seeds.names))
        silent = {address.host for address in configured - answered - seeds.responders.keys()}
        if 2 * len(silent) >= len({address.host for address in (peer.address, *configured)}):
            detail = f"founded a cluster without an answer from {', '.join(sorted(silent))}"
            self._report(Rule.WAITS_FOR_SEEDS, host.name, now, detail)

    def _restart_detection(self, observer: Observer) -> None:
        """Restart the crash detection deadlines of a process that was paused or slow."""
        for belief in observer.beliefs.values():
            belief.stale_since = None

    def _check_own_claim(self, host: Host, observer: Observer, me: Claim, now: int) -> None:
        previous = observer.own_claim
        observer.own_claim = me
        self._down_since.pop(me.name, None)
        self._announced.add((me.name, me.epoch, me.incarnation))
        if previous is None:
            return
        if (previous.key, previous.name) != (me.key, me.name):
            # A clone or a renamed member gives its name up. While it held the name, its own claim
            # had replaced any claim about another member of that name. It may now learn of that
            # member with a lower epoch, which must not be reported as a step backward.
            observer.beliefs.pop(previous.name, None)
        if _precedence(me) < _precedence(previous):
            detail = f"{host.name} announced {_precedence(me)} after {_precedence(previous)}"
            self._report(Rule.INCARNATION_GROWS, host.name, now, detail)
        # A single datagram may both carry an accusation and reveal a new address. The member then
        # announces two claims in one step.
        first = previous.incarnation + 1 if previous.epoch == me.epoch else 0
        self._announced.update((me.name, me.epoch, n) for n in range(first, me.incarnation))

    def _check_claim(
        self, host: Host, peer: Peer, observer: Observer, claim: Claim, now: int
    ) -> None:
        belief = observer.beliefs.get(claim.name)
        if belief is None or _precedence(belief.claim) != _precedence(claim):
            self._report.checked(Rule.CLAIM_PRECEDENCE, Rule.NO_REVIVAL, Rule.NO_FORGED_INCARNATION)
            if belief is not None:
                self._check_precedence(host, peer, belief.claim, claim, now)
            belief = Belief(claim)
            observer.beliefs[claim.name] = belief
            if (claim.name, claim.epoch, claim.incarnation) not in self._announced:
                detail = f"{claim.name} never announced {_precedence(claim)}"
                self._report(Rule.NO_FORGED_INCARNATION, host.name, now, detail)
        self._check_crash_detected(host, peer, observer, belief, now)

    def _check_crash_detected(
        self, host: Host, peer: Peer, observer: Observer, belief: Belief, now: int
    ) -> None:
        """Report a process that has listed an exited member as running for too long."""
        claim = belief.claim
        down_since = self._down_since.get(claim.name)
        if down_since is None or not claim.state.running or peer.phase != "running":
            belief.stale_since = None
        elif belief.stale_since is None:
            self._report.checked(Rule.CRASH_DETECTED)
            belief.stale_since = observer.last_step
        elif observer.last_step > belief.stale_since + self._detection_limit(peer, observer, claim):
            seconds = (now - down_since) / SECOND
            detail = f"{claim.name} is still {claim.state.name.lower()} {seconds:.1f} s"
            self._report(Rule.CRASH_DETECTED, host.name, now, f"{detail} after it exited")

    def _check_precedence(self, host: Host, peer: Peer, old: Claim, new: Claim, now: int) -> None:
        """Report that `new` has replaced `old`, unless `new` is newer or the name was free."""
        if _precedence(new) > _precedence(old) or _was_reaped(peer, old, new):
            return
        own_claims = (other.components.membership.me for other in current_peers(self._hosts))
        if old.key != new.key and any(c.key == old.key and c.name != new.name for c in own_claims):
            return  # The previous member of this name was renamed.
        is_revival = new.state.running and not old.state.running
        rule = Rule.NO_REVIVAL if is_revival else Rule.CLAIM_PRECEDENCE
        detail = f"{new.name} went from {_precedence(old)} back to {_precedence(new)}"
        self._report(rule, host.name, now, detail)

    def _detection_limit(self, peer: Peer, observer: Observer, claim: Claim) -> int:
        """Return the maximum time for which a process may list a crashed member as running.

        In the worst case, the process gets no help from other members and probes each member once
        in two rounds.
        """
        timing = peer.components.timing
        members = len(self._hosts)
        longest = (2 * members + 1) * timing.probe_interval * observer.max_health_factor
        if claim.state is State.SUSPECT:
            longest = timing.suspicion_timeout(members)
        return DETECTION_FACTOR * longest


def _was_reaped(peer: Peer, old: Claim, new: Claim) -> bool:
    """Return whether the name was released between the claims `old` and `new`.

    A member with a different key may take the name if the member of `old` has stopped or has been
    reaped. With the same key, `new` must repeat the epoch and the incarnation of the reaped claim.
    """
    if new.key != old.key and not old.state.running:
        return True
    tombstone = peer.components.membership._tombstones.last_claim(new._replace(key=old.key))
    version = old.epoch, old.incarnation
    if tombstone is None or (tombstone.epoch, tombstone.incarnation) != version:
        return False
    return new.key != old.key or (new.epoch, new.incarnation) == version


def _precedence(claim: Claim) -> Precedence:
    return Precedence(claim.epoch, claim.incarnation, claim.state)


MemberRecord = tuple[bytes, Address, TagPairs, bytes]
"""A member's key, address and tags, and the hash of tags that are too large to be inlined."""


class RecordsChecker:
    """Checks the records and accusations in every member table."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self._own_claims: dict[int, Claim] = {}
        self._announced: dict[tuple[str, int, int], list[MemberRecord]] = {}
        """The announced records, by name, epoch and incarnation. A disk wipe can lead to several
        records under the same key.
        """
        self._announced_leaves: set[tuple[str, int]] = set()
        """The name and epoch of each member that has announced its leave."""
        self._keys_by_name: dict[str, set[bytes]] = {}
        self.processes: dict[tuple[str, int], ProcessId] = {}
        """The process that ran as a member, by name and epoch."""
        self._checked_versions: dict[ProcessId, int] = {}

    def on_step(self, host: Host, peer: Peer) -> None:
        """Remember the member record of a process if the last step changed it."""
        me = peer.components.membership.me
        if self._own_claims.get(host.index) is me:
            return
        self._own_claims[host.index] = me
        self._announced.setdefault((me.name, me.epoch, me.incarnation), []).append(_record(me))
        self._keys_by_name.setdefault(me.name, set()).add(me.key)
        self.processes[me.name, me.epoch] = process_id(host)
        if me.state is State.LEFT:
            self._announced_leaves.add((me.name, me.epoch))

    def check(self, host: Host, peer: Peer, now: int) -> None:
        """Check the member table of a process if it has changed."""
        if self._checked_versions.get(process_id(host)) == peer.components.membership.version:
            return
        self._checked_versions[process_id(host)] = peer.components.membership.version
        for claim in peer.components.membership.claims():
            self._check_record(host, claim, now)

    def _check_record(self, host: Host, claim: Claim, now: int) -> None:
        announced = self._announced.get((claim.name, claim.epoch, claim.incarnation))
        if announced is None:
            # `MembersChecker` reports claims that were never announced.
            return
        self._report.checked(Rule.NO_FORGED_RECORD)
        if _record(claim) not in announced:
            tags = claim.tags_hash.hex() or dict(claim.tags)
            detail = f"{claim.name} never announced {claim.address} with the tags {tags}"
            self._report(Rule.NO_FORGED_RECORD, host.name, now, detail)
        if claim.accuser:
            self._report.checked(Rule.SIGNED_ACCUSATION)
            if not any(
                is_accusation_signed(claim, key)
                for key in self._keys_by_name.get(claim.accuser, ())
            ):
                state = claim.state.name.lower()
                detail = f"{claim.name} is {state}, but {claim.accuser} never signed the accusation"
                self._report(Rule.SIGNED_ACCUSATION, host.name, now, detail)
        elif claim.state is State.LEFT and (claim.name, claim.epoch) not in self._announced_leaves:
            detail = f"{claim.name} never announced its leave"
            self._report(Rule.NO_FORGED_RECORD, host.name, now, detail)

    def describe_divergence(self, core: Collection[str]) -> Iterator[str]:
        """Describe the stale tags within `core`, the hosts that must converge."""
        peers = {host.member: host.peer for host in self._hosts if host.peer and host.name in core}
        for name, peer in peers.items():
            for member in peer.members():
                subject = peers.get(member.name)
                if subject is not None and dict(member.tags) != subject.tags:
                    yield f"{name} has stale tags for {member.name}: {dict(member.tags)}"


def _record(claim: Claim) -> MemberRecord:
    return claim.key, claim.address, claim.tags, claim.tags_hash
