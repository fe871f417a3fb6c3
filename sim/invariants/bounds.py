"""Size limits for every collection in a member that could grow.

The collections are private to their components. They are listed here so that a leak fails a
simulated run, instead of going unnoticed until a real host runs out of memory.
"""

from __future__ import annotations

from collections.abc import Iterator

from coterie.crdt.store import BASELINES_MAX, Store
from coterie.gossip import Peer
from coterie.gossip.auto_naming import RIVALS_MAX
from coterie.gossip.chunking import MAX_KEPT_BYTES, MAX_TRANSFERS
from coterie.gossip.coordination.ownership import CHOICES_KEPT, OWNERS_KEPT
from coterie.gossip.coordination.quota_borrowing import ANSWERS_KEPT, QUESTIONS_MAX
from coterie.gossip.coordination.quota_borrowing import KEYS_MAX as SHARES_MAX
from coterie.gossip.coordination.quota_grants import WINDOWS_MAX
from coterie.gossip.coordination.rate_counters import KEYS_MAX, SHARED_MAX
from coterie.gossip.decrypt_failures import SOURCES_MAX
from coterie.gossip.encryption.keyring import SECRETS_MAX
from coterie.gossip.encryption.secure_channel import REMOVED_MAX
from coterie.gossip.encryption.sessions import PAIRS_MAX
from coterie.gossip.inbox import FORMER_MAX
from coterie.gossip.members.membership import MAX_MEMBERS
from coterie.gossip.members.reconnect import CALLS_MAX
from coterie.gossip.members.suspicion import CASES_MAX
from coterie.gossip.members.tombstones import TOMBSTONES_MAX
from coterie.gossip.messaging.broadcasts import BURST, MAX_EARLY
from coterie.gossip.messaging.broadcasts import MAX_KEPT_BYTES as MAX_EVENT_BYTES
from coterie.gossip.messaging.bursts import DIRECT, MAX_AHEAD
from coterie.gossip.messaging.event_stream import MAX_WAITING as MAX_WAITING_OF_ONE
from coterie.gossip.messaging.gap_repair import MAX_GAPS
from coterie.gossip.messaging.queries import MAX_ASKED, MAX_OPEN, MAX_UNACKED
from coterie.gossip.messaging.reassembly import MAX_BEGUN
from coterie.gossip.messaging.transmit_queue import MAX_QUEUED
from coterie.gossip.operator_warnings import TROUBLES_MAX
from coterie.gossip.probing.port_unreachable import MAX_PROBES
from coterie.gossip.probing.prober import (
    MAX_CHALLENGES,
    MAX_EXTRA,
    MAX_RELAYED,
    MAX_SUSPECT_PROBES,
)
from coterie.gossip.readiness import CONTEXTS_MAX
from coterie.gossip.replication.baselines import WAITING
from coterie.gossip.rpc import MAX_TAKEN
from coterie.gossip.sharding.placement import SHARDS
from coterie.gossip.wire.user_messages import MAX_PARTS
from coterie.sim.environment.host import INBOX_MAX, Host

MAX_FIXED_TIMERS = 32
"""Allowance for the timers that exist once per process. This is about twice the actual number."""

MAX_WAITING = MAX_GAPS * MAX_WAITING_OF_ONE
"""Maximum number of out-of-order events that are buffered, across all origins."""

Size = tuple[str, int, int]
"""The label of a collection, its current size, and its limit."""


