"""The output of a `Peer`: what its driver has to do, and what its users are told."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, NamedTuple

from .member import Address, Member


class Transmit(NamedTuple):
    """Send this datagram there; it may get lost."""

    datagram: bytes
    destination: Address


class CallAgain(Transmit):
    """A `Transmit` that calls a join address again. A driver sends it from a fresh port as well,
    and hands in what arrives there with `aside`: a balancer in between may translate each port to
    one member, for as long as it is used, and that member may be gone.
    """

    __slots__ = ()


class Straight(Transmit):
    """A `Transmit` to this very address, whichever one its member is reached at otherwise."""

    __slots__ = ()


transmit: Callable[[tuple[bytes, Address]], Transmit] = partial(tuple.__new__, Transmit)
"""The constructor of `Transmit`, without a call in Python around it: it runs for every datagram."""


@dataclass(frozen=True, slots=True)
class Persist:
    """Save these records, all together or not at all; None deletes a key."""

    records: tuple[tuple[bytes, bytes | None], ...]
    tells: bool = False
    """Whether `Peer.saved` is to be called when that is done, once for each such effect."""


@dataclass(frozen=True, slots=True)
class MemberEvent:
    """An event about a member, for users."""

    member: Member


class MemberJoined(MemberEvent):
    """A member is new, or back after it left, or restarted."""

    __slots__ = ()


class MemberSuspected(MemberEvent):
    """A member did not answer a probe; it has some time to refute."""

    __slots__ = ()


class MemberRecovered(MemberEvent):
    """A suspected or failed member runs after all."""

    __slots__ = ()


class MemberFailed(MemberEvent):
    """A member neither answered nor refuted, and is taken for failed."""

    __slots__ = ()


class MemberLeft(MemberEvent):
    """A member left, or was made to leave."""

    __slots__ = ()


class MemberUpdated(MemberEvent):
    """A member has other tags or another address."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class NameConflict(MemberEvent):
    """Another process uses our name, or our key. Both are told, at most once in ten seconds;
    neither is shut down, and other members go on seeing the same one of them.
    """

    rival: Address
    """The address of the other process."""


QuorumState = Literal["majority", "minority", "unknown"]


@dataclass(frozen=True, slots=True)
class QuorumView:
    """Whether most of the expected members run; see `gossip/members/quorum.py`."""

    state: QuorumState
    """The state that has held for long enough."""

    present: int
    """The number of expected members that run now, this one included."""

    expected: int
    """The number of expected members."""

    missing: tuple[str, ...] = field(default=(), compare=False)
    """The names of the expected members that do not run. Not compared, so that a view equals one
    that a program made of the three others."""


@dataclass(frozen=True, slots=True)
class Readiness:
    """Whether a member that has started can be relied on; see `gossip/readiness.py`."""

    ready: bool
    reason: str
    """Why it is not, or that it is alone; else empty."""


@dataclass(frozen=True, slots=True)
class Trouble:
    """Something is wrong that an operator can mend. Each is told once, and then seldom."""

    kind: str
    """`unread`: the process at `address` cannot read what we send. `unreadable`: we cannot read
    what it sends. `elsewhere`: as `unread`, but it may be of another cluster, and ours has been
    silent at that host. `version`: it speaks an older version. `not admitted`: `member` counts
    another process with the name of this one. `unreached`: `member` does not reach this one at
    `address`, which it announces. `alone`: no other member answered. `closed`: members were
    expelled on both sides of a partition. `secret lost`: a secret does not count that was added
    here. `outdated`: the one in the settings was removed. `last holder`: this member
    leaves, and no other one holds all of its data. `renamed`: this member has taken the name
    `member`, because the process at `address` has the one that it had. `copied`: the process at
    `address` has the key of this member's data directory, so this one is a new member now, called
    `member`.
    """
    address: Address | None = None
    member: str = ""


@dataclass(frozen=True, slots=True)
class QuorumChanged:
    """The quorum view has changed to another state, which has held for a while."""

    view: QuorumView


class QueryId(NamedTuple):
    """Names a query: the asker, its boot, and the number of the query."""

    asker: str
    boot: int
    number: int


@dataclass(frozen=True, slots=True)
class UserEvent:
    """A `broadcast` of a member, delivered in the order in which that member made them."""

    origin: str
    topic: str
    payload: Any
    sequence: int
    """Greater than that of the event before; one in several parts takes as many numbers."""
    boot: int
    size: int = field(default=0, compare=False, repr=False)
    """The bytes of the payload as it travelled."""


@dataclass(frozen=True, slots=True)
class UserEventsLost:
    """The next events of this origin are lost, `missed` at most; later ones follow.

    The number counts broadcasts and queries alike, whether a query was meant for us or not, and
    each part of a large one. Where the origin is gone and never said where its events begin for us,
    it counts events from before that as well.
    """

    origin: str
    missed: int


@dataclass(frozen=True, slots=True)
class QueryAsked:
    """A query arrived; answer it with `Peer.answer(id, …)`, or `Peer.decline(id, …)`."""

    id: QueryId
    topic: str
    payload: Any
    timeout: int
    """The time to answer, in nanoseconds."""


@dataclass(frozen=True, slots=True)
class QueryAnswered:
    """A member answered our query of this number."""

    query: int
    responder: str
    payload: Any


@dataclass(frozen=True, slots=True)
class QueryDone:
    """Our query of this number is over: all selected members have answered, or its time is up."""

    query: int
    silent: tuple[str, ...]
    """The selected members that did not answer."""


UserEffect = UserEvent | UserEventsLost | QueryAsked | QueryAnswered | QueryDone

Effect = Transmit | Persist | MemberEvent | QuorumChanged | Trouble | UserEffect
