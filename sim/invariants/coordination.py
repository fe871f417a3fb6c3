"""Checks presence, ownership, elections, services and rate limits against application calls.

The checker knows which process added each presence entry, which terms were issued, and which
members are candidates. Members may legitimately disagree while faults persist, so most properties
are checked only at the end of a plan, by the `describe_divergence` methods.

Each service registration gets a unique number, which is stored as the port of its record. This lets
the checker trace any record back to the node that registered it. Hits admitted by a rate limit are
summed over all processes of the run.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from hashlib import blake2b
from itertools import filterfalse
from typing import NamedTuple

from coterie.crdt import CausalContext
from coterie.gossip import Peer
from coterie.gossip.coordination import rate_counters
from coterie.gossip.coordination.elections import Candidacy, Term
from coterie.gossip.coordination.services import ServiceRecord
from coterie.gossip.member import replica_name
from coterie.gossip.wire.messages import KEY_BYTES
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Exemption, Report, Rule
from coterie.sim.invariants.peer_state import ProcessId, process_id, running_hosts

SAMPLE_KEYS = tuple(f"job {number}" for number in range(8))
"""Sample keys on whose owners all members must agree."""


class IssuedTerm(NamedTuple):
    """An election term, and the write with which its leader claimed the term."""

    term: Term
    claim: CausalContext
    """A context with only the dot of that write. Unrelated to a SWIM claim about a member."""
    writes: CausalContext
    """The dots of the leader's writes, from that write until it began to lead."""