def sizes(host: Host, peer: Peer, members: int) -> list[Size]:
    """Return the size and limit of every collection of `peer`, for a cluster size of `members`."""
    membership, chunks, replication = peer._membership, peer._chunks, peer._replication
    broadcasts, queries, timers = peer._broadcasts, peer._messaging.queries, peer._timers
    updates = sum([len(log) for log in peer.store.log.values()])
    range_sync = peer.store.comparer.progress
    remote_context = range_sync.known if range_sync is not None else None
    # A range sync also reports removals whose updates are only pulled afterwards.
    early = remote_context.beyond(peer.store.context) if remote_context is not None else ()
    updates += sum([high - low + 1 for _, low, high in early])
    waiting = sum([len(stream.waiting) for stream in broadcasts._streams.values()])
    accusers = peer._timing.confirmations + 1
    # A process that wrote nothing also leaves a record, so allow for extra replicas.
    replicas = peer.store.context.replicas + 1000
    # The latest chunked message is always retained, regardless of its size.
    transfer_bytes = chunks._passing_bytes if len(chunks._passing) > 1 else 0
    return [
        ("members", len(membership._table), members),
        ("members restored from disk", len(membership.recalled), members),
        ("rumors", len(membership.rumors), members * (1 + accusers)),
        ("suspicions", len(membership.suspicions), members),
        ("pending probes", len(peer._prober._pending), MAX_EXTRA + 1),
        ("probes of suspects", len(peer._prober._suspect_probes), MAX_SUSPECT_PROBES),
        ("unreachable members", len(peer._prober.unreached), members),
        ("name conflict challenges", len(peer._prober._challenges), MAX_CHALLENGES),
        ("round-trip times", len(membership.rtt), members),
        ("latest RTT samples", len(membership.rtt.latest), members),
        ("remote coordinates", len(peer._coordinates._known), members),
        ("sent coordinate revisions", len(peer._coordinates._told), members),
        ("expected members", len(peer._quorum._known) + len(peer._quorum._remembered), members),
        ("unresponsive expected members", len(peer._quorum._silent_since), members),
        ("sessions", len(peer._channel.pairs._pairs), PAIRS_MAX),
        ("session hints", len(peer._channel.pairs._hints), PAIRS_MAX),
        ("private keys", len(peer._channel.pairs._privates), 2),
        ("valid secrets", len(peer._channel._keys), SECRETS_MAX),
        ("previous keyrings", len(peer._channel._former), 2),
        ("removed secrets", len(peer._channel.removed), REMOVED_MAX),
        ("remote keyring versions", len(peer.keys._marks), members),
        ("remote configured secrets", len(peer.keys.settings), members),
        ("previous names", len(peer._inbox._former_numbers), FORMER_MAX),
        ("remote contexts", len(replication._seen), members),
        ("members to pull from", len(replication._behind), members),
        ("uncovered remote contexts", len(replication.stability._settling), members),
        ("covered remote contexts", len(replication.stability._settled), members),
        ("absent members", len(replication.stability._away_since), members),
        ("replicas with recent batches", len(peer.store.batches._unclear), replicas),
        ("replicas with inherited rights", len(peer._rights._inherited), replicas),
        ("absent directories", len(peer._absences._known), MAX_MEMBERS),
        ("counter lanes to check", len(peer._lanes._unchecked), len(peer.store.entries)),
        ("absence start times", len(peer._absences._noticed), MAX_MEMBERS),
        ("absences to publish", len(peer._absences.unpublished), len(peer._absences._known)),
        ("members with a directory", len(peer._absences._present), members),
        ("adopted replicas", len(peer._rights._adopted), replicas),
        ("heirs of replicas", len(peer._rights._heirs), replicas),
        ("counter lane records", len(peer._lanes._records), len(peer.store.entries)),
        ("owned counter lanes", len(peer._lanes._owned), len(peer._lanes._records) + 1),
        ("counter lane claims", len(peer._lanes._claims), len(peer.store.entries)),
        ("counter lane requests", len(peer._lanes._requests), MAX_TAKEN),
        ("accepted successions", len(peer._succession._accepted), members),
        ("remote clock readings", len(peer._clock._others), members),
        ("scheduled clock requests", len(peer._clock._ask_at), members),
        ("expiry times to correct", len(peer._endings._written), len(peer.store.entries) + updates),
        (
            "sizes of expiring writes",
            len(peer.store.hashes._ending),
            _max_hashed_leaves(peer.store),
        ),
        ("replicas of previous processes", len(peer._persistence._replicas), replicas),
        ("detected clones", len(peer._copies._met), RIVALS_MAX),
        ("members no longer awaited", len(replication.stability._given_up), members),
        ("queued range sync requests", len(replication.differences._waiting), members),
        ("remote state hashes", len(peer._anti_entropy._heard), members),
        # This may hold a few milliseconds of writes, but only while the push timer is set.
        ("keys to push", 0 if "push" in replication._timers else len(replication._unpushed), 0),
        (
            "keys ahead of the causal context",
            len(peer.store.extra),
            updates + len(peer.store.entries),
        ),
        ("baselines", len(peer.store.baselines), BASELINES_MAX + 1),
        ("messages without a baseline", len(replication.baselines._waiting), WAITING),
        ("unsaved log truncations", len(peer.store._to_delete), 0),
        ("relayed probes", len(peer._prober._relayed), MAX_RELAYED),
        ("outgoing transfers", len(chunks._kept), MAX_TRANSFERS + MAX_TAKEN),
        ("evictable outgoing transfers", len(chunks._passing), MAX_TRANSFERS),
        ("incoming transfers", len(chunks._arriving), MAX_TRANSFERS),
        ("completed transfers", len(chunks._done), MAX_TRANSFERS),
        ("shards", len(peer.shards.copies), SHARDS),
        ("cached shard preference lists", len(peer.shards.placement._orders), SHARDS),
        (
            "members that had shards",
            len(peer.shards.placement._listed),
            len(peer.store.entries) + updates,
        ),
        ("range sync responses", len(peer._replication.differences._shipped), members),
        ("members with shards", len(peer.shards.placement.parts), members),
        ("running members with shards", len(peer.shards.placement.running), members),
        ("shard assignments", len(peer.shards.placement._meant), members),
        ("shards to move", len(peer.shards._moves), SHARDS * members),
        ("shards with local writes", len(peer.sharded._own), SHARDS),
        ("acks waiting for the disk", len(peer._unsaved), MAX_TAKEN),
        ("pending save callbacks", len(peer._saving), MAX_TAKEN),
        ("bytes of outgoing transfers", transfer_bytes, MAX_KEPT_BYTES),
        ("events to gossip", len(peer._outbox.transmit_queue), MAX_QUEUED),
        ("bytes of retained events", broadcasts._kept_bytes, MAX_EVENT_BYTES),
        ("out-of-order events", waiting, MAX_WAITING),
        ("partially received events", len(broadcasts._assembly.begun), MAX_BEGUN),
        ("local events in flight", len(broadcasts._young), BURST + MAX_PARTS),
        ("burst acks due", len(broadcasts._takes), members),
        ("received burst acks", len(broadcasts._bursts._taken), DIRECT),
        ("unacknowledged burst datagrams", len(broadcasts._bursts._ahead), MAX_AHEAD),
        ("burst receivers", len(broadcasts._bursts._receivers), DIRECT),
        ("event streams", len(broadcasts._streams), 2 * members + 16),
        ("incoming queries", len(queries._asked), MAX_ASKED),
        ("cached RPC responses", len(peer._calls._taken), MAX_TAKEN),
        ("pending RPCs", len(peer._calls._sent), MAX_OPEN * members),
        ("unacknowledged query responses", len(queries._unacked), MAX_UNACKED),
        ("events from unknown origins", len(broadcasts._early), MAX_EARLY),
        ("origins with missing events", len(broadcasts._repair._gaps), MAX_GAPS),
        ("event stream starts", len(broadcasts._bases), 2 * members + 17),
        ("open queries", len(queries._open), MAX_OPEN),
        ("timers", len(timers._live), MAX_FIXED_TIMERS + 3 * members + MAX_TRANSFERS + MAX_OPEN),
        ("timer heap entries", len(timers._heap), 66 + 4 * len(timers._live)),
        *_contact_sizes(peer, members),
        *_coordination_sizes(peer, members),
        ("queued datagrams", len(host.inbox), INBOX_MAX),
    ]


