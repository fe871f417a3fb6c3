"""Gives a running member a new name or a new key, after a name conflict or when it is a clone."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import TypeVar

from coterie.crdt import CausalContext, HybridClock, NamedValues, Replicated, Store
from coterie.crdt.store import INTERNAL

from .auto_naming import TELL_AFTER, SpareNames, free_name
from .clone_detection import Copies
from .cluster_clock import CommonClock
from .coordinates import Coordinate, Vivaldi
from .coordination.elections import Elections
from .coordination.invalidations import Invalidations
from .coordination.ownership import Ownership
from .coordination.presence import Presences
from .coordination.quota_borrowing import Shares
from .coordination.quota_grants import Quotas
from .coordination.rate_counters import Counts
from .coordination.services import Services
from .decrypt_failures import Source, Unopened
from .dispatch import Dispatcher, introductions
from .effects import (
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
from .encryption.keyring_sync import Keys
from .encryption.secure_channel import Channel
from .encryption.sessions import Pair
from .hooks import Listener, Machine, Work
from .identity import Identity, member_id
from .internal_maps import InternalMaps
from .leave import Leave
from .member import (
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
from .members.address_discovery import AddressFrom, Roaming
from .members.anti_entropy import AntiEntropy
from .members.dissemination import Dissemination
from .members.membership import Membership
from .members.quorum import Expected, Quorum
from .members.reconnect import CommonPorts, Reconnect
from .members.suspicion import Case
from .members.tag_sync import TagSync, encoded
from .messaging.api import Messaging
from .operator_warnings import Troubles
from .outbox import Outbox
from .peer_context import Shared
from .persistence import Persistence
from .probing.coordinate_client import CoordinateClient
from .probing.port_unreachable import Refusals
from .probing.prober import Prober
from .random_streams import RandomStreams
from .rate_limit import RateLimiter
from .readiness import Admissions
from .replication.absences import Absences
from .replication.counter_rights import PAUSE, Rights
from .replication.expiry import Endings
from .replication.lanes import Lanes
from .replication.push_pull import Replication
from .replication.restore import WholeState
from .replication.succession import Succession
from .sharding.coordinator import Requests
from .sharding.placement import Placement
from .sharding.rebalancing import Shards
from .statistics import Histogram, Statistics
from .timers import Timers
from .timing import SECOND, Timing
from .wire.envelope import (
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
from .wire.messages import Join, Opened, decode_datagram, number_of
from .wire.version_1 import VERSION_1, Version1, is_notice

from .inbox import Inbox
from .messaging.broadcasts import Broadcasts

NAME_HOLDS = SECOND
"""The time after which users are told of a new name: so that they hear of the last."""


class IdentityChanges:
    """Updates every component that depends on this member's name or key."""

    def __init__(
        self,
        shared: Shared,
        *,
        name: str,
        hostname: str,
        entropy: Callable[[int], bytes],
        is_ready: Callable[[], bool],
        persistence: Persistence,
        inbox: Inbox,
        reconnect: Reconnect,
        quorum: Quorum,
        admissions: Admissions,
        broadcasts: Broadcasts,
        rights: Rights,
        services: Services,
    ) -> None:
        """A clone takes the configured `name`, or `hostname` if the original has that name."""
        self._membership = shared.membership
        self._timers = shared.timers.scope(IdentityChanges)
        self._outbox = shared.outbox
        self._troubles = shared.troubles
        self._name = name
        self._hostname = hostname
        self._entropy = entropy
        self._is_ready = is_ready
        self._persistence = persistence
        self._inbox = inbox
        self._reconnect = reconnect
        self._quorum = quorum
        self._admissions = admissions
        self._broadcasts = broadcasts
        self._rights = rights
        self._services = services

    def after_rename(self, kind: str, rival: Address, now: int) -> None:
        """This member has another name or key, because a process at this address has the former
        one; `kind` is what users are told.
        """
        self._inbox.renamed()
        self._persistence.rename(self._membership.me.name)
        self._quorum.renamed()
        if self._is_ready() or kind == "copied":  # others know what it sent
            self._broadcasts.renamed(now)
        self._admissions.renamed(now)

        def tell(now: int) -> None:  # where many start, names change soon
            self._troubles.tell(kind, now, rival, self._membership.me.name)

        self._timers.set(kind, now + NAME_HOLDS, tell)

    def reset_identity(self, original: Claim, now: int) -> None:
        """This process runs from a copy of the directory of the member `original`, which runs too:
        it becomes another member, with its own `name`, or with that of its `machine`.
        """
        membership = self._membership
        former = membership.me
        left = membership.identity.signed(former._replace(state=State.LEFT))
        if self._is_ready():
            self._rights.give_back(original)
        identity = Identity(self._persistence.begin_anew(self._entropy))
        own = self._name if self._name != original.name else self._hostname
        membership.rename(free_name(own, membership, original), now, identity)
        membership.apply(original, now)
        self._services.begin_anew()
        self.after_rename("copied", original.address, now)
        if former.name == original.name:
            # Others believe the later boot, which was ours: now the original goes above that.
            self._outbox.send_claim(original, left)
        self._reconnect.call(original)

