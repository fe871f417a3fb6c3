"""Size limits for the transport, encryption, RPCs, timers, broadcast events and queries."""

from collections.abc import Iterator

from coterie.gossip import Peer
from coterie.gossip.diagnostics.decrypt_failures import MAX_FAILURE_SOURCES
from coterie.gossip.diagnostics.operator_warnings import MAX_WARNINGS
from coterie.gossip.encryption.keyring import MAX_SECRETS
from coterie.gossip.encryption.secure_channel import MAX_REMOVED_SECRETS
from coterie.gossip.encryption.sessions import MAX_SESSIONS
from coterie.gossip.messaging.broadcasts import (
    MAX_EVENTS_IN_FLIGHT,
    MAX_RESENT_BYTES,
    MAX_RETAINED_EVENT_BYTES,
    MAX_UNKNOWN_ORIGIN_EVENTS,
)
from coterie.gossip.messaging.bursts import MAX_BURST_RECEIVERS, MAX_UNACKED_DATAGRAMS
from coterie.gossip.messaging.event_stream import MAX_WAITING_EVENTS
from coterie.gossip.messaging.gap_repair import MAX_GAPS
from coterie.gossip.messaging.queries import (
    MAX_INCOMING_QUERIES,
    MAX_OPEN_QUERIES,
    MAX_UNACKED_RESPONSES,
)
from coterie.gossip.messaging.reassembly import MAX_PARTIAL_EVENTS
from coterie.gossip.messaging.transmit_queue import MAX_QUEUED_EVENTS
from coterie.gossip.rpc import MAX_CACHED_RESPONSES
from coterie.gossip.transport.backlog import MAX_BACKLOG_DATAGRAMS
from coterie.gossip.transport.send_queue import MAX_UNRELIABLE_BYTES
from coterie.gossip.transport.sender import MAX_LOST_RECORDS
from coterie.gossip.transport.transport import MAX_HELD_SENDS
from coterie.gossip.wire.messages import MAX_STREAM_SPAN
from coterie.gossip.wire.user_messages import MAX_PARTS
from coterie.sim.invariants.bounds.scale import Scale, Size

MAX_FIXED_TIMERS = 288
"""Allowance for the timers whose number depends on neither the members nor the queries. It is
generous, because the check only has to find timers that leak.
"""


