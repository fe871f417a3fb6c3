"""Checks the member table of each process against the ground truth.

Unlike a member, the checker knows every (epoch, incarnation) that a process really announced, and
when each process went down. It checks a single table entry whenever the process reports an event
for that member. It checks the full table periodically, and less often in larger clusters.

Only a member itself may change its address or tags or announce its leave, and an accusation must
come from the accuser that it names. The checker therefore also compares every table with the
records that each process really had, and verifies the signature of every accusation.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field

from coterie.gossip import Peer
from coterie.gossip.identity import is_proven
from coterie.gossip.member import Address, Claim, State, TagPairs
from coterie.gossip.members.reconnect import JOIN_TIMEOUT_NS
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.bounds import oversized_collections
from coterie.sim.invariants.catalog import Report

TABLE_CHECK_INTERVAL_NS = SECOND // 10
"""The interval between full table checks, per member of the cluster. Scaling the interval keeps the
total work linear in the cluster size instead of quadratic.
"""

DETECTION_FACTOR = 2
"""Safety factor on the worst-case detection time, to allow for clock drift."""


@dataclass(slots=True)
class Belief:
    """An observer's current claim about a member."""

    order: tuple[int, int, State]
    key: bytes
    stale_since: int | None = None
    """The observer's local time since which it has listed a crashed member as running."""


@dataclass(slots=True)
class Observer:
    """One process, as of the last check."""

    boot: int
    me: Claim | None = None
    last_step: int = 0
    """The time of the last step, on the process's own clock."""
    next_check: int = 0
    """The time of the next full table check."""
    factor: int = 1
    """The highest local health multiplier that the process has applied to its timeouts."""
    version: int = -1
    """The version of the member table at the last check."""
    beliefs: dict[str, Belief] = field(default_factory=dict)
    started_at: int = 0
    """The start time, on the process's own clock."""
    is_waiting: bool = True
    """Whether the process is still waiting for its seeds, and therefore not ready."""
    listed_addresses: set[Address] = field(default_factory=set)
    """The addresses of the members that the process has listed while it was waiting."""


