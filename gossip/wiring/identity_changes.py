"""Gives a running member a new name or a new key, after a name conflict or when it is a clone.

A member that chose its name automatically takes another name if another process has the same one.

A clone has the identity key of the original member, so it generates a new key. The clone also gives
up the rights that came with the copied data directory. Otherwise both processes could spend the
same rights.
"""

from collections.abc import Callable

from coterie.gossip.coordination.services import ServiceCatalog
from coterie.gossip.counters.rights import CounterRights
from coterie.gossip.effects import WarningKind
from coterie.gossip.identity import Identity
from coterie.gossip.inbound.inbox import Inbox
from coterie.gossip.lifecycle.auto_naming import free_name
from coterie.gossip.lifecycle.readiness import ReadinessCheck
from coterie.gossip.member import Address, Claim, State
from coterie.gossip.members.quorum import Quorum
from coterie.gossip.members.reconnect import Reconnect
from coterie.gossip.messaging.broadcasts import Broadcasts
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.persistence import Persistence
from coterie.gossip.timing import SECOND

RENAME_WARNING_DELAY_NS = SECOND
"""Delay before a rename is reported. When many members start together, a name can change several
times, and only the final name should be reported.
"""


class IdentityChanges:
    """Updates every component that depends on this member's name or key."""

    def __init__(
        self,
        shared: PeerContext,
        *,
        name: str,
        hostname: str,
        entropy: Callable[[int], bytes],
        persistence: Persistence,
        inbox: Inbox,
        reconnect: Reconnect,
        quorum: Quorum,
        readiness_check: ReadinessCheck,
        broadcasts: Broadcasts,
        rights: CounterRights,
        services: ServiceCatalog,
    ) -> None:
        """Store the components.

        A clone derives its new name from `name`, or from `hostname` if the original has `name`.
        """
        self._membership = shared.membership
        self._timers = shared.timers.scope(IdentityChanges)
        self._outbox = shared.outbox
        self._warnings = shared.warnings
        self._name = name
        self._hostname = hostname
        self._entropy = entropy
        self._shared = shared
        self._persistence = persistence
        self._inbox = inbox
        self._reconnect = reconnect
        self._quorum = quorum
        self._readiness_check = readiness_check
        self._broadcasts = broadcasts
        self._rights = rights
        self._services = services

    def after_rename(
        self, kind: WarningKind, rival: Address | None, now: int, *, has_new_name: bool = True
    ) -> None:
        """Notify the components of a new name or key, and warn of any conflict with `rival`."""
        self._inbox.on_renamed()
        self._persistence.rename(self._membership.me.name)
        self._quorum.expect_self()
        # Other members may have received events under the previous name. Under the same name,
        # the events are sent again, as after any change of the epoch.
        if has_new_name and (self._shared.has_caught_up or kind == "cloned"):
            self._broadcasts.on_renamed(now)
        self._readiness_check.on_renamed(now)
        if rival is None:
            return

        def warn(now: int) -> None:
            self._warnings.warn(kind, now, rival, self._membership.me.name)

        self._timers.set(kind, now + RENAME_WARNING_DELAY_NS, warn)

    def reset_identity(self, original: Claim, now: int) -> None:
        """Turn this process, a clone of the running member `original`, into a new member."""
        membership = self._membership
        previous = membership.me
        leave_claim = membership.identity.signed(previous._replace(state=State.LEFT))
        if self._shared.has_caught_up:
            self._rights.return_to_original(original)
        identity = Identity(self._persistence.reset_identity(self._entropy))
        base_name = self._name if self._name != original.name else self._hostname
        membership.rename(free_name(base_name, membership, original), now, identity)
        membership.apply(original, now)
        self._services.reset_provider_id()
        has_new_name = membership.me.name != previous.name
        self.after_rename("cloned", original.address, now, has_new_name=has_new_name)
        if previous.name == original.name:
            # The cluster has adopted the clone's higher epoch for this name. Send the original a
            # claim that this epoch has left, so it refutes with a still higher epoch.
            self._outbox.send_claim(original, leave_claim)
        self._reconnect.send_join(original)
