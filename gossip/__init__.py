"""Cluster membership and replicated data: the protocol of one member, without I/O.

`Peer` is a whole member as a state machine. It is driven like this, by the node as by the
simulator:

1. Wait for a datagram, a local write (`on_write`), or `next_wake`.
2. Make one call: `receive(datagram, source, now)`, or `wake(now)`.
3. Take `effects()` and perform each, in order.
4. Read `next_wake`, and begin again.

A driver that learns that a host refused a datagram, as sockets on Linux do, calls `refused(quoted,
now)` in place of `receive`; one that learns from its system that another member's process has ended
calls `ended(replica, now)`. It hands in all datagrams that have arrived before it calls `wake`: an
answer in the socket counts, however late it is read.

`now` is integer nanoseconds of a monotonic clock. Waking late is fine, waking early is harmless.

A datagram is opened and decoded (`wire`), and each message is dispatched (`dispatch`) to a protocol
machine: `members` has the member table, suspicions, dissemination and reconnection; `probing` the
failure detector and coordinates; `data` the replication of values; `users` broadcasts and queries.
`outbox` packs their messages into datagrams, with claims and events beside them.
`docs/protocol.md` says what members do, and why.
"""

from coterie.crdt import CausalContext
from coterie.gossip.effects import (
    Effect,
    MemberEvent,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberRecovered,
    MemberSuspected,
    MemberUpdated,
    NameConflict,
    Persist,
    QueryAnswered,
    QueryAsked,
    QueryDone,
    QueryId,
    QuorumChanged,
    QuorumView,
    Transmit,
    UserEffect,
    UserEvent,
    UserEventsLost,
)
from coterie.gossip.member import Address, Member
from coterie.gossip.members.suspicion import Case
from coterie.gossip.messaging.broadcasts import TooManyEvents
from coterie.gossip.peer import Peer
from coterie.gossip.statistics import Statistics
from coterie.gossip.timing import Timing
from coterie.gossip.wire.query_filter import Where, where

__all__ = [
    "Address",
    "Case",
    "CausalContext",
    "Effect",
    "Member",
    "MemberEvent",
    "MemberFailed",
    "MemberJoined",
    "MemberLeft",
    "MemberRecovered",
    "MemberSuspected",
    "MemberUpdated",
    "NameConflict",
    "Peer",
    "Persist",
    "QueryAnswered",
    "QueryAsked",
    "QueryDone",
    "QueryId",
    "QuorumChanged",
    "QuorumView",
    "Statistics",
    "Timing",
    "TooManyEvents",
    "Transmit",
    "UserEffect",
    "UserEvent",
    "UserEventsLost",
    "Where",
    "where",
]