class CoordinationChecker:
    """Checks presence entries, key owners, terms and leaders."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self._process_by_replica: dict[str, ProcessId] = {}
        self._entries: dict[ProcessId, Counter[tuple[str, str]]] = {}
        """For each process, the reference count of each of its (topic, entry) pairs."""
        self.candidacies: dict[tuple[int, int], dict[str, Candidacy]] = {}
        """The candidacies, by `ProcessId` and election name. The simulated application (`Handle`)
        adds a candidacy when it campaigns.
        """
        self._terms_by_election: dict[str, list[IssuedTerm]] = {}

    # Callbacks from the driver.

    def on_start(self, host: Host, peer: Peer) -> None:
        """Record the replica name of a new process."""
        self._process_by_replica[peer.store.replica] = process_id(host)

    def on_entry_added(self, host: Host, topic: str, entry: str) -> None:
        """Record the addition of a presence entry."""
        self._entries.setdefault(process_id(host), Counter())[topic, entry] += 1

    def remove_entry(self, host: Host, topic: str, entry: str) -> bool:
        """Record the removal of a presence entry. Return False if the process does not have it."""
        local_entries = self._entries.get(process_id(host), Counter())
        if not local_entries[topic, entry]:
            return False
        local_entries[topic, entry] -= 1
        return True

    def on_elected(self, host: Host, peer: Peer, candidacy: Candidacy, now: int) -> None:
        """Check the term of a new leader."""
        term = candidacy.term
        name = candidacy.name
        assert term is not None
        assert candidacy.confirmation is not None
        self._report.checked(Rule.UNIQUE_TERMS, Rule.TERM_CONFIRMED)
        for earlier, claim, _ in self._terms_by_election.get(name, ()):
            if term == earlier:
                detail = f"{term} of {name!r} was issued twice"
                self._report(Rule.UNIQUE_TERMS, host.name, now, detail)
            elif term < earlier and peer.store.context.covers(claim):
                detail = f"{term} of {name!r} is older than {earlier}, which the leader had seen"
                self._report(Rule.UNIQUE_TERMS, host.name, now, detail)
        replica = peer.store.replica
        first = candidacy.confirmation.write.last(replica)
        writes = CausalContext([(replica, first, peer.store.context.last(replica))])
        self._terms_by_election.setdefault(name, []).append(
            IssuedTerm(term, candidacy.confirmation.write, writes)
        )
        # Every process that the leader lists must have seen the term before the leader acts.
        listed = {replica_name(claim.extensions) for claim in peer.components.membership.others()}
        for other in self._hosts:
            store = other.process.store if other.running else None
            if (
                store
                and store.replica in listed
                and not store.context.covers(candidacy.confirmation.write)
            ):
                detail = f"{other.name} has not seen {term} of {name!r}"
                self._report(Rule.TERM_CONFIRMED, host.name, now, detail)

    def check(self, host: Host, peer: Peer, now: int) -> None:
        """Report key owners and presence entries whose members are not listed as running."""
        ownership = peer.components.ownership
        owner = peer.components.membership.get(ownership.owner(SAMPLE_KEYS[0]) or host.member)
        self._report.checked(Rule.OWNER_IS_RUNNING)
        if owner is None or (peer.phase == "running" and not owner.state.running):
            detail = f"{owner} is the owner of {SAMPLE_KEYS[0]!r}"
            self._report(Rule.OWNER_IS_RUNNING, host.name, now, detail)
        for topic in list(peer.components.presences._topics):
            for key, member, entry, _ in peer.components.presences.occurrences(topic):
                self._report.checked(Rule.NO_STALE_PRESENCE)
                claim = peer.components.membership.get(member)
                # The key of an entry starts with the replica that added the entry.
                author = self._process_by_replica.get(key.partition("/")[0])
                if (
                    claim is None
                    or not claim.state.running
                    or author != self._process_by_replica.get(replica_name(claim.extensions))
                ):
                    detail = f"{entry!r} is visible, but its process on {member} is not running"
                    self._report(Rule.NO_STALE_PRESENCE, host.name, now, detail)

    # On-demand checks.

    def describe_divergence(self, core: Collection[str]) -> Iterator[str]:
        """Describe the presence entries, owners and leaders on which `core` still disagrees."""
        hosts = running_hosts(self._hosts, core)
        entries: dict[str, Counter[str]] = {}
        for host in hosts:
            for (topic, entry), count in self._entries.get(process_id(host), {}).items():
                entries.setdefault(topic, Counter())[entry] += count
        for topic, counts in sorted(entries.items()):
            expected = {entry: count for entry, count in counts.items() if count}
            for host in hosts:
                seen = Counter(
                    str(entry)
                    for _, _, entry, _ in host.process.components.presences.occurrences(topic)
                )
                if dict(seen) != expected:
                    yield f"{host.name} sees {dict(seen)} in {topic}, expected {expected}"
        for key in SAMPLE_KEYS:
            owners = {host.process.components.ownership.owner(key) for host in hosts}
            if len(owners) > 1:
                yield f"{hosts[0].name} and its peers report the owners {sorted(map(str, owners))}"
        yield from self._describe_election_divergence(hosts)

    def _describe_election_divergence(self, hosts: list[Host]) -> Iterator[str]:
        """Describe the elections that do not have exactly one leader, known to all `hosts`."""
        leaders_by_election: dict[str, list[str]] = {}
        members = {host.member for host in hosts}
        for host in hosts:
            # The `expected` setting may list names that no member of the core has.
            expected: Collection[str] = host.expected or ()
            if not expected and 2 * len(hosts) <= len(self._hosts):
                # After expulsions, the core may be a minority of the members that it knows.
                expected = host.process.components.quorum.known_names()
            has_majority = not expected or 2 * len(members.intersection(expected)) > len(expected)
            for name, candidacy in self.candidacies.get(process_id(host), {}).items():
                if candidacy.needs_majority and not has_majority:
                    if candidacy.is_leader:
                        yield f"{host.name} leads {name} without a majority of {expected}"
                elif not candidacy.end_reason:
                    leaders = leaders_by_election.setdefault(name, [])
                    if candidacy.is_leader:
                        leaders.append(host.member)
                        yield from self._describe_later_terms(host, candidacy, hosts)
        for name, leaders in sorted(leaders_by_election.items()):
            if len(leaders) != 1:
                yield f"{hosts[0].name} and its peers have the leaders {leaders} for {name}"
            for host in hosts:
                found = host.process.components.elections.leader(name)
                if found is None or found[0] not in leaders[:1]:
                    yield f"{host.name} considers {found} the leader of {name}, expected {leaders}"

    def _describe_later_terms(
        self, leader: Host, candidacy: Candidacy, hosts: list[Host]
    ) -> Iterator[str]:
        """Describe the terms that have led, and are greater than the term of a current leader."""
        assert candidacy.term is not None
        for term, _, writes in self._terms_by_election.get(candidacy.name, ()):
            if term > candidacy.term:
                is_lost = not any(host.process.store.context.covers(writes) for host in hosts)
                if not self._report.exempt(Exemption.ELECTION_LOST, when=is_lost):
                    yield f"{leader.name} still leads {candidacy.name}, although {term} replaced it"


class ServicesChecker:
    """Checks the service catalog of every process."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        # The keys are registration numbers.
        self._host_of: dict[int, Host] = {}
        self._directory_of: dict[int, object] = {}
        self._removed_in_boot: dict[int, int] = {}
        self._moved: set[object] = set()
        """The data directories that were copied, or moved to another node."""

    # Callbacks from the driver.

    def on_directories_moved(self, *directories: object) -> None:
        """Mark `directories` as copied, or moved to a different node."""
        self._moved.update(directories)

    def _is_exempt(self, number: int) -> bool:
        """Return whether a registration may have changed members along with its data directory."""
        is_moved = self._directory_of.get(number) in self._moved
        return self._report.exempt(Exemption.REGISTRATION_MOVED, when=is_moved)

    def register(self, host: Host, peer: Peer, name: str) -> ServiceRecord:
        """Record the registration of a service instance, and return the record to register."""
        self.deregister(host, peer, name)
        number = len(self._host_of) + 1
        self._host_of[number] = host
        self._directory_of[number] = host.disk.identity
        return ServiceRecord(name, number, "", [], {}, 1, None, [], {})

    def deregister(self, host: Host, peer: Peer, name: str) -> bool:
        """Record the deregistration of a service instance. Return False if it is not registered."""
        record = peer.components.services.get(name)
        if record is not None:
            self._removed_in_boot[record.port] = host.boots
        return record is not None

    def check(self, host: Host, peer: Peer, now: int) -> None:
        """Check every service instance in the catalog of a process."""
        for name, number, member in _instances(peer):
            if self._is_exempt(number):
                continue
            self._report.checked(Rule.NO_STALE_SERVICE)
            provider = peer.components.services.member(member)
            # Records that a test writes directly have no owner.
            owner = self._host_of.get(number)
            is_foreign = owner is not None and not member.startswith(owner.hostname or owner.name)
            if provider is None or provider.state == "left" or is_foreign:
                detail = f"registration {number} of {name!r} is wrongly listed for {member}"
                self._report(Rule.NO_STALE_SERVICE, host.name, now, detail)
            if member == host.member and self._removed_in_boot.get(number) == host.boots:
                detail = f"registration {number} of {name!r} reappeared after its removal"
                self._report(Rule.NO_STALE_SERVICE, host.name, now, detail)

    # On-demand checks.

    def describe_divergence(self, core: Collection[str]) -> Iterator[str]:
        """Describe the members of `core` whose catalogs do not match the registrations yet."""
        peers = {host.member: host.process for host in running_hosts(self._hosts, core)}
        own = (
            record.port
            for peer in peers.values()
            for record in peer.components.services.local_instances().values()
        )
        expected = sorted(filterfalse(self._is_exempt, own))
        for name, peer in peers.items():
            numbers = (number for _, number, member in _instances(peer) if member in peers)
            seen = sorted(filterfalse(self._is_exempt, numbers))
            if seen != expected:
                yield f"{name} lists the registrations {seen}, expected {expected}"


