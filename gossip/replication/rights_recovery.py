"""Recovers the bounded-counter rights of earlier processes of this data directory."""

from __future__ import annotations

from coterie.gossip.clone_detection import Copies
from coterie.gossip.member import (
    State,
)
from coterie.gossip.members.quorum import Quorum
from coterie.gossip.peer_context import Shared
from coterie.gossip.persistence import Persistence
from coterie.gossip.replication.counter_rights import PAUSE, Rights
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
