"""Compares the member table of each process with the truth.

The checker knows what no member can: each (epoch, incarnation) that a process really announced, and
since when a process has been down. It checks a row of a table when its member reports an event
about it, and the whole table now and then: the larger the cluster, the less often.

Only a member itself may change its address or tags, or say that it has left, and an accusation must
come from the accuser that it names. So every table is also compared with the records that each
process really had, and every accusation is verified with a key of its accuser.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field

from coterie.gossip import Peer
from coterie.gossip.identity import is_proven
from coterie.gossip.member import Address, Claim, State, TagPairs
from coterie.gossip.members.reconnect import SILENT_AFTER
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.bounds import excess
from coterie.sim.invariants.catalog import Report

LOOK = SECOND // 10
"""Interval between two checks of a whole table, per member of the cluster: so the work grows with
the size of the cluster, not with its square.
"""

DETECTION_FACTOR = 2
"""Factor on the longest time that detection should take: clocks drift."""


@dataclass(slots=True)
class Belief:
    """The claim of one process about one member."""

    order: tuple[int, int, State]
    key: bytes
    wrong: int | None = None
    """Since when a member that is down is listed as running, by the observer's own clock."""


@dataclass(slots=True)
class Observer:
    """One process, as the checker saw it last."""

    boot: int
    me: Claim | None = None
    stepped: int = 0
    """When it last did something, by its own clock."""
    look: int = 0
    """When its whole table is checked next."""
    factor: int = 1
    """The greatest factor that its local health put on time-outs."""
    version: int = -1
    """The version of its table at the last check."""
    beliefs: dict[str, Belief] = field(default_factory=dict)
    began: int = 0
    """When it started, by its own clock."""
    waits: bool = True
    """Whether it waits for others, and so is not ready."""


