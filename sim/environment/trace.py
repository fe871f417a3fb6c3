"""The trace of a run, and its hash: equal hashes mean that two runs were equal, event by event.

Every event adds a record to a running BLAKE2b: its time, kind, node, peer and payload. Only events
are recorded: reading the state, or splitting one `run` into two, leaves no trace.
"""

from __future__ import annotations

from enum import IntEnum
from hashlib import blake2b
from struct import Struct
from typing import NamedTuple, Self

_RECORD = Struct("<qBiiI")

NOBODY = -1
"""Stands for "no node" and "no peer" in a record."""


class Kind(IntEnum):
    """What happened. The numbers are part of the hash: a new kind goes to the end.

    The words are what a timeline says of a kind; one without words is told by its name, with what
    the record carries.
    """

    words: str

    def __new__(cls, number: int, words: str = "") -> Self:
        """One kind, which is its number."""
        kind = int.__new__(cls, number)
        kind._value_ = number
        kind.words = words
        return kind

    START = 1, "starts"
    WAKE = 2, "wakes"
    WRITE = 3, "its user writes"
    DELIVER = 4
    """A datagram reached a process."""
    LOSE = 5
    """The network lost a datagram, by chance, by a cut, or because no host has its address."""
    REFUSE = 6
    """A datagram reached a host that is up and has no process for it."""
    VANISH = 7
    """A datagram reached a host without power, or a socket buffer that was full."""
    PERSIST = 8, "saves records"
    MEMBER = 9
    """A member told its user something about another."""
    LEAVE = 10, "leaves"
    LEFT = 11, "has left"
    CRASH = 12, "crashed"
    POWER_LOSS = 13, "crashed (power)"
    PAUSE = 14, "paused"
    RESUME = 15, "goes on"
    SKEW = 16
    PARTITION = 17
    HEAL = 18, "the partition heals"
    LINK = 19
    CUT = 20
    MEND = 21
    """One cut was healed, alone."""
    REBIND = 22
    """A NAT gave a host another address."""
    DRIFT = 23
    JUMP = 24
    SLOW = 25
    DISK = 26
    """A disk became worse, or better."""
    ROT = 27
    RESTORE = 28
    """A disk was replaced by a copy of what it, or another, once held."""
    HALT = 29
    """A process ended because it could not save its state."""
    UNFIT = 30
    """A process could not start from what it found on its disk."""
    SAY = 31
    """A user broadcast something."""
    HEAR = 32
    """A member told its user what another user said."""
    BOUNCE = 33, "hears that no process is there"
    """A process is told that a host had none for a datagram that came from its address."""
    SWAP = 34
    """Two hosts exchanged their disks."""


class Record(NamedTuple):
    """One event, as it is kept for a timeline, a report or a comparison of two runs."""

    at: int
    kind: Kind
    node: int
    peer: int
    payload: bytes
    cause: int
    """The place in the log of the event that caused it: for a datagram that arrives, the event in
    which it was sent; -1 for none."""


class Trace:
    """The running hash of all events so far; and the events themselves, when they are kept."""

    def __init__(self, *, keep: bool = False) -> None:
        self._hash = blake2b(digest_size=16, person=b"coterie.trace")
        self.length = 0
        self.log: list[Record] | None = [] if keep else None

    def record(
        self,
        at: int,
        kind: Kind,
        node: int = NOBODY,
        peer: int = NOBODY,
        payload: bytes = b"",
        cause: int = NOBODY,
    ) -> int:
        """Add one event; returns its place in the log. The hash leaves out the cause."""
        self._hash.update(_RECORD.pack(at, kind, node, peer, len(payload)) + payload)
        if self.log is not None:
            self.log.append(Record(at, kind, node, peer, payload, cause))
        self.length += 1
        return self.length - 1

    def hexdigest(self) -> str:
        """The hash of all events so far."""
        return self._hash.hexdigest()
