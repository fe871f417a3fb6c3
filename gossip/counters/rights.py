"""Returns the rights of bounded counters to the cluster when the process that holds them exits.

Every start of a node creates a new replica, and only a replica with rights can decrement. Each
exited replica therefore needs exactly one heir, which takes its rights, including any rights
transferred to the replica later:

* A member that leaves transfers its rights to its successor (`succession.py`), and names the
  successor as its heir in an internal map.
* If a member has no successor, because it crashed or was alone, its heir is the next process that
  starts from its data directory.
* If an operator forces a member to leave, the heir is the member that executes the command. If the
  removed member is no longer in the member table, its replica is unknown. The executing member then
  takes the rights of all replicas that belong to no listed member, provided that no expected member
  is missing.

In the last two cases, the heir adopts the replica without a record in the map. Rights taken by two
heirs could be spent twice. A member that runs from a clone of another member's directory therefore
takes no rights (see `gossip/lifecycle/clone_detection.py`), and returns any rights it took before
the clone was detected.

No index lists the counters in which a replica has rights. A process that becomes an heir therefore
scans all values of the store, a slice per timer callback. From then on, the store adds each bounded
counter that a merge changes to `queues.changed_rights`, so that the heir also takes the rights that
arrive later.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice

from coterie.crdt import BoundedCounter, CrdtError, Store
from coterie.crdt.core.expiry import MAX_TTL_SECONDS
from coterie.crdt.core.keys import encode_component, encode_key
from coterie.crdt.core.paths import leaf_type
from coterie.gossip.member import Claim, State, replica_name
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.support.internal_maps import InternalMaps
from coterie.gossip.timing import MILLISECOND, SECOND

MAX_SCANNED_VALUES_PER_SLICE = 64
"""Maximum number of values to scan in one slice, which takes about a millisecond."""

SCAN_INTERVAL_NS = 10 * MILLISECOND

MAX_BLOCKING_SCAN_VALUES = 4096
"""Maximum number of values to scan when the result is needed immediately."""

THIS_DIRECTORY = b""
"""Replaces the member key of an adopted replica that ran in this member's data directory."""


