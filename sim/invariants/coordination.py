"""Compares presence, owners, leaders, services and limits with what users did.

The checker knows which process added an entry, which terms were given, and which members are
candidates. While faults last, members may see different things; so most of it can only be decided
for a core that agrees again: see `waiting`.

Each registration of a service has a number, which goes into its record as the port. So the checker
knows which node each record is of, wherever it shows. What limits let through is counted over all
processes that ever ran.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from hashlib import blake2b
from itertools import filterfalse
from typing import NamedTuple

from coterie.crdt import CausalContext
from coterie.gossip import Peer
from coterie.gossip.coordination.elections import Candidacy, Term
from coterie.gossip.coordination.services import Record
from coterie.gossip.member import replica_name
from coterie.gossip.wire.messages import KEY_BYTES
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report
from coterie.sim.invariants.membership import Process

KEYS = tuple(f"job {number}" for number in range(8))
"""Keys whose owners have to be the same everywhere."""


class Given(NamedTuple):
    """A term that was given, with the event that claimed it."""

    term: Term
    claim: CausalContext


class CoordinationChecker:
    """Checks entries, terms and leaders."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self._boots: dict[str, Process] = {}
        """Each process by its replica."""
        self._entries: dict[Process, Counter[tuple[str, str]]] = {}
        """How often each process has added each entry of a topic."""
        self.candidacies: dict[Process, dict[str, Candidacy]] = {}
        """The candidacies of each process, by name."""
        self._given: dict[str, list[Given]] = {}
        """All terms, by name."""

    # Called as the run goes.

    def booted(self, host: Host, peer: Peer) -> None:
        """A process started."""
        self._boots[peer.store.replica] = host.index, host.boots

    def arrived(self, host: Host, topic: str, entry: str) -> None:
        """The user of a node added an entry."""
        self._entries.setdefault((host.index, host.boots), Counter())[topic, entry] += 1

    def departs(self, host: Host, topic: str, entry: str) -> bool:
        """The user of a node removes an entry; False when that process has none of it."""
        mine = self._entries.get((host.index, host.boots), Counter())
        if not mine[topic, entry]:
            return False
        mine[topic, entry] -= 1
        return True

    def leads(self, host: Host, peer: Peer, candidacy: Candidacy, now: int) -> None:
        """A candidate begins to lead, with a new term."""
        term, name = candidacy.term, candidacy.name
        assert term is not None
        self._report.checked("one-term", "agreed")
        for earlier, claim in self._given.get(name, ()):
            if term == earlier:
                self._report("one-term", host.name, now, f"{term} of {name!r} was given before")
            elif term < earlier and peer.store.context.covers(claim):
                detail = f"{term} of {name!r}, though {earlier} was seen"
                self._report("one-term", host.name, now, detail)
        self._given.setdefault(name, []).append(Given(term, candidacy.claim))
        seen = {replica_name(claim.more) for claim in peer._membership.others()}
        for other in self._hosts:
            store = other.peer.store if other.running and other.peer is not None else None
            if store and store.replica in seen and not store.context.covers(candidacy.claim):
                detail = f"{other.name} has not seen {term} of {name!r}"
                self._report("agreed", host.name, now, detail)

    def look(self, host: Host, peer: Peer, now: int) -> None:
        """Check that a process sees only entries and owners that it takes to run."""
        owner = peer._membership.get(peer.ownership.owner(KEYS[0]) or host.member)
        self._report.checked("owned")
        if owner is None or not (owner.state.running or peer.phase != "running"):
            self._report("owned", host.name, now, f"{owner} is the owner of {KEYS[0]!r}")
        for topic in list(peer.presences._topics):
            for key, member, entry, _ in peer.presences.held(topic):
                self._report.checked("present")
                claim = peer._membership.get(member)
                process = self._boots.get(key.partition("/")[0])
                runs = claim is not None and claim.state.running
                known = replica_name(claim.more) if claim is not None else ""
                if not runs or process != self._boots.get(known):
                    detail = f"{entry!r} of {member}, and that process is over"
                    self._report("present", host.name, now, detail)

    # Called on demand.

    def waiting(self, core: Collection[str]) -> Iterator[str]:
        """In words: what the members of a core do not agree about yet."""
        hosts = [host for host in self._hosts if host.name in core and host.running]
        peers = [(host.name, host.peer) for host in hosts if host.peer is not None]
        entries: dict[str, Counter[str]] = {}
        for host in hosts:
            for (topic, entry), times in self._entries.get((host.index, host.boots), {}).items():
                entries.setdefault(topic, Counter())[entry] += times
        for topic, wanted in sorted(entries.items()):
            for name, peer in peers:
                seen = Counter(str(held[2]) for held in peer.presences.held(topic))
                if seen != +wanted:
                    yield f"{name} sees {dict(seen)} in {topic}, and there are {dict(+wanted)}"
        for key in KEYS if peers else ():
            owners = {peer.ownership.owner(key) for _, peer in peers}
            if len(owners) > 1:
                yield f"{peers[0][0]} and others name the owners {sorted(map(str, owners))}"
        yield from self._elections(hosts, peers)

    def _elections(self, hosts: list[Host], peers: list[tuple[str, Peer]]) -> Iterator[str]:
        leading: dict[str, list[str]] = {}
        for host in hosts:
            for name, held in self.candidacies.get((host.index, host.boots), {}).items():
                if not held.over:
                    leading.setdefault(name, []).extend([host.member] if held.leads else [])
        for name, leaders in sorted(leading.items()):
            if len(leaders) != 1:
                yield f"{hosts[0].name} and others have the leaders {leaders} of {name}"
            for member, peer in peers:
                found = peer.elections.leader(name)
                if [found and found[0]] != leaders[:1]:
                    yield f"{member} takes {found} for the leader of {name}, and not {leaders}"


