"""Handles probes and acks, which serve more than failure detection.

Both messages carry hashes of the sender's data and member table, and a hash that differs starts
anti-entropy. Network coordinates and clock readings are piggybacked on them as `Position` messages.
"""

from typing import NamedTuple

from coterie.gossip.clock.cluster_clock import ClusterClock, Reading
from coterie.gossip.lifecycle.joins import JoinHandler
from coterie.gossip.lifecycle.leave import Leave
from coterie.gossip.member import LEFT, Origin
from coterie.gossip.members.table_sync import TableSync
from coterie.gossip.messaging.broadcasts import Broadcasts
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.probing.coordinate_client import CoordinateClient
from coterie.gossip.probing.prober import Prober
from coterie.gossip.replication.replication import Replication
from coterie.gossip.wire.claims import encode_claim
from coterie.gossip.wire.messages import Ack, Position, Probe, encode_claims, new_ack


class ClockRequest(NamedTuple):
    """Another member's request for this member's clock reading."""

    requester: str
    request_id: int


class ProbeHandler:
    """Responds to probes, and passes the contents of probes and acks to the components."""

    def __init__(
        self,
        shared: PeerContext,
        *,
        prober: Prober,
        coordinates: CoordinateClient,
        clock: ClusterClock,
        replication: Replication,
        table_sync: TableSync,
        broadcasts: Broadcasts,
        joins: JoinHandler,
        leave: Leave,
    ) -> None:
        self._membership = shared.membership
        self._outbox = shared.outbox
        self._drops = shared.drops
        self._prober = prober
        self._coordinates = coordinates
        self._clock = clock
        self._replication = replication
        self._table_sync = table_sync
        self._broadcasts = broadcasts
        self._joins = joins
        self._leave = leave
        self._clock_request: ClockRequest | None = None
        """The request that the next ack answers. It precedes its probe in the same datagram, so at
        most one request is pending.
        """

    def on_position(self, position: Position, origin: Origin, _: int) -> None:
        """Record the sender's coordinate, and its clock reading if it has sent one."""
        self._coordinates.on_position(position, origin.name)
        has_reading = position.request_id or position.response_to
        claim = self._membership.get(origin.name) if has_reading else None
        if claim is not None and claim.state.running and claim.epoch == origin.epoch:
            _coordinate, *reading = position
            self._clock.on_reading(
                origin.name, Reading._make(reading), is_voter=not claim.is_observer
            )
        request_id = position.request_id
        self._clock_request = ClockRequest(origin.name, request_id) if request_id else None

    def on_probe(self, probe: Probe, origin: Origin, now: int) -> None:
        """Acknowledge `probe`, and compare its hashes."""
        sequence, target, data_hash, table_hash, probe_round = probe
        me = self._membership.me
        if target != me.name:
            self._drops["not for us"] += 1
            # The session proves that the probe was meant for this member, under a previous name.
            self._joins.on_previous_name(origin.reply_to, now)
            return
        self._prober.probe_order.observe_round(probe_round)
        own_hash = self._replication.hash()

        position = self._coordinates.piggyback(origin.name)
        request = self._clock_request
        if request is not None and request.requester == origin.name:
            position = self._coordinates.with_clock(self._clock.respond(request.request_id))
            self._clock_request = None
        # These frames must precede the ack. The ack completes an RTT measurement, which needs the
        # coordinate, and a leaving member must not count this member as one that stays.
        preceding = [] if position is None else [position]
        high_water_marks = self._broadcasts.piggyback()
        if high_water_marks is not None:
            preceding.append(high_water_marks)
        if me.state is LEFT:
            preceding.append(encode_claims([encode_claim(me)]))

        ack = new_ack((sequence, own_hash, self._membership.digest))
        self._outbox.send_message(origin.reply_to, ack, *preceding)
        self._compare_hashes(origin, data_hash, table_hash, own_hash, now)

    def on_ack(self, ack: Ack, origin: Origin, now: int) -> None:
        """Complete the probe that `ack` responds to, and compare the ack's hashes."""
        sequence, data_hash, table_hash = ack
        own_hash = self._replication.hash()
        relayed_for = self._prober.on_ack(sequence, origin.name, origin.epoch, now)
        if relayed_for is not None:
            requester, requester_sequence = relayed_for
            relayed_ack = Ack(requester_sequence, own_hash, self._membership.digest)
            self._outbox.send_message(requester, relayed_ack)
        self._compare_hashes(origin, data_hash, table_hash, own_hash, now)
        if self._membership.me.state is LEFT:
            self._leave.on_ack(sequence, now)

    def _compare_hashes(
        self, origin: Origin, data_hash: bytes, table_hash: bytes, own_hash: bytes, now: int
    ) -> None:
        """Start anti-entropy with `origin` if its data or its member table differs."""
        # Track only listed members, so that the member table bounds the memory used.
        if (member := self._membership.get(origin.name)) is not None:
            self._replication.contexts.on_hash(member, origin.epoch, data_hash, own_hash, now)
            self._table_sync.on_digest(origin.reply_to, data_hash, table_hash, now)