def _instances(peer: Peer) -> Iterator[tuple[str, int, str]]:
    """Yield the service name, registration number and member of each instance that `peer` lists."""
    for name in peer.components.services.names():
        for instance in peer.components.services.find_instances(name):
            yield name, instance.record.port, instance.member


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
    process: ProcessId
    hits: int
    is_published: bool
    """Whether the process is certain to tell the other members about these hits."""


class LimitsChecker:
    """Checks the number of hits admitted by each rate limit."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        # The keys are a limit and the number of a window.
        self._exact_hits: Counter[tuple[Limit, int]] = Counter()
        self._approximate_hits: dict[tuple[Limit, int], list[AdmittedHits]] = {}
        self._rolled_back: dict[tuple[Limit, int], set[str]] = {}
        """The hosts that have started from a copy since the first exact hit that still counts."""

    def on_start_from_copy(self, host: Host) -> None:
        """Count the hits of a window anew once every host has been rolled back during it."""
        for window in list(self._exact_hits):
            names = self._rolled_back.setdefault(window, set())
            names.add(host.name)
            if self._report.exempt(Exemption.QUOTA_FORGOTTEN, when=len(names) == len(self._hosts)):
                del self._exact_hits[window], self._rolled_back[window]

    def on_exact_hits(self, host: Host, peer: Peer, limit: Limit, hits: int, now: int) -> None:
        """Check the `hits` admitted by an exact limit."""
        name, length = limit
        window = peer.store.clock.wall() // length
        self._exact_hits[limit, window] += hits
        total = self._exact_hits[limit, window]
        self._report.checked(Rule.EXACT_LIMIT)
        if total > HITS_PER_WINDOW:
            detail = f"{total} hits on {name!r} in window {window}, limit {HITS_PER_WINDOW}"
            self._report(Rule.EXACT_LIMIT, host.name, now, detail)

    def on_approximate_hits(
        self, host: Host, peer: Peer, limit: Limit, hits: int, now: int, *, fault_free: bool
    ) -> None:
        """Check the `hits` admitted by an approximate limit.

        In a run without faults, a member must account for its own hits and for the hits that other
        members admitted more than a second ago.
        """
        name, length = limit
        process = process_id(host)
        earlier = self._approximate_hits.setdefault((limit, peer.store.clock.wall() // length), [])
        due = [past for past in earlier if past.process == process or past.at < now - SECOND]
        known = sum(past.hits for past in due if past.process == process or past.is_published)
        has_unpublished = known < sum(past.hits for past in due)
        self._report.exempt(Exemption.COUNTS_UNPUBLISHED, when=has_unpublished)
        if fault_free and peer.readiness.ready:
            self._report.checked(Rule.APPROXIMATE_LIMIT)
            if known + hits > HITS_PER_WINDOW:
                detail = f"{hits} hits on {name!r} were admitted after {known} known hits"
                detail += f", limit {HITS_PER_WINDOW}"
                self._report(Rule.APPROXIMATE_LIMIT, host.name, now, detail)
        # A member publishes its counts in a fixed number of slots, one per limit. If a plan lowers
        # that number to one, the limits compete for the slot.
        has_slots = rate_counters.MAX_PUBLISHED_KEYS > 1
        earlier.append(AdmittedHits(now, process, hits, is_published=has_slots))