class ServicesChecker:
    """Checks the records of services."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self._of: dict[int, Host] = {}
        """The node of each registration, by its number."""
        self._over: dict[int, int] = {}
        """The boot in which a registration was replaced or withdrawn."""
        self._directory_of: dict[int, object] = {}
        """The data directory in which each registration was made."""
        self._moved: set[object] = set()
        """The data directories that were copied, or moved to another node."""

    # Called as the run goes.

    def moved(self, *directories: object) -> None:
        """Record that these data directories were copied, or moved to another node."""
        self._moved.update(directories)

    def _is_exempt(self, number: int) -> bool:
        """Return whether a registration may have gone to another member with its directory."""
        is_exempt = self._directory_of.get(number) in self._moved
        if is_exempt:
            self._report.exempt("the registration was copied or moved")
        return is_exempt

    def offers(self, host: Host, peer: Peer, name: str) -> Record:
        """The user of a node registers an instance: its record."""
        self.withdraws(host, peer, name)
        number = len(self._of) + 1
        self._of[number], self._directory_of[number] = host, host.disk.identity
        return Record(name, number, "", [], {}, 1, None, [], {})

    def withdraws(self, host: Host, peer: Peer, name: str) -> bool:
        """The user deregisters it; False when there is none."""
        record = peer.services.get(name)
        if record is not None:
            self._over[record.port] = host.boots
        return record is not None

    def look(self, host: Host, peer: Peer, now: int) -> None:
        """Check all instances that a process finds."""
        for name in peer.services.names():
            for _, record, member, _ in peer.services.found(name):
                if self._is_exempt(record.port):
                    continue
                self._report.checked("offered")
                seen = peer.services.member(member)
                owner = self._of.get(record.port)  # None for the records that tests write
                is_foreign = owner is not None and not member.startswith(
                    owner.hostname or owner.name
                )
                if seen is None or seen.state == "left" or is_foreign:
                    detail = f"{record.port} of {name!r} is listed for {member}"
                    self._report("offered", host.name, now, detail)
                if member == host.member and self._over.get(record.port) == host.boots:
                    self._report("offered", host.name, now, f"{record.port} of {name!r} is back")

    # Called on demand.

    def waiting(self, core: Collection[str]) -> Iterator[str]:
        """In words: what the members of a core do not agree about yet."""
        peers = {
            host.member: host.peer
            for host in self._hosts
            if host.name in core and host.running and host.peer is not None
        }
        own = (r.port for peer in peers.values() for r in peer.services.own().values())
        wanted = sorted(filterfalse(self._is_exempt, own))
        for name, peer in peers.items():
            services = peer.services
            found = [each for service in services.names() for each in services.found(service)]
            ports = (record.port for _, record, member, _ in found if member in peers)
            seen = sorted(filterfalse(self._is_exempt, ports))
            if seen != wanted:
                yield f"{name} finds the registrations {seen}, and there are {wanted}"


Limit = tuple[str, int]
"""The name of a rate limit, and the length of its windows."""

RATE = 10
"""The number of hits that every simulated limit admits in a window."""


def key_of(name: str) -> bytes:
    """The key of a limit."""
    return blake2b(name.encode(), digest_size=KEY_BYTES).digest()


class Admitted(NamedTuple):
    """Uses that a process let through."""

    at: int
    process: Process
    n: int
    is_published: bool


class LimitsChecker:
    """Checks that no limit lets more through than it may."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._exact: Counter[tuple[Limit, int]] = Counter()
        """What exact limits let through, by name and window."""
        self._near: dict[tuple[Limit, int], list[Admitted]] = {}
        """What other limits let through, by name and window."""

    def admitted_exactly(self, host: Host, peer: Peer, limit: Limit, n: int, now: int) -> None:
        """An exact limit let something through."""
        name, length = limit
        window = peer.store.clock.wall() // length
        self._exact[limit, window] += n
        self._report.checked("limited")
        if self._exact[limit, window] > RATE:
            detail = f"{self._exact[limit, window]} uses of {name!r} in window {window}, not {RATE}"
            self._report("limited", host.name, now, detail)

    def admitted(
        self, host: Host, peer: Peer, limit: Limit, n: int, now: int, *, calm: bool
    ) -> None:
        """A limit let something through. In a calm run it knows what others did a second ago."""
        process, (name, length) = (host.index, host.boots), limit
        earlier = self._near.setdefault((limit, peer.store.clock.wall() // length), [])
        visible = [e for e in earlier if e.process == process or e.at < now - SECOND]
        known = sum(e.n for e in visible if e.process == process or e.is_published)
        if known < sum(e.n for e in visible):
            self._report.exempt("a member with a memory limit did not publish its counts")
        if calm and peer.readiness.ready:
            self._report.checked("near")
            if known + n > RATE:
                detail = f"{n} uses of {name!r} after {known}, not {RATE}"
                self._report("near", host.name, now, detail)
        earlier.append(Admitted(now, process, n, is_published=not host.memory_limit))
