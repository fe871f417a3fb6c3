"""Gives a running member a new name or a new key, after a name conflict or when it is a clone."""

from __future__ import annotations

from collections.abc import Callable

from .auto_naming import free_name
from .coordination.services import Services
from .identity import Identity
from .inbox import Inbox
from .member import (
    Address,
    Claim,
    State,
)
from .members.quorum import Quorum
from .members.reconnect import Reconnect
from .messaging.broadcasts import Broadcasts
from .peer_context import Shared
from .persistence import Persistence
from .readiness import Admissions
from .replication.counter_rights import Rights
from .timing import SECOND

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
