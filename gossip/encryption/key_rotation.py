"""Rotates the X25519 key from which a member's session keys are derived."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import TypeVar

from coterie.crdt import CausalContext, HybridClock, NamedValues, Replicated, Store
from coterie.crdt.store import INTERNAL

from coterie.gossip.auto_naming import TELL_AFTER, SpareNames, free_name
from coterie.gossip.clone_detection import Copies
from coterie.gossip.cluster_clock import CommonClock
from coterie.gossip.coordinates import Coordinate, Vivaldi
from coterie.gossip.coordination.elections import Elections
from coterie.gossip.coordination.invalidations import Invalidations
from coterie.gossip.coordination.ownership import Ownership
from coterie.gossip.coordination.presence import Presences
from coterie.gossip.coordination.quota_borrowing import Shares
from coterie.gossip.coordination.quota_grants import Quotas
from coterie.gossip.coordination.rate_counters import Counts
from coterie.gossip.coordination.services import Services
from coterie.gossip.decrypt_failures import Source, Unopened
from coterie.gossip.dispatch import Dispatcher, introductions
from coterie.gossip.effects import (
    Effect,
    MemberEvent,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberRecovered,
    MemberUpdated,
    Persist,
    QuorumView,
    Readiness,
    transmit,
)
from coterie.gossip.encryption.keyring_sync import Keys
from coterie.gossip.encryption.secure_channel import Channel
from coterie.gossip.encryption.sessions import Pair
from coterie.gossip.hooks import Listener, Machine, Work
from coterie.gossip.identity import Identity, member_id
from coterie.gossip.internal_maps import InternalMaps
from coterie.gossip.leave import Leave
from coterie.gossip.member import (
    DURABLE,
    OLDEST,
    PROTOCOL,
    REPLICA_BYTES,
    Address,
    Claim,
    Member,
    Recipient,
    State,
    at_also,
    has_disk,
    in_pairs,
    is_name,
    new_recipient,
    public_key,
    replica_name,
)
from coterie.gossip.members.address_discovery import AddressFrom, Roaming
from coterie.gossip.members.anti_entropy import AntiEntropy
from coterie.gossip.members.dissemination import Dissemination
from coterie.gossip.members.membership import Membership
from coterie.gossip.members.quorum import Expected, Quorum
from coterie.gossip.members.reconnect import CommonPorts, Reconnect
from coterie.gossip.members.suspicion import Case
from coterie.gossip.members.tag_sync import TagSync, encoded
from coterie.gossip.messaging.api import Messaging
from coterie.gossip.operator_warnings import Troubles
from coterie.gossip.outbox import Outbox
from coterie.gossip.peer_context import Shared
from coterie.gossip.persistence import Persistence
from coterie.gossip.probing.coordinate_client import CoordinateClient
from coterie.gossip.probing.port_unreachable import Refusals
from coterie.gossip.probing.prober import Prober
from coterie.gossip.random_streams import RandomStreams
from coterie.gossip.rate_limit import RateLimiter
from coterie.gossip.readiness import Admissions
from coterie.gossip.replication.absences import Absences
from coterie.gossip.replication.counter_rights import PAUSE, Rights
from coterie.gossip.replication.expiry import Endings
from coterie.gossip.replication.lanes import Lanes
from coterie.gossip.replication.push_pull import Replication
from coterie.gossip.replication.restore import WholeState
from coterie.gossip.replication.succession import Succession
from coterie.gossip.sharding.coordinator import Requests
from coterie.gossip.sharding.placement import Placement
from coterie.gossip.sharding.rebalancing import Shards
from coterie.gossip.statistics import Histogram, Statistics
from coterie.gossip.timers import Timers
from coterie.gossip.timing import SECOND, Timing
from coterie.gossip.wire.envelope import (
    CALL,
    INTRODUCTION,
    MAX_DATAGRAM,
    OVERHEAD,
    PAIR,
    UNOPENED,
    VERSIONS,
    Dropped,
    decode_notice,
    encode_notice,
)
from coterie.gossip.wire.messages import Join, Opened, decode_datagram, number_of
from coterie.gossip.wire.version_1 import VERSION_1, Version1, is_notice


RENEW_AFTER = 6 * 3600 * SECOND
"""How long a member talks under one key. Who takes its machine reads what was sealed with its last
two, and nothing before."""

RENEW_ONCE_IN = 10 * SECOND
"""The least time between two renewals."""


class KeyRotation:
    """Replaces the key periodically, which provides forward secrecy."""

    def __init__(self, shared: Shared, channel: Channel) -> None:
        self._membership = shared.membership
        self._timers = shared.timers.scope(KeyRotation)
        self._random = shared.random.stream("keys")
        self._channel = channel
        self._keep_key_until = 0

    def start(self, now: int) -> None:
        """Schedule the first rotation."""
        self._timers.set("renew key", now + self._key_lives(), self.rotate)

    def renewed(self, now: int) -> bytes:
        """What our claim ends with under another key. That is made now and then, and when this
        member was declared failed: it may go on from a snapshot, and say something else under the
        same numbers.
        """
        more = self._membership.me.more
        if now < self._keep_key_until:
            return more  # only the latest two keys open datagrams
        self._keep_key_until = now + RENEW_ONCE_IN
        self._timers.set("renew key", now + self._key_lives(), self.rotate)
        former = len(in_pairs(self._channel.pairs.public))
        return more[:-former] + in_pairs(self._channel.pairs.renew())

    def _key_lives(self) -> int:
        """How long our key is used: members that start together do not renew theirs together."""
        return RENEW_AFTER - self._random.randrange(RENEW_AFTER // 6)

    def rotate(self, now: int) -> None:
        self._membership.rekey(self.renewed(now))

