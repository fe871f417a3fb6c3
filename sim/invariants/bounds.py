"""The size of every table in a member that could grow, and its limit.

All of them are internal, and listed in one place: otherwise a table that leaks shows only when the
machine has no memory left.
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

TIMERS = 32
"""Limit on timers that exist once per member: about twice as many as there are."""

MAX_WAITING = MAX_GAPS * MAX_WAITING_OF_ONE
"""Limit on events, of all origins, that wait for earlier ones."""

Size = tuple[str, int, int]
"""The name of a table, its size, and its limit."""


def sizes(host: Host, peer: Peer, members: int) -> list[Size]:
    """Every table of a member, with its limit in a cluster of `members`."""
    membership, chunks, replication = peer._membership, peer._chunks, peer._replication
    broadcasts, queries, timers = peer._broadcasts, peer._messaging.queries, peer._timers
    events = sum([len(log) for log in peer.store.log.values()])
    comparison = peer.store.comparer.progress
    told = comparison.known if comparison is not None else None
    # A full comparison also tells of removals that are pulled only afterwards.
    early = told.beyond(peer.store.context) if told is not None else ()
    events += sum([high - low + 1 for _, low, high in early])
    waiting = sum([len(stream.waiting) for stream in broadcasts._streams.values()])
    accusers = peer._timing.confirmations + 1
    replicas = peer.store.context.replicas + 1000  # boots that wrote nothing leave a record too
    # The last parcel is kept, however large.
    parcel_bytes = chunks._passing_bytes if len(chunks._passing) > 1 else 0
    return [
        ("members", len(membership._table), members),
        ("members recalled", len(membership.recalled), members),
        ("rumors", len(membership.rumors), members * (1 + accusers)),
        ("suspicions", len(membership.suspicions), members),
        ("probes under way", len(peer._prober._pending), MAX_EXTRA + 1),
        ("probes of suspects", len(peer._prober._suspect_probes), MAX_SUSPECT_PROBES),
        ("members not reached", len(peer._prober.unreached), members),
        ("names in dispute", len(peer._prober._challenges), MAX_CHALLENGES),
        ("round-trip times", len(membership.rtt), members),
        ("members that answered", len(membership.rtt.latest), members),
        ("coordinates of others", len(peer._coordinates._known), members),
        ("members told our coordinate", len(peer._coordinates._told), members),
        ("members expected", len(peer._quorum._known) + len(peer._quorum._remembered), members),
        ("expected members that are silent", len(peer._quorum._silent_since), members),
        ("pairs", len(peer._channel.pairs._pairs), PAIRS_MAX),
        ("hints of pairs", len(peer._channel.pairs._hints), PAIRS_MAX),
        ("keys of ours", len(peer._channel.pairs._privates), 2),
        ("valid secrets", len(peer._channel._keys), SECRETS_MAX),
        ("former keyrings", len(peer._channel._former), 2),
        ("removed secrets", len(peer._channel.removed), REMOVED_MAX),
        ("keyrings of others", len(peer.keys._marks), members),
        ("secrets in settings of others", len(peer.keys.settings), members),
        ("former names", len(peer._inbox._former_numbers), FORMER_MAX),
        ("contexts of others", len(replication._seen), members),
        ("members to pull from", len(replication._behind), members),
        ("later contexts of others", len(replication.stability._settling), members),
        ("contexts of others that ours covers", len(replication.stability._settled), members),
        ("members that are away", len(replication.stability._away_since), members),
        ("replicas with latest batches", len(peer.store.batches._unclear), replicas),
        ("replicas whose rights come back", len(peer._rights._inherited), replicas),
        ("absent directories", len(peer._absences._known), MAX_MEMBERS),
        ("counter lanes to check", len(peer._lanes._unchecked), len(peer.store.entries)),
        ("times at which absences began", len(peer._absences._noticed), MAX_MEMBERS),
        ("absences to publish", len(peer._absences.unpublished), len(peer._absences._known)),
        ("members with a directory", len(peer._absences._present), members),
        ("replicas whose heir it is", len(peer._rights._adopted), replicas),
        ("heirs of replicas", len(peer._rights._heirs), replicas),
        ("records of counter lanes", len(peer._lanes._records), len(peer.store.entries)),
        ("counter lanes owned", len(peer._lanes._owned), len(peer._lanes._records) + 1),
        ("claims of counter lanes", len(peer._lanes._claims), len(peer.store.entries)),
        ("requests for counter lanes", len(peer._lanes._requests), MAX_TAKEN),
        ("members whose inheritance is awaited", len(peer._succession._accepted), members),
        ("clocks of others", len(peer._clock._others), members),
        ("members whose clocks are known", len(peer._clock._ask_at), members),
        ("ends to write anew", len(peer._endings._written), len(peer.store.entries) + events),
        ("sizes of writes that end", len(peer.store.hashes._ending), _hashed(peer.store)),
        ("replicas of earlier boots", len(peer._persistence._replicas), replicas),
        ("processes with our key", len(peer._copies._met), RIVALS_MAX),
        ("members not waited for", len(replication.stability._given_up), members),
        ("comparisons to answer", len(replication.differences._waiting), members),
        ("hashes of others", len(peer._anti_entropy._heard), members),
        # Their number is that of the writes in the milliseconds until the timer.
        ("keys to push", 0 if "push" in replication._timers else len(replication._unpushed), 0),
        (
            "keys ahead of the causal context",
            len(peer.store.extra),
            events + len(peer.store.entries),
        ),
        ("baselines", len(peer.store.baselines), BASELINES_MAX + 1),
        ("messages without a baseline", len(replication.baselines._waiting), WAITING),
        ("cuts of the log to save", len(peer.store._to_delete), 0),
        ("relayed probes", len(peer._prober._relayed), MAX_RELAYED),
        ("parcels sent", len(chunks._kept), MAX_TRANSFERS + MAX_TAKEN),
        ("parcels sent that make room", len(chunks._passing), MAX_TRANSFERS),
        ("parcels arriving", len(chunks._arriving), MAX_TRANSFERS),
        ("parcels done", len(chunks._done), MAX_TRANSFERS),
        ("shards", len(peer.shards.copies), SHARDS),
        ("orders of shards", len(peer.shards.placement._orders), SHARDS),
        (
            "members that had shards",
            len(peer.shards.placement._listed),
            len(peer.store.entries) + events,
        ),
        ("answers to comparisons", len(peer._replication.differences._shipped), members),
        ("members with shards", len(peer.shards.placement.parts), members),
        ("members with shards that run", len(peer.shards.placement.running), members),
        ("what members are to hold", len(peer.shards.placement._meant), members),
        ("shards to move", len(peer.shards._moves), SHARDS * members),
        ("shards with own writes", len(peer.sharded._own), SHARDS),
        ("confirmations that wait for the disk", len(peer._unsaved), MAX_TAKEN),
        ("saves of which the peer is told", len(peer._saving), MAX_TAKEN),
        ("bytes of parcels", parcel_bytes, MAX_KEPT_BYTES),
        ("events to gossip", len(peer._outbox.transmit_queue), MAX_QUEUED),
        ("bytes of events kept", broadcasts._kept_bytes, MAX_EVENT_BYTES),
        ("events waiting", waiting, MAX_WAITING),
        ("events begun", len(broadcasts._assembly.begun), MAX_BEGUN),
        ("events of ours that are new", len(broadcasts._young), BURST + MAX_PARTS),
        ("origins of bursts", len(broadcasts._takes), members),
        ("what receivers of a burst have", len(broadcasts._bursts._taken), DIRECT),
        ("datagrams of a burst under way", len(broadcasts._bursts._ahead), MAX_AHEAD),
        ("receivers of a burst", len(broadcasts._bursts._receivers), DIRECT),
        ("streams of events", len(broadcasts._streams), 2 * members + 16),
        ("queries to answer", len(queries._asked), MAX_ASKED),
        ("calls carried out", len(peer._calls._taken), MAX_TAKEN),
        ("calls under way", len(peer._calls._sent), MAX_OPEN * members),
        ("answers without an acknowledgement", len(queries._unacked), MAX_UNACKED),
        ("events of unknown origins", len(broadcasts._early), MAX_EARLY),
        ("origins with missing events", len(broadcasts._repair._gaps), MAX_GAPS),
        ("starts of event streams", len(broadcasts._bases), 2 * members + 17),
        ("queries open", len(queries._open), MAX_OPEN),
        ("timers", len(timers._live), TIMERS + 3 * members + MAX_TRANSFERS + MAX_OPEN),
        ("entries for timers", len(timers._heap), 66 + 4 * len(timers._live)),
        *contacts(peer, members),
        *coordinated(peer, members),
        ("datagrams waiting", len(host.inbox), INBOX_MAX),
    ]


def _hashed(store: Store) -> int:
    """How many leaves a store has, and had when they were last hashed."""
    return len(store.entries) + len(store.hashes.changed)


def contacts(peer: Peer, members: int) -> list[Size]:
    """The tables that have a row for each member or address that this one has contact with."""
    membership, reconnect, dispatcher = peer._membership, peer._reconnect, peer._dispatcher
    return [
        ("keys of members", len(membership._names), members),
        ("members met", len(membership._known_since), members),
        ("members not reported to the user", len(membership._unannounced), members),
        ("members forgotten", len(membership._tombstones._last), TOMBSTONES_MAX),
        ("members that are gone", len(membership._gone), members),
        ("large tags of members", len(membership.tags._held), members),
        ("large tags to fetch", len(membership.tags.lacking), members),
        ("suspicions in the history", len(membership.suspicions._history._cases), CASES_MAX),
        # The configured ones, and saved addresses of members, which may be those behind a NAT.
        ("addresses to join", len(reconnect._joins), 2 * members),
        ("addresses that answered", len(reconnect._answers), 2 * members),
        ("addresses that are waited for", len(reconnect._awaited), 2 * members),
        ("hosts whose own port cannot read us", len(reconnect._unread), 2 * members),
        ("addresses of other clusters", len(reconnect._elsewhere), 2 * members),
        ("calls to others", len(reconnect._calls), CALLS_MAX),
        ("members that acknowledged our leave", len(peer._leave._acknowledged), members),
        ("members that admitted us", len(peer._admissions._admitted), members),
        ("members admitted early", len(peer._admissions._admitted_early), members),
        ("members asked to admit us", len(peer._admissions._asked), members),
        ("members that refused us", len(peer._admissions._refused), members),
        ("contexts that have to arrive", len(peer._admissions._contexts), CONTEXTS_MAX),
        ("calls that a notice may quote", len(reconnect._nonces), CALLS_MAX),
        ("troubles told of", len(peer._troubles._told), TROUBLES_MAX),
        ("hosts whose datagrams do not open", len(peer._inbox.unopened._sources), SOURCES_MAX),
        ("paths to other families", len(peer._roaming.paths), MAX_MEMBERS),
        ("second addresses of members", len(membership._second_addresses), members),
        ("members that pulled", len(peer._replication._answered), members),
        ("members with a rate limit", len(dispatcher._rate_limiter._tokens), members),
        ("probes that may be refused", len(peer._refusals._sent), MAX_PROBES),
    ]


def coordinated(peer: Peer, members: int) -> list[Size]:
    """The tables of presence, ownership, elections and counts. Users add as many entries as they
    like.
    """
    presences, ownership, elections = peer.presences, peer.ownership, peer.elections
    entries = sum([len(held) for held in presences._held.values()])
    replicas = peer.store.context.replicas + members
    counts, quotas, shares = peer.counts, peer.quotas, peer.shares
    followers = sum([len(presences._followers[topic]) for topic in presences._followers])
    return [
        ("members whose entries are present", len(presences._running), members),
        ("replicas with entries", len(presences._held), replicas),
        ("topics of entries", len(presences._topics), entries),
        ("replicas that are over", len(presences._over), len(presences._held)),
        ("own entries", len(presences._mine), entries + 1),
        ("own entries to restore", len(presences._unsettled), len(presences._mine)),
        ("selections of owners", len(ownership._candidates), CHOICES_KEPT),
        ("owners of keys", len(ownership._owners), OWNERS_KEPT),
        ("followers of topics", followers, len(elections.candidacies)),
        ("keys that are counted", len(counts._tallies), KEYS_MAX),
        ("counts to publish", len(counts._once) + len(counts._again), len(counts._tallies)),
        ("published counts", len(counts._shared), SHARED_MAX),
        ("windows with promises", len(quotas._promised), WINDOWS_MAX),
        ("windows with quotas", len(quotas._ballots), WINDOWS_MAX),
        ("shares of exact limits", len(shares._shares), SHARES_MAX),
        ("questions for shares", len(shares._questions), QUESTIONS_MAX),
        ("answers about shares", len(shares._answers), ANSWERS_KEPT),
        ("keys that others count", len(counts._others), SHARED_MAX * replicas),
        *offered(peer, members),
    ]


def offered(peer: Peer, members: int) -> list[Size]:
    """The tables of services: users register as many as they like."""
    services = peer.services
    records = sum([len(held) for held in services._held.values()])
    return [
        ("providers of services that are shown", len(services._providers), members),
        ("providers of services that have failed", len(services._failed), len(services._held)),
        ("members that had failed before", len(services._lost), members),
        ("services", len(services._names), records),
        ("services with their tags", len(services._list), records),
        ("latest changes of services", len(services._stamps), len(services._names)),
        ("services to tell of", len(services._changed), 2 * records + 1),
        ("own records", len(services._mine), records + len(services._unsettled) + 1),
        ("own records to renew", len(services._round), len(services._mine) + records),
        ("own records to restore", len(services._unsettled), records + len(services._mine)),
    ]


def excess(host: Host, peer: Peer, members: int) -> Iterator[str]:
    """In words: every table that is larger than its limit."""
    for what, size, most in sizes(host, peer, members):
        if size > most:
            yield f"{size} {what}, at most {most}"
