"""What a protocol machine tells of, and others act on that are made after it."""

from __future__ import annotations

from typing import Literal, Protocol

from .effects import MemberEvent
from .member import Address, Claim

Machine = Literal[
    "presence",
    "elections",
    "counts",
    "services",
    "news",
    "tags",
    "absences",
    "lanes",
    "rights",
    "admission",
    "quorum",
    "shards",
]
"""A machine that may have something to do at the end of a call."""

Work = set[Machine]
"""The machines that have. Each adds its own name; `Peer` lets them work, always in one order."""

OF_MEMBERS: frozenset[Machine] = frozenset(
    {"presence", "elections", "services", "news", "tags", "shards"}
)
"""The machines that have something to do when the member table has changed."""


class Listener(Protocol):
    """Hears of what concerns several machines."""

    def member_changed(self, event: MemberEvent) -> None:
        """Users are to get this event."""

    def has_left(self, gone: Claim) -> None:
        """A member left, or was made to leave, also when users get no event."""

    def is_forgotten(self, name: str) -> None:
        """A member is not listed any more."""

    def is_suspected(self, now: int) -> None:
        """A suspicion began."""

    def is_contested(self, known: Claim, claim: Claim, now: int) -> None:
        """Another key claims the name of a `known` member."""

    def has_rival(self, rival: Claim, now: int) -> bool:
        """Another process has our name, by the word of a third one. True when we have taken another
        name.
        """

    def has_our_key(self, other: Claim, now: int) -> None:
        """Another process runs with our key, or did a moment ago, by the word of any member."""

    def has_called(self, datagram: bytes, missing: Claim) -> None:
        """This datagram calls a failed member, whose host may refuse it."""

    def we_are_ready(self) -> None:
        """All that other members hold is here."""

    def more_after_failure(self, now: int) -> bytes:
        """What our claim ends with, now that we refute that we have failed."""

    def we_are_renamed(self, rival: Address, now: int) -> None:
        """We have another name, because a process at this address has the former one."""

    def we_have_left(self) -> None:
        """This member has left."""