class MembersChecker:
    """Checks every member table."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self._announced: dict[str, dict[tuple[int, int], None]] = {}
        self._down_since: dict[str, int] = {}
        self._observers: dict[int, Observer] = {}
        self._done_waiting: set[str] = set()
        """The host and member names of the processes that have stopped waiting for their seeds."""

    def on_exit(self, host: Host, now: int) -> None:
        """Mark a member as down, unless a second process is running under its name."""
        if all(
            other is host or other.member != host.member or not other.peer for other in self._hosts
        ):
            self._down_since[host.member] = now

    def on_step(self, host: Host, peer: Peer, now: int, clock: int) -> bool:
        """Check a process after a step. Return True if its full state is due for a check."""
        observer = self._observers.get(host.index)
        if observer is None or observer.boot != host.boots:
            observer = self._observers[host.index] = Observer(host.boots, started_at=clock)
        membership, timing = peer._membership, peer._timing
        if observer.me is not membership.me:
            self._check_own_claim(host, observer, membership.me, now)
        if clock - observer.last_step > timing.probe_interval + timing.probe_timeout // 2:
            self._restart_detection(observer)
        observer.last_step = clock
        if observer.is_waiting:
            observer.listed_addresses.update(membership.addresses())
        if observer.is_waiting and (peer.readiness.ready or not peer._readiness_check._is_waiting):
            observer.is_waiting = False
            self._check_stopped_waiting(host, peer, clock - observer.started_at, now)
        observer.factor = max(observer.factor, membership.health.factor)
        if now < observer.next_check:
            return False
        observer.next_check = now + TABLE_CHECK_INTERVAL_NS * len(self._hosts)
        # A slow process may miss the deadline of every probe.
        if host.service_time_ns:
            self._restart_detection(observer)
        # If the table is unchanged and no member is down, the previous check still holds.
        if self._down_since or observer.version != membership.version:
            observer.version = membership.version
            for claim in membership.claims():
                self._check_claim(host, peer, observer, claim, now)
        self._report.checked("bounded")
        # A process that is renamed may try the name of each other member in turn.
        names = sum(h.boots * len(self._hosts) if h.member != h.name else 1 for h in self._hosts)
        for detail in oversized_collections(host, peer, max(names, len(self._hosts))):
            self._report("bounded", host.name, now, detail)
        return True

    def on_member_event(self, host: Host, peer: Peer, name: str, now: int) -> None:
        """Check the claim about member `name`, for which a process has just reported an event."""
        observer, claim = self._observers.get(host.index), peer._membership.get(name)
        if observer is not None and claim is not None:
            self._check_claim(host, peer, observer, claim, now)

    def _check_stopped_waiting(self, host: Host, peer: Peer, waited: int, now: int) -> None:
        """Check that a process was entitled to stop waiting for its seeds.

        It must have had a response from every seed, met a member that is no longer waiting, or
        reached the join timeout.
        """
        self._report.checked("met")
        known, reconnect = peer._membership.get, peer._reconnect
        # Members may have been renamed since they stopped waiting.
        self._done_waiting |= {
            each.member for each in self._hosts if each.name in self._done_waiting
        }
        if waited < JOIN_TIMEOUT_NS and not any(
            known(name) for name in self._done_waiting - {peer.name}
        ):
            responded = self._observers[host.index].listed_addresses | reconnect._responders.keys()
            for address, name in reconnect._join_addresses.items():
                if address not in responded and known(name) is None:
                    detail = f"stopped waiting for {address} after only {waited / SECOND:.3f} s"
                    self._report("met", host.name, now, detail)
        self._done_waiting |= {host.name, host.member}

    def _restart_detection(self, observer: Observer) -> None:
        """Restart the crash detection deadlines of a process that was paused or slow."""
        for belief in observer.beliefs.values():
            belief.stale_since = None

    def _check_own_claim(self, host: Host, observer: Observer, me: Claim, now: int) -> None:
        """Check and record a member's new claim about itself."""
        previous, observer.me = observer.me, me
        self._down_since.pop(me.name, None)
        if previous is not None and (previous.key, previous.name) != (me.key, me.name):
            # A clone or a renamed member gives its name up. Its own claim had replaced whatever it
            # knew about another holder of that name.
            observer.beliefs.pop(previous.name, None)
        if previous is not None and _order(me) < _order(previous):
            new, old = _format_order(_order(me)), _format_order(_order(previous))
            detail = f"{host.name} announced {new} after {old}"
            self._report("forward", host.name, now, detail)
        announced = self._announced.setdefault(me.name, {})
        announced[me.epoch, me.incarnation] = None
        if previous is not None:
            # A single datagram may both carry an accusation and reveal a new address. The member
            # then announces two claims in one step.
            first = previous.incarnation + 1 if previous.epoch == me.epoch else 0
            for incarnation in range(first, me.incarnation):
                announced[me.epoch, incarnation] = None

    def _check_claim(
        self, host: Host, peer: Peer, observer: Observer, claim: Claim, now: int
    ) -> None:
        """Check a process's current claim about a member."""
        order = _order(claim)
        belief = observer.beliefs.get(claim.name)
        if belief is None or belief.order != order:
            self._report.checked("precedence", "no-return", "own-word")
            if belief is not None and order < belief.order and not _was_reaped(peer, claim, belief):
                self._report_regression(host, claim, belief, now)
            observer.beliefs[claim.name] = belief = Belief(order, claim.key)
            if order[:2] not in self._announced.get(claim.name, {}):
                detail = f"{claim.name} never announced {_format_order(order)}"
                self._report("own-word", host.name, now, detail)
        down = self._down_since.get(claim.name)
        if down is None or not claim.state.running or peer.phase != "running":
            belief.stale_since = None
        elif belief.stale_since is None:
            self._report.checked("complete")
            belief.stale_since = observer.last_step
        elif observer.last_step - belief.stale_since > self._max_detection_time(
            peer, observer, claim.state
        ):
            state, seconds = claim.state.name.lower(), (now - down) / SECOND
            detail = f"{claim.name} is still {state} {seconds:.1f} s after it exited"
            self._report("complete", host.name, now, detail)

    def _report_regression(self, host: Host, claim: Claim, belief: Belief, now: int) -> None:
        for other in self._hosts:
            me = other.peer._membership.me if other.peer is not None else None
            if me is not None and me.key == belief.key != claim.key and me.name != claim.name:
                return  # the previous holder of the name was renamed
        came_back = claim.state.running and not belief.order[2].running
        newer, older = _format_order(belief.order), _format_order(_order(claim))
        detail = f"{claim.name} went from {newer} back to {older}"
        self._report("no-return" if came_back else "precedence", host.name, now, detail)

    def _max_detection_time(self, peer: Peer, observer: Observer, state: State) -> int:
        """Return the maximum time for which a process may list a crashed member as running.

        In the worst case, the process gets no help from other members and probes each member once
        in two rounds.
        """
        timing, members = peer._timing, len(self._hosts)
        longest = (2 * members + 1) * timing.probe_interval * observer.factor
        if state is State.SUSPECT:
            longest = timing.suspicion_timeout(members)
        return DETECTION_FACTOR * longest


