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

A member with a data directory only lends its rights. The loan follows the rights from heir to heir,
until `rights_return.py` gives them back.

No index lists the counters in which a replica has rights. A process that becomes an heir therefore
scans all values of the store, a slice per timer callback. The store also adds each bounded counter
that a merge changes to `queues.changed_rights`, for the rights and loans that arrive later.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice

from coterie.crdt import BoundedCounter, CrdtError, Store
from coterie.crdt.core.expiry import MAX_TTL_SECONDS
from coterie.crdt.core.keys import encode_component, encode_key
from coterie.crdt.core.paths import leaf_type
from coterie.gossip.counters.return_wait import ReturnWait
from coterie.gossip.counters.rights_return import RightsReturn
from coterie.gossip.identity import directory_id
from coterie.gossip.member import Claim, State, has_disk, replica_name
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.rpc import Rpc
from coterie.gossip.support.internal_maps import InternalMaps
from coterie.gossip.timing import MILLISECOND, SECOND

MAX_SCANNED_VALUES_PER_SLICE = 64
"""Maximum number of values to scan in one slice, which takes about a millisecond."""

SCAN_INTERVAL_NS = 10 * MILLISECOND

MAX_BLOCKING_SCAN_VALUES = 4096
"""Maximum number of values to scan when the result is needed immediately."""

OWNER_SUFFIX = " owner"
"""Follows a replica in the key of the map entry that names the replica's data directory."""

THIS_DIRECTORY = b""
"""Replaces the member key of an adopted replica that ran in this member's data directory."""


