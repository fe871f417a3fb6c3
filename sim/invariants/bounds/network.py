"""Size limits for the transport, encryption, RPCs and timers."""

from __future__ import annotations

from collections.abc import Iterator

from coterie.gossip import Peer
from coterie.gossip.diagnostics.decrypt_failures import MAX_FAILURE_SOURCES
from coterie.gossip.diagnostics.operator_warnings import MAX_WARNINGS
from coterie.gossip.encryption.keyring import MAX_SECRETS
from coterie.gossip.encryption.secure_channel import MAX_REMOVED_SECRETS
from coterie.gossip.encryption.sessions import MAX_SESSIONS
from coterie.gossip.messaging.queries import MAX_OPEN_QUERIES
from coterie.gossip.rpc import MAX_CACHED_RESPONSES
from coterie.gossip.transport.backlog import MAX_BACKLOG_DATAGRAMS
from coterie.gossip.transport.send_queue import MAX_UNRELIABLE_BYTES
from coterie.gossip.transport.sender import MAX_LOST_RECORDS
from coterie.gossip.wire.messages import MAX_STREAM_SPAN
from coterie.sim.invariants.bounds.scale import Scale, Size

MAX_FIXED_TIMERS = 288
"""Allowance for the timers whose number depends on neither the members nor the queries. It is
generous, because the check only has to find timers that leak.
"""


def sizes(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Yield the size and limit of each collection."""
    yield from _transport(peer, scale)
    yield from _encryption(peer, scale)
    yield from _requests(peer, scale)
    yield from _timers(peer, scale)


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
    keys = peer.keys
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
    yield "logged operator warnings", len(peer.components.warnings._last_warned_at), MAX_WARNINGS


def _timers(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Measure the timers.

    Each member needs a few, and each query one. Cancelled timers stay in the heap until it is
    compacted, which keeps it proportional to the live timers.
    """
    timers = peer.components.timers
    yield "timer heap entries", len(timers._heap), 66 + 4 * len(timers._live)
    yield "timers", len(timers._live), MAX_FIXED_TIMERS + 6 * scale.members + MAX_OPEN_QUERIES
