"""The plan step `inspect`, which reads everything that an application or an operator can read.

A node exposes the same information through several indexes and caches. This step compares them, and
reports any difference as a violation of `Rule.CONSISTENT_STATE`. The sample names, such as
"cardamom-0", are among those that random plans write.
"""

from collections import Counter
from collections.abc import Iterator

from coterie.crdt import LWWMap
from coterie.crdt.core.fragment import dot_of
from coterie.gossip import Peer
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Rule
from coterie.sim.invariants.coordination import HITS_PER_WINDOW, rate_limit_key
from coterie.sim.invariants.sharding.writes import shard_key_of
from coterie.sim.node_handle import Handle

WINDOW_NS = 2 * SECOND
"""The window length of the rate limits in random plans."""

MAX_WATCHED_KEYS = 50
"""The maximum number of changed keys that a resumed watch accepts in place of a snapshot."""

Checks = Iterator[tuple[str, bool]]
"""For each comparison, its subject and whether the views agree."""


def inspect(node: Handle) -> bool:
    """Check that the views of `node` agree, and request the other members' configured secrets."""
    peer = node._unpaused_peer()
    host = node._host
    driver = node._driver
    driver.checkers.report.checked(Rule.CONSISTENT_STATE)
    checks = (
        *_member_checks(peer),
        *_coordination_checks(peer),
        *_service_checks(peer),
        *_data_checks(peer, host),
    )
    for subject, is_consistent in checks:
        if not is_consistent:
            detail = f"the views of {subject} differ"
            driver.checkers.report(Rule.CONSISTENT_STATE, host.name, driver.queue.now, detail)
    peer.components.keys.request_secret_ids()
    node._perform_effects(peer)
    return True


def _member_checks(peer: Peer) -> Checks:
    members = peer.members()
    roster = peer.components.roster
    absent = roster.absent()
    others = [member for member in members if member.name != peer.name]
    running = {member.name for member in others if member.state in ("alive", "suspect")}
    failed = {member.name for member in (*others, *absent) if member.state == "failed"}
    yield "the states", roster.count_states() == Counter(m.state for m in (*members, *absent))
    yield "the running members", set(roster.running()) == running
    yield "the failed members", set(roster.failed()) == failed
    yield "the number of members", roster.count_others()[0] == len(others)
    yield "the acknowledgements", set(peer.held_by(peer.context())) <= {m.name for m in others}
    yield "the unreachable members", peer.failed_probes().keys() <= running
    yield "convergence", peer.joined or not peer.converged()
    for member in members:
        yield member.name, peer.member(member.name) == member
        for other in members[:2]:
            rtt = peer.rtt(member.name, other.name)
            yield "a round-trip time", rtt is None or rtt >= 0


def _coordination_checks(peer: Peer) -> Checks:
    presences = peer.components.presences
    elections = peer.components.elections
    ownership = peer.components.ownership
    for topic, count in presences.topics().items():
        entries = presences.entries(topic)
        yield topic, count == presences.count(topic) == len(entries)
        yield topic, all(presences.has(topic, entry) for entry in entries)
    for name in elections.names():
        leader = elections.leader(name)
        yield name, leader is None or leader[0] in elections.candidates(name)
    for limit in map(rate_limit_key, ("calls", "logins")):
        yield "a rate limit", min(peer.components.rate_counters.counted(limit, WINDOW_NS)) >= 0
        yield (
            "a quota",
            peer.components.exact_limits.left(limit, WINDOW_NS, HITS_PER_WINDOW) <= HITS_PER_WINDOW,
        )
    for key in ("north", "east", "south", "west", 7):
        yield "an owner", ownership.owners(key, 2)[:1] == [ownership.owner(key)]


def _service_checks(peer: Peer) -> Checks:
    services = peer.components.services
    for name in services.names():
        for instance in services.find_instances(name):
            yield name, services.find_provider(instance.id) is not None
    yield "the local services", services.count_local_instances() >= len(services.local_instances())
    for member in peer.members():
        for instance in services.instances_of(member.name):
            yield instance.record.name, instance in services.find_instances(instance.record.name)


def _is_known_to_ends_at(entries: LWWMap, key: str) -> bool:
    """Return whether `ends_at` knows `key`, with or without a TTL."""
    try:
        entries.ends_at(key)
    except KeyError:
        return False
    return True


def _data_checks(peer: Peer, host: Host) -> Checks:
    store = peer.store
    names = peer.names()
    yield "the names", peer.names("s") == {k: v for k, v in names.items() if k.startswith("s")}
    for name in [name for name, kind in names.items() if kind == LWWMap.NAME]:
        entries = peer.open_value(name, LWWMap)
        for entry in ("visitor-0", "visitor-1", "cardamom-0", "cardamom-1"):
            is_known = _is_known_to_ends_at(entries, entry)
            yield f"the expiry of {entry}", is_known == (entry in entries)
    peer.components.rebalancer.check()
    view = peer.components.rebalancer.view()
    yield "the shards", view.held == peer.components.rebalancer.replicas.complete.bit_count()
    for number, key in map(shard_key_of, ("paprika-0", "paprika-1")):
        is_served = peer.components.shard_coordinator.reader.get_local(number, key) is not None
        yield "a shard", not is_served or peer.components.rebalancer.replicas.is_complete(number)
    # A watch that resumes from the previous inspection must report every key written since.
    if host.watch_position is not None:
        position, seen = host.watch_position
        changed = store.keys_changed_since(position, MAX_WATCHED_KEYS)
        written = {
            key
            for key, entry in store.entries.items()
            for dot in map(dot_of, entry)
            if dot not in seen and dot in store.context
        }
        yield "a resumed watch", changed is None or written <= set(changed)
    context = peer.context()
    host.watch_position = store.position(context), context