def _was_reaped(peer: Peer, claim: Claim, belief: Belief) -> bool:
    """Return whether the member was reaped after `belief` was recorded.

    A reaped member's last claim may be accepted again, as may any claim with a different key.
    """
    last = peer._membership._tombstones.last_claim(claim._replace(key=belief.key))
    floor = None if last is None else _order(last)[:2]
    same_key = claim.key == belief.key
    if not same_key and not belief.order[2].running:
        return True  # another member has taken a name that became free
    return floor == belief.order[:2] and (not same_key or floor == _order(claim)[:2])


def _order(claim: Claim) -> tuple[int, int, State]:
    """Return the precedence of `claim`, independently of `Claim.order`, which is under test."""
    return claim.epoch, claim.incarnation, claim.state


def _format_order(order: tuple[int, int, State]) -> str:
    epoch, incarnation, state = order
    return f"epoch {epoch}, incarnation {incarnation}, {State(state).name.lower()}"


Process = tuple[int, int]
"""Identifies a process by its host index and boot number."""

MemberRecord = tuple[bytes, Address, TagPairs, bytes]
"""A member's key, address and tags, and the hash of tags that are too large to be inlined."""


class RecordsChecker:
    """Checks the records and accusations in every member table."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self._last: dict[int, Claim] = {}
        self._announced: dict[tuple[str, int, int], list[MemberRecord]] = {}
        """The announced records, by name, epoch and incarnation. A disk wipe can lead to several
        records under the same key.
        """
        self._announced_leaves: dict[tuple[str, int], None] = {}
        """The name and epoch of each member that has announced its leave."""
        self._keys: dict[str, dict[bytes, None]] = {}
        self._processes: dict[tuple[str, int], Process] = {}
        self._checked_versions: dict[int, tuple[int, int]] = {}
        """For each host, the boot and the table version at the last check."""

    def on_step(self, host: Host, peer: Peer) -> None:
        """Remember the member record of a process if the last step changed it."""
        me = peer._membership.me
        if self._last.get(host.index) is me:
            return
        self._last[host.index] = me
        self._announced.setdefault((me.name, me.epoch, me.incarnation), []).append(_record(me))
        self._keys.setdefault(me.name, {})[me.key] = None
        self._processes[me.name, me.epoch] = host.index, host.boots
        if me.state is State.LEFT:
            self._announced_leaves[me.name, me.epoch] = None

    def process(self, name: str, epoch: int) -> Process | None:
        """Return the process that ran as member `name` in `epoch`, or None if there was none."""
        return self._processes.get((name, epoch))

    def check(self, host: Host, peer: Peer, now: int) -> None:
        """Check the member table of a process if it has changed."""
        seen = host.boots, peer._membership.version
        if self._checked_versions.get(host.index) == seen:
            return
        self._checked_versions[host.index] = seen
        for claim in peer._membership.claims():
            self._check_record(host, claim, now)

    def _check_record(self, host: Host, claim: Claim, now: int) -> None:
        announced = self._announced.get((claim.name, claim.epoch, claim.incarnation))
        if announced is None:
            # `MembersChecker` reports claims that were never announced.
            return
        self._report.checked("own-record", *["attributed"] * bool(claim.accuser))
        if _record(claim) not in announced:
            tags = claim.tags_hash.hex() or dict(claim.tags)
            detail = f"{claim.name} never announced {claim.address} with the tags {tags}"
            self._report("own-record", host.name, now, detail)
        if claim.accuser:
            keys = self._keys.get(claim.accuser, {})
            if not any(is_proven(claim, key) for key in keys):
                state = claim.state.name.lower()
                detail = f"{claim.name} is {state}, but {claim.accuser} never signed the accusation"
                self._report("attributed", host.name, now, detail)
        elif claim.state is State.LEFT and (claim.name, claim.epoch) not in self._announced_leaves:
            self._report("own-record", host.name, now, f"{claim.name} never announced its leave")

    def describe_divergence(self, core: Collection[str]) -> Iterator[str]:
        """Describe the stale tags among the members of `core`."""
        peers = {host.member: host.peer for host in self._hosts if host.peer and host.name in core}
        for name, peer in peers.items():
            for member in peer.members():
                subject = peers.get(member.name)
                if subject is not None and dict(member.tags) != subject.tags:
                    yield f"{name} has stale tags for {member.name}: {dict(member.tags)}"


def _record(claim: Claim) -> MemberRecord:
    return claim.key, claim.address, claim.tags, claim.tags_hash
