"""Callbacks that let a protocol component notify components that are constructed after it."""

from __future__ import annotations

from typing import Literal, Protocol

from .effects import MemberEvent
from .member import Address, Claim

ComponentName = Literal[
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
"""The name of a component that can defer work to the end of the current `Peer` call."""

Work = set[ComponentName]
"""The components with deferred work. Each adds its own name, and `Peer` runs them in fixed
order.
"""

OF_MEMBERS: frozenset[ComponentName] = frozenset(
    {"presence", "elections", "services", "news", "tags", "shards"}
)
"""The components that have work to do after any change to the member table."""


class Listener(Protocol):
    """Notifications that concern several components. `Peer` supplies the implementation."""

    def member_changed(self, event: MemberEvent) -> None:
        """Deliver a membership event to the application and to the components."""

    def has_left(self, gone: Claim) -> None:
        """Handle a member that left or was forced to leave, even if no event is emitted for it."""

    def is_forgotten(self, name: str) -> None:
        """Handle the removal of the member `name` from the member table."""

    def is_suspected(self, now: int) -> None:
        """Handle the start of a suspicion."""

    def is_contested(self, known: Claim, claim: Claim, now: int) -> None:
        """Handle a `claim` that uses the name of the `known` member with a different key."""

    def has_rival(self, rival: Claim, now: int) -> bool:
        """Handle a second-hand report that another process uses this member's name.

        Return True if this member renamed itself as a result.
        """

    def has_our_key(self, other: Claim, now: int) -> None:
        """Handle a report that another process uses, or recently used, this member's key."""

    def has_called(self, datagram: bytes, missing: Claim) -> None:
        """Handle a join request sent to a failed member, which may trigger an ICMP error."""

    def we_are_ready(self) -> None:
        """Handle this member becoming ready: it has caught up with the other members."""

    def more_after_failure(self, now: int) -> bytes:
        """Return the `Claim.more` to use when this member refutes a failure declaration."""

    def we_are_renamed(self, rival: Address, now: int) -> None:
        """Handle this member's rename after a name conflict with the process at `rival`."""

    def we_have_left(self) -> None:
        """Handle the completion of this member's leave."""