def _transport(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Measure the reliable transport.

    It has one sender and one receiver per member. Each of their buffers has a cap, so the largest
    is checked. Received data waits in one shared backlog until the store merges it.
    """
    transport = peer.components.transport
    senders = transport._senders.values()
    lost = max((len(sender._lost) for sender in senders), default=0)
    segments = max((len(sender._segments) for sender in senders), default=0)
    early = max((len(receiver._early) for receiver in transport._receivers.values()), default=0)
    queued = max((sender.queue.frame_bytes for sender in senders), default=0)
    yield "transport senders", len(transport._senders), scale.members
    yield "transport receivers", len(transport._receivers), scale.members
    yield "sends held for a commit", max(map(len, transport._held), default=0), MAX_HELD_SENDS
    yield "senders to flush", len(transport._to_flush), scale.members
    yield "acks to send", len(transport._acks_due), scale.members
    yield "allowances for untracked data", len(transport._untracked), scale.members
    yield "members with datagrams to merge", len(transport.backlog.senders), scale.members
    yield "members in an outage", len(transport.in_outage), len(transport._senders)
    yield (
        "datagrams to merge",
        len(transport.backlog.entries),
        MAX_BACKLOG_DATAGRAMS + MAX_STREAM_SPAN,
    )
    yield "lost datagrams for a member", lost, MAX_LOST_RECORDS
    yield "unacknowledged segments for a member", segments, MAX_STREAM_SPAN + 1
    yield "out-of-order segments from a member", early, MAX_STREAM_SPAN + 1
    yield "bytes of queued frames for a member", queued, MAX_UNRELIABLE_BYTES


def _encryption(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Measure keys and sessions.

    Secrets and sessions have caps, and a member keeps its current and its previous private key.
    Each member reports one keyring.
    """
    keys = peer.components.keys
    channel = peer.components.channel
    max_expelled = len(keys.ring.expulsions) + scale.members
    yield "remote keyring versions", len(keys._fingerprints), scale.members
    yield "remote configured secrets", len(keys.secret_ids), scale.members
    yield "private keys", len(channel.sessions._key_pairs), 2
    yield "previous keyrings", len(channel._former), 2
    yield "epochs of expelled members", len(keys._expelled_epochs), max_expelled
    yield (
        "hosts with decryption failures",
        len(peer.components.inbox.decrypt_failures._sources),
        MAX_FAILURE_SOURCES,
    )
    yield "removed secrets", len(channel.removed), MAX_REMOVED_SECRETS
    yield "valid secrets", len(channel._keys), MAX_SECRETS
    yield "sessions", len(channel.sessions._sessions), MAX_SESSIONS
    yield "session hints", len(channel.sessions._hints), MAX_SESSIONS


def _requests(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Measure request handling.

    Each open query may have an RPC pending with each member. Remote input fills the response cache
    and causes warnings, so both have a cap.
    """
    rpc = peer.components.rpc
    yield (
        "members with a rate limit",
        len(peer.components.dispatcher._rate_limiter._tokens),
        scale.members,
    )
    yield "cached RPC responses", len(rpc._responses), MAX_CACHED_RESPONSES
    yield "pending RPCs", len(rpc._pending), MAX_OPEN_QUERIES * scale.members
    yield "senders of malformed messages", len(peer.components.warnings._malformed), MAX_WARNINGS
    yield "unreported oversized frames", len(peer.components.transport._oversized), 0
    yield "logged operator warnings", len(peer.components.warnings._last_warned_at), MAX_WARNINGS


def _timers(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Measure the timers.

    Each member needs a few, and each query one. Cancelled timers stay in the heap until it is
    compacted, which keeps it proportional to the live timers.
    """
    timers = peer.components.timers
    yield "timer heap entries", len(timers._heap), 66 + 4 * len(timers._live)
    yield "timers", len(timers._live), MAX_FIXED_TIMERS + 6 * scale.members + MAX_OPEN_QUERIES


def _sent_events(peer: Peer, _: Scale) -> Iterator[Size]:
    """Measure outgoing events.

    Events are gossiped, or sent directly in acknowledged bursts, and retained for retransmission.
    The application sets the rate, so every queue has a cap.
    """
    broadcasts = peer.components.broadcasts
    bursts = broadcasts._bursts
    yield "received burst acks", len(bursts._receiver_acks), MAX_BURST_RECEIVERS
    yield "burst receivers", len(bursts._receivers), MAX_BURST_RECEIVERS
    yield "local events in flight", len(broadcasts._in_flight), MAX_EVENTS_IN_FLIGHT + MAX_PARTS
    yield "events to gossip", len(peer.components.outbox.transmit_queue), MAX_QUEUED_EVENTS
    yield "bytes of retained events", broadcasts._retained_bytes, MAX_RETAINED_EVENT_BYTES
    yield "unacked burst datagrams", len(bursts._unacked_datagrams), MAX_UNACKED_DATAGRAMS


def _received_events(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Measure incoming events.

    Each origin process has one stream, which can outlast a restart of its member. Events that
    cannot be delivered yet wait in buffers with caps.
    """
    broadcasts = peer.components.broadcasts
    max_streams = 2 * scale.members + 16
    waiting = sum([len(stream.waiting) for stream in broadcasts._streams.values()])
    yield "events that a leave resends", len(broadcasts._resendable), MAX_RESENT_BYTES
    unknown = len(broadcasts._unknown_origin_events)
    yield "burst acks due", len(broadcasts._burst_acks_due), scale.members
    yield "event streams", len(broadcasts._streams), max_streams
    yield "origins that wait for repair", len(broadcasts._repair._queued), max_streams
    yield "event stream starts", len(broadcasts._stream_starts), max_streams + 1
    yield "origins with missing events", len(broadcasts._repair._gaps), MAX_GAPS
    yield "out-of-order events", waiting, MAX_GAPS * MAX_WAITING_EVENTS
    yield "partial events", len(broadcasts._reassembler.partial_events), MAX_PARTIAL_EVENTS
    yield "events from unknown origins", unknown, MAX_UNKNOWN_ORIGIN_EVENTS


def _queries(peer: Peer, _: Scale) -> Iterator[Size]:
    """Measure queries.

    The application sets the rate, so both the sender and the receiver have caps.
    """
    queries = peer.components.messaging.queries
    yield "incoming queries", len(queries._incoming), MAX_INCOMING_QUERIES
    yield "open queries", len(queries._open), MAX_OPEN_QUERIES
    yield "unacked query responses", len(queries._unacked), MAX_UNACKED_RESPONSES


MEASURES = (_transport, _encryption, _requests, _timers, _sent_events, _received_events, _queries)
