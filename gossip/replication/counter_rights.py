"""Returns the rights of bounded counters to the cluster when the process that has them exits.

Each start of a node is a new replica, and only a replica with rights can decrement. So every exited
replica needs exactly one *heir*, which takes its rights, including any that are transferred to it
later:

* A member that leaves transfers its rights to its successor, and names the successor as its heir in
  an internal map.
* If it has no successor, because it crashed or was alone, its heir is the next process that starts
  from its data directory.
* The heir of a member that an operator forces to leave is the member at which the operator does so.
  If that member is no longer listed, its replica is unknown. The operator's member then takes the
  rights of all replicas that no listed member has, provided that no expected member is missing.

Rights that two heirs take can be spent twice. So a member that runs from a copy of another member's
directory takes none (`copies.py`), and returns what it took before it found out.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice

from coterie.crdt import BoundedCounter, CrdtError, Store
from coterie.crdt.expiry import TTL_MAX
from coterie.gossip.internal_maps import InternalMaps
from coterie.gossip.member import Claim, State, replica_name
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import MILLISECOND, SECOND

LOOKED_AT = 64
"""The maximum number of values that one step scans: about a millisecond."""

PAUSE = 10 * MILLISECOND

AT_ONCE = 4096
"""The maximum number of values that are scanned when the result is needed immediately."""


class Rights:
    """Passes this member's rights on, and takes the rights of the replicas whose heir it is."""

    def __init__(self, shared: Shared, store: Store, maps: InternalMaps) -> None:
        self._membership = shared.membership
        self._timers = shared.timers.scope(Rights)
        self._work = shared.work
        self._horizon = shared.timing.horizon
        self._store = store
        self._map = maps.open("heirs", self._on_heir)
        self._heirs: dict[str, str] = {}
        """The heir that each replica named when it left."""
        self._unread: dict[str, None] = {}
        """The entries of the map that have changed, or whose writers this member lags behind."""
        self._adopted: dict[str, bytes] = {}
        """The earlier replicas of this directory, and those of members that were forced to leave.
        Each of the latter has the key of its member."""
        self._inherited: set[str] = set()
        """All replicas whose heir this process is."""
        self._scan: Iterator[BoundedCounter | None] | None = None
        self._takes_unlisted = self._has_given = False
        self._recipient = ""
        """The replica to which this member passes all its rights: it may be in no list, and may not
        have written."""

    @property
    def is_busy(self) -> bool:
        """Whether there are rights to take."""
        return self._scan is not None or bool(self._store.changed_rights)

    # Giving.

    def has_counters(self) -> bool:
        """Return whether any bounded counter exists, or there are too many values to tell."""
        counters = self._store.every(BoundedCounter)
        return any(each is not None for each in islice(counters, AT_ONCE)) or any(
            True for _ in counters
        )

    def give(self) -> None:
        """Transfer all rights to another member without asking it, and take no more."""
        self.pass_on(None, self._membership.others())

    def pass_on(self, successor: Claim | None, others: Sequence[Claim]) -> bool:
        """Transfer all rights to `successor`, or else to one of `others`, and take no more.

        Returns:
            Whether the successor is now the heir of this replica.
        """
        recipient = successor or min(others, key=lambda other: other.name, default=None)
        if recipient is not None:
            self._transfer_all(recipient)
        self._has_given, self._scan, self._store.changed_rights = True, None, None
        if successor is None or not self.has_counters():
            return False
        ttl = min(self._horizon / SECOND, TTL_MAX)
        self._map.keep(self._store.replica, replica_name(successor.more), ttl)
        return True

    def give_back(self, original: Claim) -> None:
        """Return everything to the member of whose directory this one runs a copy."""
        self._adopted, self._takes_unlisted = {}, False
        self._update_inherited()
        self._transfer_all(original)

    def _transfer_all(self, recipient: Claim) -> None:
        if not recipient.more or self._store.frozen:
            return
        self._recipient = replica_name(recipient.more)
        counters = (each for each in self._store.every(BoundedCounter) if each is not None)
        with self._store.unlimited():
            for counter in islice(counters, AT_ONCE):
                self._inherit(counter)
                if counter.rights:
                    # If the recipient's total would overflow, the rights stay with this replica.
                    with suppress(CrdtError):
                        counter.transfer(counter.rights, self._recipient)

    # Taking.

    def adopt(self, replicas: Iterable[str]) -> None:
        """Become the heir of earlier replicas of this data directory."""
        self._adopted |= dict.fromkeys(replicas, b"")
        self._update_inherited()

    def take_from(self, gone: Claim) -> None:
        """Become the heir of a member that an operator has forced to leave."""
        if gone.more:
            self._adopted[replica_name(gone.more)] = gone.key
            self._update_inherited()

    def member_changed(self, name: str) -> None:
        """Stop being the heir of a member that was forced to leave, if it runs again."""
        claim = self._membership.get(name)
        if claim is not None and claim.state.running and claim.key in self._adopted.values():
            self._adopted = {r: key for r, key in self._adopted.items() if key != claim.key}
            self._update_inherited()

    def take_unlisted(self) -> None:
        """Take the rights of all replicas that no listed member has."""
        self._takes_unlisted = True
        self._begin_scan()

    def _on_heir(self, replica: str | bytes) -> None:
        if isinstance(replica, str):
            self._unread[replica] = None
            self._work.add("rights")

    def _update_inherited(self) -> None:
        """Find the replicas whose chain of heirs ends at this process."""
        named: dict[str, list[str]] = {}
        for replica, heir in self._heirs.items():
            named.setdefault(heir, []).append(replica)
        own = (self._store.replica, *self._adopted)
        left, inherited = [replica for replica in own if replica not in self._heirs], set[str]()
        while left:
            inherited.add(replica := left.pop())
            left += named.pop(replica, ())
        inherited.discard(self._store.replica)
        is_more, self._inherited = not inherited <= self._inherited, inherited
        if not inherited:
            self._store.changed_rights = None
        elif is_more:
            self._begin_scan()

    def _begin_scan(self) -> None:
        if not self._has_given:
            self._store.changed_rights = {}
            self._scan = self._store.every(BoundedCounter)
            self._work.add("rights")

    def settle(self, now: int) -> None:
        """Read the entries of the map that have changed, and take rights that have arrived."""
        if self._unread:
            self._read_heirs()
        if self.is_busy and "scan" not in self._timers:
            self._step(now)

    def _read_heirs(self) -> None:
        readable = [replica for replica in self._unread if self._map.is_caught_up(replica)]
        for replica in readable:
            del self._unread[replica]
            heir = self._map.kept(replica)
            if isinstance(heir, str):
                self._heirs[replica] = heir
            else:
                self._heirs.pop(replica, None)
        if readable:
            self._update_inherited()
        if self._unread:
            self._work.add("rights")

    def _step(self, now: int) -> None:
        """Take the rights in some counters, and schedule the next step."""
        store = self._store
        if store.frozen or not self.is_busy:
            return
        # A program may wait inside a batch, and sorting all keys at once would take too long.
        if not store.in_batch and not store.order.advance():
            counters = [*islice(self._scan or (), LOOKED_AT)]
            is_scanned = len(counters) < LOOKED_AT
            while store.changed_rights and len(counters) < 2 * LOOKED_AT:
                prefix, _ = store.changed_rights.popitem()
                counters.append(
                    BoundedCounter.over(store, prefix, (BoundedCounter.KIND, len(prefix)))
                )
            with store.unlimited():
                for counter in counters:
                    if counter is not None:
                        self._inherit(counter)
            if is_scanned:
                self._scan, self._takes_unlisted = None, False
        if self.is_busy:
            self._timers.set("scan", now + PAUSE, self._step)

    def _inherit(self, counter: BoundedCounter) -> None:
        exited = self._unlisted_in(counter) if self._takes_unlisted else ()
        for replica in (*sorted(self._inherited), *exited):
            counter.inherit(replica)

    # Questions.

    def are_left(self) -> bool:
        """Return whether there are rights that no listed member has, or too many values to tell."""
        counters = self._store.every(BoundedCounter)
        for counter in islice(counters, AT_ONCE):
            if counter is not None and any(map(counter.rights_of, self._unlisted_in(counter))):
                return True
        return any(True for _ in counters)

    def replica_of(self, name: str) -> str:
        """Return the replica of the member `name`, or raise `CrdtError` if no such member runs."""
        me, other = self._membership.me, self._membership.get(name)
        if name == me.name:
            return self._store.replica
        if other is not None and other.state.running and other.more:
            return replica_name(other.more)
        if name == self._recipient or name in self._listed() or self._store.context.last(name):
            return name  # a replica, as programs could name it before
        raise CrdtError(f"no running member is called {name!r}, so nothing was transferred")

    def _listed(self) -> dict[str, None]:
        """Return the replicas of the members that are listed and did not leave."""
        claims = (self._membership.me, *self._membership.claims())
        return {replica_name(c.more): None for c in claims if c.more and c.state is not State.LEFT}

    def _unlisted_in(self, counter: BoundedCounter) -> list[str]:
        listed = self._listed()
        return [replica for replica in counter.replicas() if replica not in listed]