class CounterRights:
    """Hands off this member's rights, and takes the rights of the replicas it is heir to."""

    def __init__(
        self,
        shared: PeerContext,
        store: Store,
        maps: InternalMaps,
        rpc: Rpc,
        when_saved: Callable[[Callable[[int], None], int], None],
    ) -> None:
        self._membership = shared.membership
        self._timers = shared.timers.scope(CounterRights)
        self._work = shared.work
        self._horizon = shared.timing.horizon
        self._store = store
        self._maps = maps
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
        self.awaited_counters: set[bytes] = set()
        """The prefixes of the counters in which rights are promised to an adopted replica."""
        self.returns = RightsReturn(shared, rpc, self._revisit, when_saved)
        self.return_wait = ReturnWait(shared)
        store.queues.enable_changed_rights()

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
        # A member that has named an heir is exiting, and that heir may be this member.
        staying = [
            other for other in others if not self._map.versions(replica_name(other.extensions))
        ]
        recipient = successor or min(staying, key=lambda other: other.name, default=None)
        me = self._membership.me
        owner = directory_id(me.key) if has_disk(me.extensions) else ""
        if recipient is not None:
            self._transfer_all(recipient, owner)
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
            if owner:
                # Earlier releases ignore a value that is not a string.
                self._map.put_essential(replica + OWNER_SUFFIX, [owner], ttl)
            self._map.put_essential(replica, replica_name(successor.extensions), ttl)
        return True

    def return_to_original(self, original: Claim) -> None:
        """Return all rights to `original`, the member whose data directory this process cloned."""
        self._adopted = {}
        self._unlisted_prefixes = ()
        self._update_inherited()
        self._transfer_all(original, owner="")

    def _transfer_all(self, recipient: Claim, owner: str) -> None:
        """Give `recipient` this replica's rights in up to `MAX_BLOCKING_SCAN_VALUES` counters."""
        if not recipient.extensions or self._store.frozen:
            return
        heir = replica_name(recipient.extensions)
        counters = (
            value for value in self._store.values_of_type(BoundedCounter) if value is not None
        )
        with self._store.unlimited():
            for counter in islice(counters, MAX_BLOCKING_SCAN_VALUES):
                counter._keep_promises(counter.replica)
                self._inherit(counter)
                counter._hand_over(counter.replica, heir, owner)

    # Inheriting rights.

    def adopt(self, replicas: Iterable[str]) -> None:
        """Become the heir of earlier replicas of this data directory."""
        self._adopted |= dict.fromkeys(replicas, THIS_DIRECTORY)
        self._update_inherited()

    def await_returns(self) -> None:
        """Start the wait for lent rights, unless no member is running that could return them."""
        if self._membership.full_others():
            values = islice(self._store.values_of_type(BoundedCounter), MAX_BLOCKING_SCAN_VALUES)
            self.return_wait.start(value for value in values if value is not None)

    def inherit_from(self, removed: Claim) -> None:
        """Become the heir of a member that an operator has forced to leave."""
        if removed.extensions:
            self._adopted[replica_name(removed.extensions)] = removed.key
            self._update_inherited()

    def on_member_changed(self, name: str) -> None:
        """Look for returned owners, and stop inheriting from a removed member that runs again."""
        if self.returns.on_member_changed():
            self._work.add("rights")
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
        if isinstance(replica, str) and not replica.endswith(OWNER_SUFFIX):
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
        if has_grown:
            self._begin_scan()

    def _begin_scan(self) -> None:
        if not self.has_handed_off:
            self._scan = self._store.values_of_type(BoundedCounter)
            self._work.add("rights")

    def _revisit(self, prefix: bytes) -> None:
        self._store.queues.add_bounded_counter(prefix)
        self._work.add("rights")

    def run_pending(self, now: int) -> None:
        """Process the map entries that have changed, and take any newly arrived rights."""
        if self._unread:
            self._read_heirs()
        if self.is_busy and "scan" not in self._timers:
            self._scan_slice(now)
        self.returns.ask_owners(now)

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
            counters = list(islice(self._scan or (), MAX_SCANNED_VALUES_PER_SLICE))
            is_scanned = len(counters) < MAX_SCANNED_VALUES_PER_SLICE
            # Add the counters whose rights have changed since the scan began.
            while store.queues.changed_rights and len(counters) < 2 * MAX_SCANNED_VALUES_PER_SLICE:
                prefix, has_writes = store.queues.changed_rights.popitem()
                # The rest of a partly dropped counter can show rights that do not exist.
                if not has_writes and store.count(prefix):
                    continue
                kind = BoundedCounter.KIND, len(prefix)
                counters.append(BoundedCounter.view_of(store, prefix, kind))
            with store.unlimited():
                for counter in counters:
                    if counter is not None:
                        self._visit(counter, now)
            self.returns.ask_owners(now)
            if is_scanned:
                self._scan = None
                self._unlisted_prefixes = ()
        if self.is_busy:
            self._timers.set("scan", now + SCAN_INTERVAL_NS, self._scan_slice)

    def _visit(self, counter: BoundedCounter, now: int) -> None:
        self.returns.complete_transfers(counter)
        if self._inherited or self._unlisted_prefixes:
            previous = counter.rights
            self._inherit(counter)
            if self._membership.me.is_observer:
                self._pass_on(counter, counter.rights - previous)
        if any(map(counter._promised_to, self._adopted)):
            self.awaited_counters.add(counter._prefix)
        else:
            self.awaited_counters.discard(counter._prefix)
        self.returns.visit(counter, now, is_leaving=self._maps.is_leaving)

    def _inherit(self, counter: BoundedCounter) -> None:
        """Take the rights in `counter` of the replicas whose heir is this process."""
        # Promises come first, because their recipients may be inherited too.
        for replica in self._predecessors_in(counter):
            counter._keep_promises(replica)
        for replica in self._predecessors_in(counter):
            if counter._rights_of(replica):
                counter._hand_over(replica, counter.replica, self._owner_of(replica))

    def _predecessors_in(self, counter: BoundedCounter) -> list[str]:
        """Return the inherited and the unlisted replicas that may have rights in `counter`.

        Unlisted replicas are included only if the counter is under `_unlisted_prefixes`.
        """
        is_taking_unlisted = counter._prefix.startswith(self._unlisted_prefixes)
        exited = self._unlisted_in(counter) if is_taking_unlisted else ()
        # Both this set and the counter can grow with each restart, so visit the smaller of the two.
        inherited = self._inherited
        if self._store.count(counter._prefix) < len(inherited):
            inherited = inherited.intersection(counter.replicas())
        return [*sorted(inherited), *exited]

    def _owner_of(self, replica: str) -> str:
        """Return the data directory that `replica` named when it left, or ""."""
        match self._map.get_including_expired(replica + OWNER_SUFFIX):
            case [str(owner)]:
                return owner
        return ""

    def _pass_on(self, counter: BoundedCounter, amount: int) -> None:
        """Give a full member the rights that an operator's command has taken at this observer."""
        others = self._membership.full_others()
        if amount > 0 and others:
            recipient = min(others, key=lambda other: (other.state, other.name))
            counter._hand_over(counter.replica, replica_name(recipient.extensions), limit=amount)

    # Queries.

    def has_orphaned_rights(self) -> bool:
        """Return True if an unlisted replica has rights, or there are too many values to check."""
        for index, counter in enumerate(self._store.values_of_type(BoundedCounter)):
            if index >= MAX_BLOCKING_SCAN_VALUES:
                return True
            if counter is not None and any(map(counter._needs_heir, self._unlisted_in(counter))):
                return True
        return False

    def replica_of(self, name: str) -> str:
        """Return the replica of the member `name`, or raise `CrdtError` if no such member runs."""
        if name == self._membership.me.name:
            return self._store.replica
        other = self._membership.get(name)
        if other is not None and other.state.running and other.extensions:
            return replica_name(other.extensions)
        if name in self._listed() or self._store.context.last(name):
            # For backward compatibility, applications may also name a replica directly.
            return name
        raise CrdtError(f"cannot transfer rights: no running member is named {name!r}")

    def last_replica_of(self, name: str) -> str:
        """Return the latest replica of the member `name`, or `name` if there is no such member."""
        if name == self._membership.me.name:
            return self._store.replica
        claim = self._membership.last_claim(name)
        return replica_name(claim.extensions) if claim is not None and claim.extensions else name

    def _listed(self) -> set[str]:
        """Return the replicas of the members that are listed and did not leave."""
        claims = (self._membership.me, *self._membership.claims())
        remaining = (claim for claim in claims if claim.state is not State.LEFT)
        return {replica_name(claim.extensions) for claim in remaining if claim.extensions}

    def _unlisted_in(self, counter: BoundedCounter) -> list[str]:
        listed = self._listed()
        return [replica for replica in counter.replicas() if replica not in listed]