def _max_hashed_leaves(store: Store) -> int:
    """Return an upper bound on the number of leaves in `store`, now and when it was last hashed."""
    return len(store.entries) + len(store.hashes.changed)


def _contact_sizes(peer: Peer, members: int) -> list[Size]:
    """Return the sizes of the collections that have one row per known member or address."""
    membership, reconnect, dispatcher = peer._membership, peer._reconnect, peer._dispatcher
    return [
        ("member keys", len(membership._names), members),
        ("first-contact times", len(membership._known_since), members),
        ("members not reported to the application", len(membership._unannounced), members),
        ("member tombstones", len(membership._tombstones._last), TOMBSTONES_MAX),
        ("inactive members", len(membership._gone), members),
        ("cached large tags", len(membership.tags._held), members),
        ("large tags to fetch", len(membership.tags.lacking), members),
        ("suspicions in the history", len(membership.suspicions._history._cases), CASES_MAX),
        # These include the seeds and the saved addresses of members, which may be behind a NAT.
        ("addresses to join", len(reconnect._joins), 2 * members),
        ("addresses that responded", len(reconnect._answers), 2 * members),
        ("awaited addresses", len(reconnect._awaited), 2 * members),
        ("hosts that cannot decrypt join requests", len(reconnect._unread), 2 * members),
        ("addresses of other clusters", len(reconnect._elsewhere), 2 * members),
        ("pending join requests", len(reconnect._calls), CALLS_MAX),
        ("leave acks", len(peer._leave._acknowledged), members),
        ("admissions received", len(peer._admissions._admitted), members),
        ("members admitted early", len(peer._admissions._admitted_early), members),
        ("admission requests", len(peer._admissions._asked), members),
        ("admission rejections", len(peer._admissions._refused), members),
        ("contexts awaited for readiness", len(peer._admissions._contexts), CONTEXTS_MAX),
        ("join request nonces", len(reconnect._nonces), CALLS_MAX),
        ("logged operator warnings", len(peer._troubles._told), TROUBLES_MAX),
        ("hosts with decryption failures", len(peer._inbox.unopened._sources), SOURCES_MAX),
        ("paths to other address families", len(peer._roaming.paths), MAX_MEMBERS),
        ("second addresses of members", len(membership._second_addresses), members),
        ("pull sessions", len(peer._replication._answered), members),
        ("members with a rate limit", len(dispatcher._rate_limiter._tokens), members),
        ("probes recorded for ICMP errors", len(peer._refusals._sent), MAX_PROBES),
    ]