class MembersChecker:
    """Checks every member table."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self._said: dict[str, dict[tuple[int, int], None]] = {}
        self._down: dict[str, int] = {}
        self._observers: dict[int, Observer] = {}
        self._met: set[str] = set()
        """The hosts of the processes that waited for no others any more."""

    def ended(self, host: Host, now: int) -> None:
        """A process ended."""
        if all(
            other is host or other.member != host.member or not other.peer for other in self._hosts
        ):
            self._down[host.member] = now

    def stepped(self, host: Host, peer: Peer, now: int, clock: int) -> bool:
        """A process handled a datagram, a timer or a call; `clock` is its own monotonic time. True
        when its whole state is due for a check.
        """
        observer = self._observers.get(host.index)
        if observer is None or observer.boot != host.boots:
            observer = self._observers[host.index] = Observer(host.boots, began=clock)
        membership, timing = peer._membership, peer._timing
        if observer.me is not membership.me:
            self._spoke(host, observer, membership.me, now)
        if clock - observer.stepped > timing.probe_interval + timing.probe_timeout // 2:
            self._stood_still(observer)
        observer.stepped = clock
        if observer.waits and (peer.readiness.ready or not peer._admissions._waits):
            observer.waits = False
            self._has_met(host, peer, clock - observer.began, now)
        observer.factor = max(observer.factor, membership.health.factor)
        if now < observer.look:
            return False
        observer.look = now + LOOK * len(self._hosts)
        if host.service:  # a slow process may miss the deadline of every probe
            self._stood_still(observer)
        if self._down or observer.version != membership.version:  # else unchanged, and checked
            observer.version = membership.version
            for claim in membership.claims():
                self._believes(host, peer, observer, claim, now)
        self._report.checked("bounded")
        for detail in excess(host, peer, len(self._hosts)):
            self._report("bounded", host.name, now, detail)
        return True

    def told(self, host: Host, peer: Peer, name: str, now: int) -> None:
        """A process reported a membership event to its user."""
        observer, claim = self._observers.get(host.index), peer._membership.get(name)
        if observer is not None and claim is not None:
            self._believes(host, peer, observer, claim, now)

    def _has_met(self, host: Host, peer: Peer, waited: int, now: int) -> None:
        """A process waits for others no longer: it has heard of all that it called, or met one that
        did not wait, or its time is up.
        """
        self._report.checked("met")
        known, reconnect = peer._membership.get, peer._reconnect
        self._met |= {
            each.member for each in self._hosts if each.name in self._met
        }  # renamed since
        if waited < SILENT_AFTER and not any(known(name) for name in self._met - {peer.name}):
            heard = peer._membership.addresses() | reconnect._answers.keys()
            for address, name in reconnect._joins.items():
                if address not in heard and known(name) is None:
                    detail = f"{waited / SECOND:.3f} s after its start, without {address}"
                    self._report("met", host.name, now, detail)
        self._met |= {host.name, host.member}

    def _stood_still(self, observer: Observer) -> None:
        """A process was paused or slow: its time to detect crashes starts again."""
        for belief in observer.beliefs.values():
            belief.wrong = None

    def _spoke(self, host: Host, observer: Observer, me: Claim, now: int) -> None:
        """A member changed the claim about itself."""
        before, observer.me = observer.me, me
        self._down.pop(me.name, None)
        if before is not None and before.key != me.key:
            observer.beliefs.pop(before.name, None)  # a clone returns the name to the original
        if before is not None and _order(me) < _order(before):
            detail = f"{host.name} announces {_words(_order(me))} after {_words(_order(before))}"
            self._report("forward", host.name, now, detail)
        said = self._said.setdefault(me.name, {})
        said[me.epoch, me.incarnation] = None
        if before is not None and before.epoch == me.epoch:
            # One datagram may hold an accusation and show another address: two claims, both sent.
            for incarnation in range(before.incarnation + 1, me.incarnation):
                said[me.epoch, incarnation] = None

    def _believes(self, host: Host, peer: Peer, observer: Observer, claim: Claim, now: int) -> None:
        """Check the present claim of a process about a member."""
        order = _order(claim)
        belief = observer.beliefs.get(claim.name)
        if belief is None or belief.order != order:
            self._report.checked("precedence", "no-return", "own-word")
            if belief is not None and order < belief.order and not _forgotten(peer, claim, belief):
                self._back(host, claim, belief, now)
            observer.beliefs[claim.name] = belief = Belief(order, claim.key)
            if order[:2] not in self._said.get(claim.name, {}):
                detail = f"{claim.name} in {_words(order)}, which it never announced"
                self._report("own-word", host.name, now, detail)
        down = self._down.get(claim.name)
        if down is None or not claim.state.running or peer.phase != "running":
            belief.wrong = None
        elif belief.wrong is None:
            self._report.checked("complete")
            belief.wrong = observer.stepped
        elif observer.stepped - belief.wrong > self._bound(peer, observer, claim.state):
            state, seconds = claim.state.name.lower(), (now - down) / SECOND
            detail = f"{claim.name} is {state} here, {seconds:.1f} s after it ended"
            self._report("complete", host.name, now, detail)

    def _back(self, host: Host, claim: Claim, belief: Belief, now: int) -> None:
        came_back = claim.state.running and not belief.order[2].running
        detail = f"{claim.name} in {_words(_order(claim))}, after {_words(belief.order)}"
        self._report("no-return" if came_back else "precedence", host.name, now, detail)

    def _bound(self, peer: Peer, observer: Observer, state: State) -> int:
        """Limit on the time for which a process may list a crashed member as running.

        At worst it gets no help from others, and probes each member once in two rounds.
        """
        timing, members = peer._timing, len(self._hosts)
        longest = (2 * members + 1) * timing.probe_interval * observer.factor
        if state is State.SUSPECT:
            longest = timing.suspicion_timeout(members)
        return DETECTION_FACTOR * longest


def _forgotten(peer: Peer, claim: Claim, belief: Belief) -> bool:
    """Whether the member was forgotten in between: then its last claim is accepted once more, and
    any of a process with another key.
    """
    floor = peer._membership._tombstones.of(claim._replace(key=belief.key))
    same = claim.key == belief.key
    return floor == belief.order[:2] and (not same or floor == _order(claim)[:2])


def _order(claim: Claim) -> tuple[int, int, State]:
    """The order of claims, newest greatest; computed here, because `Claim.order` is under test."""
    return claim.epoch, claim.incarnation, claim.state


def _words(order: tuple[int, int, State]) -> str:
    epoch, incarnation, state = order
    return f"epoch {epoch}, incarnation {incarnation}, {State(state).name.lower()}"


Process = tuple[int, int]
"""A host's index, and the number of its boot."""