class CounterRights:
    """Hands off this member's rights, and takes the rights of the replicas it is heir to."""

    def __init__(self, shared: PeerContext, store: Store, maps: InternalMaps) -> None:
        self._membership = shared.membership
        self._timers = shared.timers.scope(CounterRights)
        self._work = shared.work
        self._horizon = shared.timing.horizon
        self._store = store
        self._map = maps.open("heirs", self._on_entry_changed, is_barrier=True)
        self._heirs: dict[str, str] = {}
        """The heir that each replica named when it left."""
        self._unread: dict[str, None] = {}
        """Map entries that have changed, or whose writers are ahead of this member."""
        self._adopted: dict[str, bytes] = {}
        """The replicas whose heir is this process without a record. Each maps to the key of the
        member that was forced to leave, or to `THIS_DIRECTORY`.
        """
        self._inherited: set[str] = set()
        """The other replicas whose chain of heirs ends at this process."""
        self._scan: Iterator[BoundedCounter | None] | None = None
        """The values that the running scan has not visited. None stands for any other type."""
        self._unlisted_prefixes: tuple[bytes, ...] = ()
        """The key prefixes under which the running scan also takes the rights of unlisted replicas,
        whose member has left or is not in the member table. An empty tuple matches no counter, and
        the prefix `b""` matches every counter.
        """
        self.has_handed_off = False
        """Whether this member is leaving, and takes no more rights."""
        self._recipient = ""
        """The replica that got this member's rights. It may be unlisted and have no writes."""

    @property
    def is_busy(self) -> bool:
        """Whether there are rights to take."""
        return self._scan is not None or bool(self._store.queues.changed_rights)

    # Handing off rights.

    def has_counters(self) -> bool:
        """Return True if a bounded counter exists, or if there are too many values to check."""
        # The store hides an expired counter before removing it. Such a counter needs an heir too,
        # because it becomes visible again if another member has extended its deadline.
        for index, key in enumerate(self._store.hidden.all_keys()):
            if index >= MAX_BLOCKING_SCAN_VALUES or leaf_type(key) is BoundedCounter:
                return True
        for index, counter in enumerate(self._store.values_of_type(BoundedCounter)):
            if index >= MAX_BLOCKING_SCAN_VALUES or counter is not None:
                return True
        return False

    def hand_off_to_any(self) -> None:
        """Transfer all rights to another member without its consent, and stop inheriting."""
        self.hand_off(None, self._membership.full_others(), ())

    def hand_off(
        self, successor: Claim | None, others: Sequence[Claim], previous_replicas: Sequence[str]
    ) -> bool:
        """Transfer all rights to `successor`, or else to one of `others`, and stop inheriting.

        Args:
            successor: The member that has agreed to inherit, if any.
            others: The members that can receive the rights otherwise.
            previous_replicas: The earlier replicas of this data directory. They are missing from
                `_adopted` if this member leaves before it is ready.

        Returns:
            Whether the successor is now the heir of this replica.
        """
        recipient = successor or min(others, key=lambda other: other.name, default=None)
        if recipient is not None:
            self._transfer_all(recipient)
        self.has_handed_off = True
        self._scan = None
        self._store.queues.disable_changed_rights()
        if successor is None or not self.has_counters():
            return False
        # The record lasts for the horizon.
        ttl = min(self._horizon / SECOND, MAX_TTL_SECONDS)
        # The earlier replicas of this directory get a record too, in case it is not used again.
        adopted = dict.fromkeys(previous_replicas, THIS_DIRECTORY) | self._adopted
        earlier = [
            name
            for name, key in adopted.items()
            if key == THIS_DIRECTORY and name not in self._heirs
        ]
        for replica in (self._store.replica, *earlier):
            self._map.put_essential(replica, replica_name(successor.extensions), ttl)
        return True

    def return_to_original(self, original: Claim) -> None:
        """Return all rights to `original`, the member whose data directory this process cloned."""
        self._adopted = {}
        self._unlisted_prefixes = ()
        self._update_inherited()
        self._transfer_all(original)

    def _transfer_all(self, recipient: Claim) -> None:
        """Give `recipient` this replica's rights in up to `MAX_BLOCKING_SCAN_VALUES` counters."""
        if not recipient.extensions or self._store.frozen:
            return
        self._recipient = replica_name(recipient.extensions)
        counters = (
            value for value in self._store.values_of_type(BoundedCounter) if value is not None
        )
        with self._store.unlimited():
            for counter in islice(counters, MAX_BLOCKING_SCAN_VALUES):
                self._inherit(counter)
                if counter.rights:
                    # If the recipient's total would overflow, the rights stay with this replica.
                    with suppress(CrdtError):
                        counter.transfer(counter.rights, self._recipient)

    # Inheriting rights.

    def adopt(self, replicas: Iterable[str]) -> None:
        """Become the heir of earlier replicas of this data directory."""
        self._adopted |= dict.fromkeys(replicas, THIS_DIRECTORY)
        self._update_inherited()

    def inherit_from(self, removed: Claim) -> None:
        """Become the heir of a member that an operator has forced to leave."""
        if removed.extensions:
            self._adopted[replica_name(removed.extensions)] = removed.key
            self._update_inherited()

    def on_member_changed(self, name: str) -> None:
        """Stop being the heir of a member that was forced to leave, if it runs again."""
        claim = self._membership.get(name)
        if claim is not None and claim.state.running and claim.key in self._adopted.values():
            adopted = self._adopted.items()
            self._adopted = {replica: key for replica, key in adopted if key != claim.key}
            self._update_inherited()

    def inherit_unlisted(self, names: Iterable[str] | None = None) -> None:
        """Take the rights of all replicas without a listed member, under `names` if given."""
        prefixes = [b""] if names is None else map(encode_component, map(encode_key, names))
        self._unlisted_prefixes += tuple(prefixes)
        self._begin_scan()

    def _on_entry_changed(self, replica: str | bytes) -> None:
        if isinstance(replica, str):
            self._unread[replica] = None
            self._work.add("rights")

    def _update_inherited(self) -> None:
        """Find the replicas whose chain of heirs ends at this process.

        If A names B as its heir, and B later names this process, both A and B are inherited. A
        new inherited replica starts a scan.
        """
        predecessors: dict[str, list[str]] = {}
        for replica, heir in self._heirs.items():
            predecessors.setdefault(heir, []).append(replica)
        own = (self._store.replica, *self._adopted)
        # A replica that has named an heir belongs to that heir, even if this process adopted it.
        pending = [replica for replica in own if replica not in self._heirs]
        inherited: set[str] = set()
        while pending:
            replica = pending.pop()
            inherited.add(replica)
            pending += predecessors.pop(replica, ())
        inherited.discard(self._store.replica)
        has_grown = not inherited.issubset(self._inherited)
        self._inherited = inherited
        if not inherited:
            self._store.queues.disable_changed_rights()
        elif has_grown:
            self._begin_scan()

    def _begin_scan(self) -> None:
        if not self.has_handed_off:
            self._store.queues.enable_changed_rights()
            self._scan = self._store.values_of_type(BoundedCounter)
            self._work.add("rights")

    def run_pending(self, now: int) -> None:
        """Process the map entries that have changed, and take any newly arrived rights."""
        if self._unread:
            self._read_heirs()
        if self.is_busy and "scan" not in self._timers:
            self._scan_slice(now)

    def _read_heirs(self) -> None:
        """Copy the changed map entries to `_heirs`, once this member has caught up with them.

        Suppose that A decrements a counter and then names this process as its heir. If this process
        took A's rights before the decrement arrived, those rights could be spent twice. An entry
        therefore stays unread until this member has everything that the entry's writer had seen.
        """
        readable = [replica for replica in self._unread if self._map.is_caught_up(replica)]
        for replica in readable:
            del self._unread[replica]
            heir = self._map.get_including_expired(replica)
            if isinstance(heir, str):
                self._heirs[replica] = heir
            else:
                self._heirs.pop(replica, None)
        if readable:
            self._update_inherited()
        if self._unread:
            self._work.add("rights")

    def _scan_slice(self, now: int) -> None:
        """Take the rights in the next slice of counters, and schedule the following slice."""
        store = self._store
        if store.frozen or not self.is_busy:
            return
        # Skip this slice if the application is suspended inside a batch. The scan also needs the
        # keys in order, and sorting them all at once would take too long. While many keys are
        # unsorted, `key_index.advance` uses the slice to sort some of them, and returns True.
        if not store.in_batch and not store.key_index.advance():
            counters = [*islice(self._scan or (), MAX_SCANNED_VALUES_PER_SLICE)]
            is_scanned = len(counters) < MAX_SCANNED_VALUES_PER_SLICE
            # Add the counters whose rights have changed since the scan began.
            while store.queues.changed_rights and len(counters) < 2 * MAX_SCANNED_VALUES_PER_SLICE:
                prefix, _ = store.queues.changed_rights.popitem()
                kind = BoundedCounter.KIND, len(prefix)
                counters.append(BoundedCounter.view_of(store, prefix, kind))
            with store.unlimited():
                for counter in counters:
                    if counter is not None:
                        previous = counter.rights
                        self._inherit(counter)
                        if self._membership.me.is_observer:
                            self._pass_on(counter, counter.rights - previous)
            if is_scanned:
                self._scan = None
                self._unlisted_prefixes = ()
        if self.is_busy:
            self._timers.set("scan", now + SCAN_INTERVAL_NS, self._scan_slice)

    def _inherit(self, counter: BoundedCounter) -> None:
        """Take the rights in `counter` of the inherited replicas, and of any unlisted replicas.

        Unlisted replicas are included only if the counter is under `_unlisted_prefixes`.
        """
        is_taking_unlisted = counter._prefix.startswith(self._unlisted_prefixes)
        exited = self._unlisted_in(counter) if is_taking_unlisted else ()
        # Both this set and the counter can grow with each restart, so visit the smaller of the two.
        inherited = self._inherited
        if self._store.count(counter._prefix) < len(inherited):
            inherited = inherited.intersection(counter.replicas())
        for replica in (*sorted(inherited), *exited):
            counter.inherit(replica)

    def _pass_on(self, counter: BoundedCounter, amount: int) -> None:
        """Give a full member the rights that an operator's command has taken at this observer."""
        others = self._membership.full_others()
        if amount > 0 and others:
            recipient = min(others, key=lambda other: (other.state, other.name))
            # If the recipient's total would overflow, the rights stay with this replica.
            with suppress(CrdtError):
                counter.transfer(amount, replica_name(recipient.extensions))

    # Queries.

    def has_orphaned_rights(self) -> bool:
        """Return True if an unlisted replica has rights, or there are too many values to check."""
        for index, counter in enumerate(self._store.values_of_type(BoundedCounter)):
            if index >= MAX_BLOCKING_SCAN_VALUES:
                return True
            if counter is not None and any(map(counter.rights_of, self._unlisted_in(counter))):
                return True
        return False

    def replica_of(self, name: str) -> str:
        """Return the replica of the member `name`, or raise `CrdtError` if no such member runs."""
        if name == self._membership.me.name:
            return self._store.replica
        other = self._membership.get(name)
        if other is not None and other.state.running and other.extensions:
            return replica_name(other.extensions)
        if name == self._recipient or name in self._listed() or self._store.context.last(name):
            # For backward compatibility, applications may also name a replica directly.
            return name
        raise CrdtError(f"cannot transfer rights: no running member is named {name!r}")

    def _listed(self) -> set[str]:
        """Return the replicas of the members that are listed and did not leave."""
        claims = (self._membership.me, *self._membership.claims())
        remaining = (claim for claim in claims if claim.state is not State.LEFT)
        return {replica_name(claim.extensions) for claim in remaining if claim.extensions}

    def _unlisted_in(self, counter: BoundedCounter) -> list[str]:
        listed = self._listed()
        return [replica for replica in counter.replicas() if replica not in listed]
