"""Size limits for broadcast events and queries."""

from __future__ import annotations

from collections.abc import Iterator

from coterie.gossip import Peer
from coterie.gossip.messaging.broadcasts import (
    MAX_EVENTS_IN_FLIGHT,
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
from coterie.gossip.wire.user_messages import MAX_PARTS
from coterie.sim.invariants.bounds.scale import Scale, Size


def sizes(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Yield the size and limit of each collection."""
    yield from _sent_events(peer)
    yield from _received_events(peer, scale)
    yield from _queries(peer)


def _sent_events(peer: Peer) -> Iterator[Size]:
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
    unknown = len(broadcasts._unknown_origin_events)
    yield "burst acks due", len(broadcasts._burst_acks_due), scale.members
    yield "event streams", len(broadcasts._streams), max_streams
    yield "origins that wait for repair", len(broadcasts._repair._queued), max_streams
    yield "event stream starts", len(broadcasts._stream_starts), max_streams + 1
    yield "origins with missing events", len(broadcasts._repair._gaps), MAX_GAPS
    yield "out-of-order events", waiting, MAX_GAPS * MAX_WAITING_EVENTS
    yield "partial events", len(broadcasts._reassembler.partial_events), MAX_PARTIAL_EVENTS
    yield "events from unknown origins", unknown, MAX_UNKNOWN_ORIGIN_EVENTS


def _queries(peer: Peer) -> Iterator[Size]:
    """Measure queries.

    The application sets the rate, so both the sender and the receiver have caps.
    """
    queries = peer.components.messaging.queries
    yield "incoming queries", len(queries._incoming), MAX_INCOMING_QUERIES
    yield "open queries", len(queries._open), MAX_OPEN_QUERIES
    yield "unacked query responses", len(queries._unacked), MAX_UNACKED_RESPONSES
