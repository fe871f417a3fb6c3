"""The names that `coterie.gossip` exports."""

from coterie.crdt import CausalContext
from coterie.gossip.diagnostics.statistics import Statistics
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
