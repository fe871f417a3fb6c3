"""Checks presence, ownership, elections, services and rate limits against application calls.

The checker knows which process added each presence entry, which terms were issued, and which
members are candidates. Members may legitimately disagree while faults persist, so most properties
can only be checked once the core has converged: see the `describe_divergence` methods.

Each service registration gets a unique number, which is stored as the port of its record. This lets
the checker trace any record back to the node that registered it. Hits admitted by a rate limit are
summed over all processes of the run.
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
from coterie.gossip.coordination.services import ServiceRecord
from coterie.gossip.member import replica_name
from coterie.gossip.wire.messages import KEY_BYTES
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report
from coterie.sim.invariants.membership import Process

SAMPLE_KEYS = tuple(f"job {number}" for number in range(8))
"""Sample keys on whose owners all members must agree."""


class IssuedTerm(NamedTuple):
    """An issued election term, and the update of its claim."""

    term: Term
    claim: CausalContext


class CoordinationChecker:
    """Checks presence entries, key owners, terms and leaders."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self._process_by_replica: dict[str, Process] = {}
        """The process of each replica."""
        self._entries: dict[Process, Counter[tuple[str, str]]] = {}
        """For each process, the reference count of each of its (topic, entry) pairs."""
        self.candidacies: dict[Process, dict[str, Candidacy]] = {}
        """The candidacies of each process, by election name."""
        self._issued_terms: dict[str, list[IssuedTerm]] = {}
        """All issued terms, by election name."""

    # Callbacks from the driver.

    def on_start(self, host: Host, peer: Peer) -> None:
        """Record the replica name of a new process."""
        self._process_by_replica[peer.store.replica] = host.index, host.boots

    def on_entry_added(self, host: Host, topic: str, entry: str) -> None:
        """Record the addition of a presence entry."""
        self._entries.setdefault((host.index, host.boots), Counter())[topic, entry] += 1

    def remove_entry(self, host: Host, topic: str, entry: str) -> bool:
        """Record the removal of a presence entry. Return False if the process does not have it."""
        local_entries = self._entries.get((host.index, host.boots), Counter())
        if not local_entries[topic, entry]:
            return False
        local_entries[topic, entry] -= 1
        return True

    def on_elected(self, host: Host, peer: Peer, candidacy: Candidacy, now: int) -> None:
        """Check the term of a new leader."""
        term, name = candidacy.term, candidacy.name
        assert term is not None
        self._report.checked("one-term", "agreed")
        for earlier, claim in self._issued_terms.get(name, ()):
            if term == earlier:
                self._report("one-term", host.name, now, f"{term} of {name!r} was issued twice")
            elif term < earlier and peer.store.context.covers(claim):
                detail = f"{term} of {name!r} is older than {earlier}, which the leader had seen"
                self._report("one-term", host.name, now, detail)
        self._issued_terms.setdefault(name, []).append(IssuedTerm(term, candidacy.claim))
        seen = {replica_name(claim.extensions) for claim in peer._membership.others()}
        for other in self._hosts:
            store = other.peer.store if other.running and other.peer is not None else None
            if store and store.replica in seen and not store.context.covers(candidacy.claim):
                detail = f"{other.name} has not seen {term} of {name!r}"
                self._report("agreed", host.name, now, detail)

    def check(self, host: Host, peer: Peer, now: int) -> None:
        """Report key owners and presence entries whose members are not listed as running."""
        owner = peer._membership.get(peer.ownership.owner(SAMPLE_KEYS[0]) or host.member)
        self._report.checked("owned")
        if owner is None or not (owner.state.running or peer.phase != "running"):
            self._report("owned", host.name, now, f"{owner} is the owner of {SAMPLE_KEYS[0]!r}")
        for topic in list(peer.presences._topics):
            for key, member, entry, _ in peer.presences.held(topic):
                self._report.checked("present")
                claim = peer._membership.get(member)
                process = self._process_by_replica.get(key.partition("/")[0])
                is_running = claim is not None and claim.state.running
                known = replica_name(claim.extensions) if claim is not None else ""
                if not is_running or process != self._process_by_replica.get(known):
                    detail = f"{entry!r} is visible, but its process on {member} is not running"
                    self._report("present", host.name, now, detail)

    # On-demand checks.

    def describe_divergence(self, core: Collection[str]) -> Iterator[str]:
        """Describe the presence entries, owners and leaders on which `core` still disagrees."""
        hosts = [host for host in self._hosts if host.name in core and host.running]
        peers = [(host.name, host.peer) for host in hosts if host.peer is not None]
        entries: dict[str, Counter[str]] = {}
        for host in hosts:
            for (topic, entry), count in self._entries.get((host.index, host.boots), {}).items():
                entries.setdefault(topic, Counter())[entry] += count
        for topic, expected in sorted(entries.items()):
            for name, peer in peers:
                seen = Counter(str(held[2]) for held in peer.presences.held(topic))
                if seen != +expected:
                    yield f"{name} sees {dict(seen)} in {topic}, expected {dict(+expected)}"
        for key in SAMPLE_KEYS if peers else ():
            owners = {peer.ownership.owner(key) for _, peer in peers}
            if len(owners) > 1:
                yield f"{peers[0][0]} and its peers report the owners {sorted(map(str, owners))}"
        yield from self._describe_election_divergence(hosts, peers)

    def _describe_election_divergence(
        self, hosts: list[Host], peers: list[tuple[str, Peer]]
    ) -> Iterator[str]:
        leading: dict[str, list[str]] = {}
        members = {host.member for host in hosts}
        for host in hosts:
            # The `expected` setting may list names that no member of the core has.
            expected: Collection[str] = host.expected or ()
            if not expected and 2 * len(hosts) <= len(self._hosts):
                # After expulsions, the core may be a minority of the members that it knows.
                expected = host.process._quorum.known_names()
            is_minority = bool(expected) and 2 * len(members.intersection(expected)) <= len(
                expected
            )
            for name, candidacy in self.candidacies.get((host.index, host.boots), {}).items():
                if candidacy.majority and is_minority:
                    if candidacy.leads:
                        yield f"{host.name} leads {name} without a majority of {expected}"
                elif not candidacy.end_reason:
                    leading.setdefault(name, []).extend([host.member] if candidacy.leads else [])
        for name, leaders in sorted(leading.items()):
            if len(leaders) != 1:
                yield f"{hosts[0].name} and its peers have the leaders {leaders} for {name}"
            for member, peer in peers:
                found = peer.elections.leader(name)
                if [found and found[0]] != leaders[:1]:
                    yield f"{member} considers {found} the leader of {name}, expected {leaders}"


