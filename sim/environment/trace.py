"""The event trace of a run. Two runs with the same trace hash are identical, event by event.

Each event adds its time, kind, node, peer and payload to a running BLAKE2b hash. Only events are
recorded, so reading state or splitting a `run` call in two does not affect the hash.
"""

from enum import IntEnum
from hashlib import blake2b
from struct import Struct
from typing import NamedTuple, Self

from coterie.gossip import MemberEvent

_RECORD = Struct("<qBiiI")

NO_INDEX = -1
"""The placeholder for a missing node, peer or cause in a record."""


class Kind(IntEnum):
    """The type of a trace event. The numbers are hashed, so new kinds must go at the end.

    Timelines show a kind's `description`, or else its name followed by the record's payload.
    """

    description: str

    def __new__(cls, number: int, description: str = "") -> Self:
        """Create a member whose value is `number`."""
        kind = int.__new__(cls, number)
        kind._value_ = number
        kind.description = description
        return kind

    START = 1, "starts"
    WAKE = 2, "wakes"
    WRITE = 3, "local write"
    DELIVER = 4
    """A datagram reached a process."""
    LOSE = 5
    """A datagram was lost to a fault or a cut, or because no host has the destination address."""
    REFUSE = 6
    """A datagram reached a host that is up but has no process."""
    VANISH = 7
    """A datagram reached a host that has no power or whose socket buffer is full."""
    PERSIST = 8, "saves records"
    MEMBER = 9
    """A member reported a membership event to its application."""
    LEAVE = 10, "leaves"
    LEFT = 11, "has left"
    CRASH = 12, "crashed"
    POWER_LOSS = 13, "crashed (power)"
    PAUSE = 14, "paused"
    RESUME = 15, "resumed"
    SKEW = 16
    PARTITION = 17
    HEAL = 18, "the partition heals"
    LINK = 19
    CUT = 20
    MEND = 21
    """A single cut was healed."""
    REBIND = 22
    """A NAT assigned a new address to a host."""
    DRIFT = 23
    JUMP = 24
    SLOW = 25
    DISK = 26
    """The fault settings of a disk changed."""
    ROT = 27
    RESTORE = 28
    """A disk was restored from a snapshot."""
    HALT = 29
    """A process stopped because it could not save its state."""
    UNFIT = 30
    """A process could not start from the records on its disk."""
    SAY = 31
    """An application or an operator performed an action, such as a broadcast."""
    HEAR = 32
    """A member delivered a user event, a query or a response to its application."""
    BOUNCE = 33, "receives ICMP port unreachable"
    """A process received an ICMP error for a datagram sent from its address."""
    SWAP = 34
    """Two hosts exchanged their disks."""


class Record(NamedTuple):
    """An event, as retained for timelines, reports and trace diffs."""

    at: int
    kind: Kind
    node: int
    peer: int
    payload: bytes
    cause: int
    """The log index of the event that caused this event, or -1. The cause of a datagram's arrival
    is the event during which the datagram was sent.
    """


def member_event_payload(event: MemberEvent) -> bytes:
    """Return the payload of a `Kind.MEMBER` record: type, member name, state and incarnation."""
    member = event.member
    return f"{type(event).__name__} {member.name} {member.state} {member.incarnation}".encode()


class Trace:
    """The running hash of all events. With `keep`, the events are also retained in `log`."""

    def __init__(self, *, keep: bool = False) -> None:
        self._hash = blake2b(digest_size=16, person=b"coterie.trace")
        self.length = 0
        self.log: list[Record] | None = [] if keep else None

    def record(
        self,
        at: int,
        kind: Kind,
        node: int = NO_INDEX,
        peer: int = NO_INDEX,
        payload: bytes = b"",
        cause: int = NO_INDEX,
    ) -> int:
        """Add an event and return its log index. `cause` is not included in the hash."""
        self._hash.update(_RECORD.pack(at, kind, node, peer, len(payload)) + payload)
        if self.log is not None:
            self.log.append(Record(at, kind, node, peer, payload, cause))
        self.length += 1
        return self.length - 1

    def hexdigest(self) -> str:
        """Return the hash of all events so far."""
        return self._hash.hexdigest()