Record = tuple[bytes, Address, TagPairs, bytes]
"""Key, address, tags, and the hash of tags that are too large for a claim."""


class RecordsChecker:
    """Checks the records and accusations in every member table."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self._last: dict[int, Claim] = {}
        self._said: dict[tuple[str, int, int], list[Record]] = {}
        """By name, epoch and incarnation: after a disk was wiped, one of these can have several."""
        self._parted: dict[tuple[str, int], None] = {}
        """The members that announced their leave, with the epoch."""
        self._keys: dict[str, dict[bytes, None]] = {}
        self._processes: dict[tuple[str, int], Process] = {}
        self._looked: dict[int, tuple[int, int]] = {}
        """By host: its boot, and the version of its table at the last check."""

    def stepped(self, host: Host, peer: Peer) -> None:
        """A process handled a datagram, a timer or a call, and may have a new record."""
        me = peer._membership.me
        if self._last.get(host.index) is me:
            return
        self._last[host.index] = me
        self._said.setdefault((me.name, me.epoch, me.incarnation), []).append(_record(me))
        self._keys.setdefault(me.name, {})[me.key] = None
        self._processes[me.name, me.epoch] = host.index, host.boots
        if me.state is State.LEFT:
            self._parted[me.name, me.epoch] = None

    def process(self, name: str, epoch: int) -> Process | None:
        """The process behind this epoch of a member; None when there was none."""
        return self._processes.get((name, epoch))

    def look(self, host: Host, peer: Peer, now: int) -> None:
        """Check the table of a process if it has changed."""
        seen = host.boots, peer._membership.version
        if self._looked.get(host.index) == seen:
            return
        self._looked[host.index] = seen
        for claim in peer._membership.claims():
            self._compare(host, claim, now)

    def _compare(self, host: Host, claim: Claim, now: int) -> None:
        said = self._said.get((claim.name, claim.epoch, claim.incarnation))
        if said is None:
            return  # never announced: `MembersChecker` reports that
        self._report.checked("own-record", *["attributed"] * bool(claim.accuser))
        if _record(claim) not in said:
            tags = claim.tags_hash.hex() or dict(claim.tags)
            detail = f"{claim.name} at {claim.address} with the tags {tags}"
            self._report("own-record", host.name, now, detail)
        if claim.accuser:
            keys = self._keys.get(claim.accuser, {})
            if not any(is_proven(claim, key) for key in keys):
                state = claim.state.name.lower()
                detail = f"{claim.name} is {state}, which {claim.accuser} never signed"
                self._report("attributed", host.name, now, detail)
        elif claim.state is State.LEFT and (claim.name, claim.epoch) not in self._parted:
            self._report(
                "own-record", host.name, now, f"{claim.name} left, which it never announced"
            )

    def waiting(self, core: Collection[str]) -> Iterator[str]:
        """In words: tags within a core of members that are out of date."""
        peers = {host.member: host.peer for host in self._hosts if host.peer and host.name in core}
        for name, peer in peers.items():
            for member in peer.members():
                about = peers.get(member.name)
                if about is not None and dict(member.tags) != about.tags:
                    yield f"{name} has old tags of {member.name}: {dict(member.tags)}"


def _record(claim: Claim) -> Record:
    return claim.key, claim.address, claim.tags, claim.tags_hash
