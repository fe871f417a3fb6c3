"""Tells members that join later about the failed members that have no data directory.

Such a member may only be partitioned, and may return with a put that is older than a delete. The
members that saw it fail retain their tombstones, but a table sync does not include failed members.
A new member would therefore collect the tombstones at once, and accept the put. Members with a data
directory are covered by `absences.py` instead.
"""

from coterie.crdt import Store
from coterie.crdt.core.values import Value
from coterie.gossip.clock.cluster_clock import ClusterClock
from coterie.gossip.member import FAILED, LEFT, Claim, has_disk
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.support.internal_maps import InternalMaps
from coterie.gossip.timing import SECOND

from .absences import is_publisher

EXITED_MEMBER_WAIT_NS = 600 * SECOND
"""How long to wait for a failed member without a data directory whose process appears to have
exited, or that this member has never met. A firewall that rejects datagrams looks like an exit, and
the member behind it may be alive.
"""


class FailureNotices:
    """Publishes the failures of diskless members in an internal map, and reads the notices."""

    def __init__(
        self, shared: PeerContext, store: Store, maps: InternalMaps, clock: ClusterClock
    ) -> None:
        self._clock = clock
        self._store = store
        self._shared = shared
        self._membership = shared.membership
        self._maps = maps
        self._map = maps.open("failed", self._on_notice)
        self._names: dict[str, None] = {}
        """The members that have a notice."""
        self.unpublished: dict[str, None] = {}
        """The members whose notices may have to be written or removed."""

    def unlisted(self) -> list[str]:
        """Return the failed members that are known only from failure notices."""
        names = [name for name in self._names if self._is_unlisted(name)]
        # A notice that has expired still counts while the local clock may be wrong.
        return [name for name in names if name in self._map or not self._clock.is_confirmed]

    def version(self, name: str) -> tuple[int, ...]:
        """Return the epoch and the incarnation in the notice of `name`, or an empty tuple."""
        return _parse(self._map.get_including_expired(name)) if name in self._names else ()

    def dismiss(self, name: str) -> bool:
        """Remove the notice of an unlisted member, and return whether a notice existed."""
        if name not in self._names or not self._is_unlisted(name):
            return False
        return self._store.remove([self._map.store_key(name)])

    def _is_unlisted(self, name: str) -> bool:
        """Return whether the member table lacks the failed process in the notice of `name`."""
        claim = self._membership.get(name)
        if claim is None:
            return True
        # The member may have left, and then restarted and failed unseen.
        return claim.state is LEFT and self.version(name) > (claim.epoch, claim.incarnation)

    def _on_notice(self, name: str | bytes) -> None:
        if not isinstance(name, str):
            return
        if self._map.get_including_expired(name) is not None:
            self._names[name] = None
            self.on_member_changed(name)
        else:
            self._names.pop(name, None)

    def on_member_changed(self, name: str) -> None:
        """Schedule an update of the notice after the claim about a member has changed."""
        claim = self._membership.get(name)
        if claim is not None and (name in self._names or _needs_notice(claim)):
            self.unpublished[name] = None
        else:
            self.unpublished.pop(name, None)

    def publish(self) -> None:
        """Write the notices of failed members, and remove outdated notices."""
        if not self._shared.has_caught_up or not self._maps.may_write:
            return
        names, self.unpublished = self.unpublished, {}
        if not is_publisher(self._membership):
            return
        ttl = min(EXITED_MEMBER_WAIT_NS, self._shared.timing.horizon) / SECOND
        for claim in filter(None, map(self._membership.get, names)):
            published = _parse(self._map.get_including_expired(claim.name))
            version = claim.epoch, claim.incarnation
            if _needs_notice(claim) and published < version:
                self._map.put_essential(claim.name, list(version), ttl)
            elif published < version or (published == version and claim.state is LEFT):
                self._store.remove([self._map.store_key(claim.name)])


def _needs_notice(claim: Claim) -> bool:
    return claim.state is FAILED and not has_disk(claim.extensions) and not claim.is_observer


def _parse(notice: Value) -> tuple[int, ...]:
    """Return the epoch and the incarnation in `notice`, or an empty tuple if it is malformed."""
    match notice:
        case [int(epoch), int(incarnation), *_]:
            return epoch, incarnation
    return ()
