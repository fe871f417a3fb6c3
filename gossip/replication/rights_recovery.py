"""Recovers the bounded-counter rights of earlier processes of this data directory."""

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

from coterie.gossip.replication.stability import Stability

class RightsRecovery:
    """Decides when this process may become the heir of its predecessors."""

    def __init__(
        self,
        shared: Shared,
        *,
        persistence: Persistence,
        rights: Rights,
        stability: Stability,
        quorum: Quorum,
        copies: Copies,
        shares_directory: bool,
    ) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(RightsRecovery)
        self._persistence = persistence
        self._rights = rights
        self._stability = stability
        self._quorum = quorum
        self._copies = copies
        self._shares_directory = shares_directory

    @property
    def is_pending(self) -> bool:
        """Whether some rights of earlier processes have not been taken yet."""
        return "former rights" in self._timers or self._rights.is_busy

    def start(self) -> None:
        """Begin the recovery. Call this when the member becomes ready."""
        self._timers.set("former rights", 0, self._take_former_rights)

    def _take_former_rights(self, now: int) -> None:
        """Take the rights that earlier boots had. Those of a boot under another name have to wait
        until no expected member is missing: the directory may be a copy of that one's.
        """
        former, own = self._persistence.former_replicas(), list[str]()
        again = self._copies.in_doubt_until
        if now >= again:
            own = [replica for replica, name in former.items() if self._is_ours(name)]
            again = now + self._timing.probe_interval
        self._rights.adopt(own)
        if len(own) < len(former):
            self._timers.set("former rights", again, self._take_former_rights)
        elif former:
            self._timers.set("former replicas", now, self._forget_former_replicas)

    def _forget_former_replicas(self, now: int) -> None:
        """Forget the replicas of earlier boots once no transfer to them can still be in flight."""
        if self._rights.is_busy or not self._stability.has_heard_from_all(now):
            pause = PAUSE if self._rights.is_busy else self._timing.probe_interval
            self._timers.set("former replicas", now + pause, self._forget_former_replicas)
        else:
            self._persistence.forget_replicas(self._persistence.former_replicas())

    def _is_ours(self, name: str) -> bool:
        """Whether an earlier boot of this directory, under this name, was this member for sure."""
        if self._shares_directory or name == self._membership.me.name:
            return True
        known, key = self._membership.get(name), self._membership.me.key
        if (
            known is not None
            and known.key == key
            and (known.state is not State.LEFT or known.accuser)
        ):
            return False  # it may run; or its rights went to the member that made it leave
        return not self._quorum.view.missing