class ServicesChecker:
    """Checks the service catalog of every process."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self._host_of: dict[int, Host] = {}
        """The host that made each registration, by registration number."""
        self._removed_in_boot: dict[int, int] = {}
        """The boot in which each registration was replaced or deregistered."""
        self._directory_of: dict[int, object] = {}
        """The data directory in which each registration was made."""
        self._moved: set[object] = set()
        """The data directories that were copied, or moved to another node."""

    # Callbacks from the driver.

    def on_directories_moved(self, *directories: object) -> None:
        """Mark `directories` as copied, or moved to a different node."""
        self._moved.update(directories)

    def _is_exempt(self, number: int) -> bool:
        """Return whether a registration may have changed members along with its data directory."""
        is_exempt = self._directory_of.get(number) in self._moved
        if is_exempt:
            self._report.exempt("the registration was copied or moved")
        return is_exempt

    def register(self, host: Host, peer: Peer, name: str) -> ServiceRecord:
        """Record the registration of a service instance, and return the record to register."""
        self.deregister(host, peer, name)
        number = len(self._host_of) + 1
        self._host_of[number], self._directory_of[number] = host, host.disk.identity
        return ServiceRecord(name, number, "", [], {}, 1, None, [], {})

    def deregister(self, host: Host, peer: Peer, name: str) -> bool:
        """Record the deregistration of a service instance. Return False if it is not registered."""
        record = peer.services.get(name)
        if record is not None:
            self._removed_in_boot[record.port] = host.boots
        return record is not None

    def check(self, host: Host, peer: Peer, now: int) -> None:
        """Check every service instance in the catalog of a process."""
        for name in peer.services.names():
            for _, record, member, _ in peer.services.find_instances(name):
                if self._is_exempt(record.port):
                    continue
                self._report.checked("offered")
                seen = peer.services.member(member)
                # Records that a test writes directly have no owner.
                owner = self._host_of.get(record.port)
                is_foreign = owner is not None and not member.startswith(
                    owner.hostname or owner.name
                )
                if seen is None or seen.state == "left" or is_foreign:
                    detail = (
                        f"registration {record.port} of {name!r} is wrongly listed for {member}"
                    )
                    self._report("offered", host.name, now, detail)
                if member == host.member and self._removed_in_boot.get(record.port) == host.boots:
                    detail = f"registration {record.port} of {name!r} reappeared after its removal"
                    self._report("offered", host.name, now, detail)

    # On-demand checks.

    def describe_divergence(self, core: Collection[str]) -> Iterator[str]:
        """Describe the members of `core` whose catalogs do not match the registrations yet."""
        peers = {
            host.member: host.peer
            for host in self._hosts
            if host.name in core and host.running and host.peer is not None
        }
        own = (r.port for peer in peers.values() for r in peer.services.own().values())
        expected = sorted(filterfalse(self._is_exempt, own))
        for name, peer in peers.items():
            services = peer.services
            found = [
                each for service in services.names() for each in services.find_instances(service)
            ]
            ports = (record.port for _, record, member, _ in found if member in peers)
            seen = sorted(filterfalse(self._is_exempt, ports))
            if seen != expected:
                yield f"{name} lists the registrations {seen}, expected {expected}"


Limit = tuple[str, int]
"""The name of a rate limit, and its window length."""

HITS_PER_WINDOW = 10
"""The number of hits that every simulated rate limit admits per window."""


def rate_limit_key(name: str) -> bytes:
    """Return the hashed key of the rate limit named `name`."""
    return blake2b(name.encode(), digest_size=KEY_BYTES).digest()


class AdmittedHits(NamedTuple):
    """Hits admitted by a process."""

    at: int
    process: Process
    n: int
    is_published: bool


class LimitsChecker:
    """Checks the number of hits admitted by each rate limit."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._exact: Counter[tuple[Limit, int]] = Counter()
        """The number of hits admitted by exact limits, by limit and window."""
        self._approximate: dict[tuple[Limit, int], list[AdmittedHits]] = {}
        """The hits admitted by approximate limits, by limit and window."""

    def on_exact_hits(self, host: Host, peer: Peer, limit: Limit, n: int, now: int) -> None:
        """Check `n` hits admitted by an exact limit."""
        name, length = limit
        window = peer.store.clock.wall() // length
        self._exact[limit, window] += n
        self._report.checked("limited")
        if self._exact[limit, window] > HITS_PER_WINDOW:
            hits = self._exact[limit, window]
            detail = f"{hits} hits on {name!r} in window {window}, limit {HITS_PER_WINDOW}"
            self._report("limited", host.name, now, detail)

    def on_approximate_hits(
        self, host: Host, peer: Peer, limit: Limit, n: int, now: int, *, calm: bool
    ) -> None:
        """Check `n` hits admitted by an approximate limit.

        In a run without faults, a member must account for its own hits and for the hits that other
        members admitted more than a second ago.
        """
        process, (name, length) = (host.index, host.boots), limit
        earlier = self._approximate.setdefault((limit, peer.store.clock.wall() // length), [])
        visible = [e for e in earlier if e.process == process or e.at < now - SECOND]
        known = sum(e.n for e in visible if e.process == process or e.is_published)
        if known < sum(e.n for e in visible):
            self._report.exempt("a member with a memory limit did not publish its counts")
        if calm and peer.readiness.ready:
            self._report.checked("near")
            if known + n > HITS_PER_WINDOW:
                detail = f"{n} hits on {name!r} were admitted after {known} known hits"
                detail += f", limit {HITS_PER_WINDOW}"
                self._report("near", host.name, now, detail)
        earlier.append(AdmittedHits(now, process, n, is_published=not host.memory_limit))