def _coordination_sizes(peer: Peer, members: int) -> list[Size]:
    """Return the sizes of the collections for presence, ownership, elections and rate limits.

    Applications may add any number of entries, so several limits depend on the number of entries.
    """
    presences, ownership, elections = peer.presences, peer.ownership, peer.elections
    entries = sum([len(held) for held in presences._held.values()])
    replicas = peer.store.context.replicas + members
    counts, quotas, shares = peer.counts, peer.quotas, peer.shares
    followers = sum([len(presences._followers[topic]) for topic in presences._followers])
    return [
        ("members with visible presence entries", len(presences._running), members),
        ("replicas with presence entries", len(presences._held), replicas),
        ("presence topics", len(presences._topics), entries),
        ("exited replicas", len(presences._over), len(presences._held)),
        ("local presence entries", len(presences._mine), entries + 1),
        ("local presence entries to restore", len(presences._unsettled), len(presences._mine)),
        ("cached owner candidate lists", len(ownership._candidates), CHOICES_KEPT),
        ("cached key owners", len(ownership._owners), OWNERS_KEPT),
        ("topic subscribers", followers, len(elections.candidacies)),
        ("rate counters", len(counts._tallies), KEYS_MAX),
        ("counts to publish", len(counts._once) + len(counts._again), len(counts._tallies)),
        ("published counts", len(counts._shared), SHARED_MAX),
        ("windows with granted quotas", len(quotas._promised), WINDOWS_MAX),
        ("windows with quota ballots", len(quotas._ballots), WINDOWS_MAX),
        ("quota shares", len(shares._shares), SHARES_MAX),
        ("quota borrow requests", len(shares._questions), QUESTIONS_MAX),
        ("cached quota loans", len(shares._answers), ANSWERS_KEPT),
        ("remote rate counters", len(counts._others), SHARED_MAX * replicas),
        *_service_sizes(peer, members),
    ]


def _service_sizes(peer: Peer, members: int) -> list[Size]:
    """Return the sizes of the service catalog's collections, relative to the number of records."""
    services = peer.services
    records = sum([len(held) for held in services._held.values()])
    return [
        ("visible service providers", len(services._providers), members),
        ("failed service providers", len(services._failed), len(services._held)),
        ("past provider failures", len(services._lost), members),
        ("services", len(services._names), records),
        ("cached service names", len(services._list), records),
        ("service change timestamps", len(services._stamps), len(services._names)),
        ("pending service notifications", len(services._changed), 2 * records + 1),
        ("local service records", len(services._mine), records + len(services._unsettled) + 1),
        ("local service records to renew", len(services._round), len(services._mine) + records),
        (
            "local service records to restore",
            len(services._unsettled),
            records + len(services._mine),
        ),
    ]


def excess(host: Host, peer: Peer, members: int) -> Iterator[str]:
    """Yield a description of every collection that exceeds its limit."""
    if peer.phase == "left":
        return  # the process exits without running its timers
    for label, size, limit in sizes(host, peer, members):
        if size > limit:
            yield f"{size} {label}, expected at most {limit}"
