"""Checks the data of every replica against a reference model that has no merge logic.

The model is a list of all updates in the run. For each update it records the key, the write, and
the causal context of the writer at the time. Given a replica's causal context, the list determines
which writes must be live under a key: every write in the context, except those that a later update
in the context had seen and therefore replaced. The checker compares each replica with the model,
one key at a time, as keys change.

For example, A puts `x`, and B sees that put and removes `x`. A replica whose context has only A's
update must store the put, or a write was lost. A replica whose context has both updates must not
store it, or a write was resurrected.

Three mechanisms let a correct store differ from the model:

* A write with a TTL disappears without an update.
* A map delete writes a tombstone, which is garbage-collected once all members have seen it.
* A range sync copies leaves one key range at a time, and extends the causal context only at the
  end. Meanwhile, a key can have an extra context.
"""

from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, NamedTuple

from coterie.crdt import CausalContext, Store
from coterie.crdt.core.context import Dot, Span
from coterie.crdt.core.expiry import EXPIRY_UNIT_NS, non_expiring
from coterie.crdt.core.fragment import Entry, Write, dot_of, union
from coterie.crdt.core.values import DELETED, expiry_of, is_expiring
from coterie.crdt.store.store import parse_key
from coterie.gossip import Peer
from coterie.gossip.wiring.commit_scheduler import MAX_COMMIT_DELAY_NS
from coterie.sim.environment.clocks import WALL_CLOCK_START_NS
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.batches import BatchesChecker
from coterie.sim.invariants.catalog import Exemption, Report, Rule
from coterie.sim.invariants.encryption import EncryptionChecker
from coterie.sim.invariants.exemptions import DURABLE_AFTER_NS, Exemptions
from coterie.sim.invariants.lanes import LanesChecker
from coterie.sim.invariants.oracle import Oracle
from coterie.sim.invariants.peer_state import (
    dots_of,
    is_syncing,
    sync_server_context,
)
from coterie.sim.invariants.processes import WriteSource
from coterie.sim.value_paths import values_equal

DIGEST_SAMPLING_THRESHOLD = 64
"""Controls how often digests are compared. Below this number of updates, every context is compared.
From this number on, every second context is compared; from twice the number, every third; and so
on.
"""


class Update(NamedTuple):
    """One update in the model."""

    key: bytes
    write: Write | None
    """The write, or None for a removal."""
    seen: CausalContext
    """The writer's causal context for the key, including this update."""
    position: int
    """The position of this update among the updates of its key, in chronological order."""
    expires_at: int | None
    """The earliest virtual time at which the write may expire, or None if it has no TTL."""
    origin: WriteSource


class PastContext(NamedTuple):
    """The causal context that a replica had at the time `at`."""

    at: int
    context: CausalContext


class KeyProgress(NamedTuple):
    """How many updates of a key have been examined, and which of them a replica had not seen."""

    examined: int = 0
    unseen: Sequence[Dot] = ()


@dataclass(slots=True)
class Replica:
    """The data of one process, as of the last check."""

    store: Store
    version: int = -1
    """The change counter of the store at the last check, or -1 before the first check."""
    last_modeled: int = 0
    """The counter of the replica's last local update that has been added to the model."""
    context: CausalContext = field(default_factory=CausalContext)
    live: dict[bytes, Entry] = field(default_factory=dict)
    """The writes that the store had under each key when the key was last checked."""
    touched: dict[bytes, None] = field(default_factory=dict)
    """The keys that may differ from `live`, in the order of their first change."""
    hidden: dict[bytes, None] = field(default_factory=dict)
    """The keys with writes whose TTL has passed according to the replica's clock. The store hides
    such writes from readers before it drops them.
    """
    key_progress: dict[bytes, KeyProgress] = field(default_factory=dict)
    range_sync_context: CausalContext = field(default_factory=CausalContext)
    """The merged contexts of the replica's range sync partners. A range sync applies the partner's
    removals before their dots enter the local context.
    """
    past_contexts: deque[PastContext] = field(default_factory=deque)
    """Earlier contexts, oldest first, going back to the newest one that must survive a crash."""
    exited_at: int | None = None


class DataChecker:
    """Checks the store of every process."""

    def __init__(
        self, encryption: EncryptionChecker, exemptions: Exemptions, oracle: Oracle, report: Report
    ) -> None:
        self._encryption = encryption
        self._exemptions = exemptions
        self._report = report
        self._updates: dict[Dot, Update] = {}
        self._dots_by_key: dict[bytes, list[Dot]] = {}
        self._replica_labels: dict[str, str] = {}
        self._replicas: dict[int, Replica] = {}
        self._may_lose_data: set[int] = set()
        """The indexes of the hosts whose next crash may lose durable data."""
        self._state_by_context: dict[bytes, tuple[str, str, dict[bytes, Entry]]] = {}
        """The digest, host name and entries of the first store with each context hash."""
        self._context_by_digest: dict[str, tuple[bytes, str]] = {}
        """The context hash and host name of the first store with each digest."""
        self.damaged_keys: dict[bytes, Exemption] = {}
        """The keys that a process may be missing until the next repair, each with the reason."""
        self._early_deletes: set[Dot] = set()
        """The updates whose effect a range sync applied before its member had seen their dots."""
        self.lanes = LanesChecker(exemptions, report)
        self.batches = BatchesChecker(oracle, report)

    # Callbacks from the driver.

    def on_start(self, host: Host, peer: Peer, now: int) -> None:
        """Check the replica name of a new process, and the data loaded from its disk."""
        previous = self._replicas.get(host.index)
        store = peer.store
        label = f"{host.name} in boot {host.boots}"
        if (first_label := self._replica_labels.setdefault(store.replica, label)) != label:
            detail = f"{label} has the same replica name as {first_label}"
            self._report(Rule.UNIQUE_DOTS, host.name, now, detail)
        replica = Replica(store, last_modeled=store.context.last(store.replica))
        replica.touched.update(dict.fromkeys([*self._dots_by_key, *store.entries]))
        self._replicas[host.index] = replica
        store.set_callbacks(on_change=replica.touched.setdefault)
        if previous is not None and host.index not in self._may_lose_data and not host.diskless:
            replica.range_sync_context = previous.range_sync_context
            self._check_durability(host, previous, store.context, now)
        # A disk that is still too slow may lose data in the next crash too.
        if host.disk.health.sync * SECOND + MAX_COMMIT_DELAY_NS <= DURABLE_AFTER_NS:
            self._may_lose_data.discard(host.index)
        self.on_step(host, peer, now)

    def on_exit(self, host: Host, now: int) -> None:
        """Record the time at which a process exited."""
        if host.index in self._replicas:
            self._replicas[host.index].exited_at = now

    def on_pause(self, host: Host, now: int) -> None:
        """Discard the contexts that are not durable yet, because a paused process cannot commit."""
        history = self._replicas[host.index].past_contexts
        while history and history[-1].at > now - DURABLE_AFTER_NS:
            history.pop()

    def allow_data_loss(self, host: Host) -> None:
        """Allow the next crash of `host` to lose data, after a disk fault (DATA-1, DATA-3)."""
        self._may_lose_data.add(host.index)

    def on_disks_swapped(self, host: Host, other: Host) -> None:
        """Record a disk swap. Each host must recover the durable data on its new disk."""
        swapped = {host.index: other.index, other.index: host.index}
        # A host has no replica if all of its starts have failed.
        replicas = self._replicas.items()
        self._replicas = {swapped.get(index, index): replica for index, replica in replicas}
        self._may_lose_data = {swapped.get(index, index) for index in self._may_lose_data}

    def _check_durability(self, host: Host, old: Replica, loaded: CausalContext, now: int) -> None:
        """Check that a new process has `loaded` all that its predecessor `old` had to persist."""
        cutoff = (now if old.exited_at is None else old.exited_at) - DURABLE_AFTER_NS
        durable = [past.context for past in old.past_contexts if past.at <= cutoff]
        self._report.checked(Rule.DURABILITY)
        if durable and (lost := self.describe_spans(durable[-1].beyond(loaded))):
            self._report(Rule.DURABILITY, host.name, now, f"a crash lost {lost}")

    def on_write(self, host: Host, peer: Peer, now: int) -> None:
        """Add the new local updates of a process to the model."""
        store = peer.store
        replica = self._replicas[host.index]
        # The log maps the counter of each local update to the key that the update has changed.
        log = store.log.get(store.replica, {})
        if replica.last_modeled + 1 not in log:
            self._report(Rule.UNIQUE_DOTS, host.name, now, "a write did not get a new dot")
        while (counter := replica.last_modeled + 1) in log:
            replica.last_modeled = counter
            dot = store.replica, counter
            key = log[counter]
            entry = store.live_writes(key)
            write = next((write for write in entry if dot_of(write) == dot), None)
            seen = union(store.context, store.extra_context_of(key))
            if siblings := [other for other in dots_of(entry) if other != dot]:
                # The update left these writes in place, so the model treats them as concurrent.
                spans = CausalContext((writer, number, number) for writer, number in siblings)
                seen = CausalContext(seen.beyond(spans))
            dots = self._dots_by_key.setdefault(key, [])
            origin = self._exemptions.origin(host, dot, now)
            update = Update(
                key, write, seen, len(dots), _earliest_expiry(write, store, now), origin
            )
            self._exemptions.update_count += 1
            self._report.checked(Rule.UNIQUE_DOTS)
            if self._updates.setdefault(dot, update) is not update:
                self._report_dot(Rule.UNIQUE_DOTS, host, now, dot, "exists twice")
                continue
            dots.append(dot)
            # A marker is a text that must never appear unencrypted in a datagram.
            self._encryption.add_marker(parse_key(key)[0])
            if write is not None:
                *_, payload = write
                self._encryption.add_marker(payload)
            self.lanes.on_write(store, key, write, origin)

    # Comparing a store with the model.

    def on_step(self, host: Host, peer: Peer, now: int) -> None:
        """Check the keys that changed in the last step of a process."""
        replica = self._replicas[host.index]
        store = peer.store
        self.lanes.on_step(host, peer, now)
        # Dropping an expired write does not notify the checker, so look for such keys.
        dropped = [key for key in replica.hidden if not store.live_writes(key)]
        replica.touched.update(dict.fromkeys(dropped))
        replica.hidden = dict(store.expiries.hidden)
        if store.version == replica.version and not dropped:
            return
        # `range_merger.progress` is set only during a range sync.
        if (
            store.range_merger.progress is not None
            and store.range_merger.progress.known is not None
        ):
            # `progress.known` is the partner's context in the current range sync.
            replica.range_sync_context.merge(store.range_merger.progress.known)
        # The server may have removed a write between two responses of the same sync.
        if (server_context := sync_server_context(peer)) is not None:
            replica.range_sync_context.merge(server_context)
        context = store.context.copy()
        self._check_changed_keys(host, replica, context, now)
        replica.version = store.version
        # Keep the recent contexts, which `_check_durability` compares with the disk after a crash.
        history = replica.past_contexts
        if not host.paused:
            history.append(PastContext(now, context))
        while len(history) > 1 and history[1].at <= now - DURABLE_AFTER_NS:
            history.popleft()
        self.batches.check(host, peer, now)
        updates = sum(high - low + 1 for _, low, high in context.spans())
        sampling_interval = 1 + updates // DIGEST_SAMPLING_THRESHOLD
        if updates % sampling_interval == 0 and not is_syncing(store):
            self._check_digest(host, peer, context, now)

    def _check_changed_keys(
        self, host: Host, replica: Replica, context: CausalContext, now: int
    ) -> None:
        self._report.checked(Rule.CONTEXT_GROWS)
        if not context.covers(replica.context):
            lost = self.describe_spans(replica.context.beyond(context))
            self._report(Rule.CONTEXT_GROWS, host.name, now, f"the causal context has lost {lost}")
        for key in replica.touched:
            self._report.checked(Rule.NO_INVENTED_WRITE, Rule.NO_RESURRECTION, Rule.NO_LOST_WRITE)
            self._check_live_writes(host, replica, key, context, now)
            self._check_missing_writes(host, replica, key, context, now)
            replica.live[key] = replica.store.live_writes(key)
        replica.touched.clear()
        replica.context = context

    def _check_live_writes(
        self, host: Host, replica: Replica, key: bytes, context: CausalContext, now: int
    ) -> None:
        """Check that every write under `key` is in the model, and has not been replaced."""
        entry = replica.store.live_writes(key)
        for write in entry:
            dot = dot_of(write)
            update = self._updates.get(dot)
            if update is None:
                problem = f"was never written: {write!r:.80}"
                self._report_dot(Rule.NO_INVENTED_WRITE, host, now, dot, problem)
            elif update.key != key or not values_equal(update.write, write):
                problem = f"is {write!r:.60} here, expected {update.write!r:.60}"
                self._report_dot(Rule.UNIQUE_DOTS, host, now, dot, problem)
            elif (replacement := self._replaced_by(update, context)) is not None:
                problem = f"is still live, but was replaced by {self._describe_dot(replacement)}"
                if not self._is_exempt(key, now):
                    self._report_dot(Rule.NO_RESURRECTION, host, now, dot, problem)
            elif dot in replica.context and dot not in dots_of(replica.live.get(key, ())):
                # At the previous check, the replica had seen this write but did not store it.
                may_return = self._may_return(host, update, context, is_winner=write is entry[0])
                if not may_return and not self._is_exempt(key, now):
                    problem = "reappeared after it was removed here"
                    self._report_dot(Rule.NO_RESURRECTION, host, now, dot, problem)

    def _may_return(
        self, host: Host, update: Update, context: CausalContext, *, is_winner: bool
    ) -> bool:
        """Return whether `host` may store a write again, after it has seen and removed it."""
        write = update.write
        assert write is not None
        may_have_expired_early = update.expires_at is not None and (
            self._exemptions.clocks.half_of_the_clocks_were_wrong(update.origin.at)
            or self._exemptions.clocks.may_have_dropped_early(host)
        )
        # A repair may copy back a tombstone that another member has not collected yet, along with
        # the puts that the tombstone hides.
        is_hidden_put = not is_winner and self._lost_to_a_tombstone(update.key, write, context)
        return may_have_expired_early or is_tombstone(write) or is_hidden_put

    def _check_missing_writes(
        self, host: Host, replica: Replica, key: bytes, context: CausalContext, now: int
    ) -> None:
        """Check that every seen write that is not under `key` was replaced, or has expired."""
        store = replica.store
        sync_context = replica.range_sync_context
        # `known` has the updates that the store has applied to this key. `known_removals` adds the
        # updates of range sync partners, whose removals may have taken effect here already.
        ahead = store.extra_context_of(key)
        known = union(context, ahead) if ahead else context
        known_removals = union(known, sync_context) if sync_context else known
        live = dots_of(store.live_writes(key))
        were_live = dots_of(replica.live.get(key, ()))
        # Only a write that was live, or has just been seen, can have gone missing since the last
        # check.
        for dot in (*were_live, *self._take_new_dots(replica, key, context)):
            update = self._updates.get(dot)
            if dot in live or update is None or update.write is None:
                continue
            if self._has_expired(update, now) or self._replaced_by(update, known) is not None:
                continue
            leaf_type = store.schema.leaf_type(update.key)
            if dot in store.update_log.truncated and not leaf_type.is_visible((update.write,)):
                # The write is a tombstone that is no longer in the update log. It was
                # garbage-collected after all members had seen it.
                continue
            # Neither a TTL nor an update that this store has applied explains the missing write.
            if (delete := self._replaced_by(update, known_removals)) is not None:
                # Only the partner of a range sync has seen the update that removed the write.
                self._early_deletes.add(delete)
            elif self._would_be_visible(replica, key, known, now):
                has_ttl = update.expires_at is not None
                if not (
                    self._is_exempt(key, now)
                    or (
                        has_ttl and self._exemptions.clocks.most_clocks_were_wrong(update.origin.at)
                    )
                    or self._lost_to_a_tombstone(key, update.write, context)
                ):
                    problem = "is missing, although it was seen and never replaced"
                    self._report_dot(Rule.NO_LOST_WRITE, host, now, dot, problem)

    def _updates_of(self, key: bytes) -> list[Update]:
        return [self._updates[dot] for dot in self._dots_by_key.get(key, ())]

    def _is_exempt(self, key: bytes, now: int) -> bool:
        """Return whether members may disagree about a key until they have repaired it.

        This applies to a damaged key, and to a key with a put that may have arrived after the
        tombstone of a concurrent delete was collected. For example, A puts `x` while it is cut off,
        and B deletes `x`. If B collects the tombstone before the put arrives, `x` reappears at B.
        """
        if key in self.damaged_keys:
            return self._report.exempt(self.damaged_keys[key])
        updates = self._updates_of(key)
        return any(
            self._exemptions.outlived_tombstone(put.origin, delete.origin, now)
            for delete in updates
            if is_tombstone(delete.write)
            for put in updates
            if put.write is not None
            if put.origin.dot not in delete.seen and delete.origin.dot not in put.seen
        )

    def _lost_to_a_tombstone(self, key: bytes, write: Write, seen: CausalContext) -> bool:
        """Return whether a concurrent delete in `seen` won against `write`.

        Members may then disagree on whether they store `write`. Suppose that A collects both the
        tombstone and `write`, while B keeps them. A later put that has seen only the tombstone
        replaces it at B. B then stores `write` as a loser behind that put, and A does not.
        """
        has_lost = any(
            delete.write[:3] > write[:3]  # Writes are ordered by timestamp, then by dot.
            for delete in self._updates_of(key)
            if delete.write is not None and is_tombstone(delete.write)
            if delete.origin.dot in seen and dot_of(write) not in delete.seen
        )
        return self._report.exempt(Exemption.HIDDEN_PUT_COLLECTED, when=has_lost)

    def may_differ(self, store: Store, other: Store, now: int) -> bool:
        """Return whether two stores that have seen the same updates differ only in exempt keys."""
        return self._differs_in_exempt_keys(store, _live_leaves(other), now)

    def _differs_in_exempt_keys(self, store: Store, other: Mapping[bytes, Entry], now: int) -> bool:
        """Return whether some leaves differ, and an exemption explains each difference.

        Equal leaves give False, because they cannot explain why two digests differ.
        """

        def visible(entries: Mapping[bytes, Entry], key: bytes) -> Entry:
            # Digests ignore the writes with a TTL, so the comparison ignores them too.
            entry = non_expiring(entries.get(key, ()))
            return entry if entry and store.schema.leaf_type(key).is_visible(entry) else ()

        is_different = False
        unexplained = []
        leaves = _live_leaves(store)
        for key in sorted({*leaves, *other}):
            entry = visible(leaves, key)
            other_entry = visible(other, key)
            if not values_equal(entry, other_entry):
                is_different = True
                if not self._differ_in_losers(store, key, entry, other_entry):
                    unexplained.append(key)
        # A range sync may have removed these keys from one store ahead of its causal context.
        early = {self._updates[dot].key for dot in self._early_deletes if dot not in store.context}
        self._report.exempt(Exemption.EARLY_DELETE, when=not early.isdisjoint(unexplained))
        return is_different and all(
            key in early or self._is_exempt(key, now) for key in unexplained
        )

    def _differ_in_losers(self, store: Store, key: bytes, entry: Entry, other: Entry) -> bool:
        """Return whether two leaves have the same winner, and differ only in deleted puts."""
        shared = set(dots_of(entry)) & set(dots_of(other))
        losers = [write for write in (*entry, *other) if dot_of(write) not in shared]
        if not (entry and other and losers and values_equal(entry[0], other[0])):
            return False
        return all(self._lost_to_a_tombstone(key, write, store.context) for write in losers)

    def _would_be_visible(
        self, replica: Replica, key: bytes, context: CausalContext, now: int
    ) -> bool:
        """Return whether a reader would see `key` if all of its live writes were present.

        An invisible leaf may be garbage-collected once all replicas have it. Collecting the leaf
        too early makes a hidden write reappear, which is reported separately.
        """
        live = [
            update.write
            for update in self._updates_of(key)
            if update.write is not None and update.origin.dot in context
            if self._replaced_by(update, context) is None and not self._has_expired(update, now)
        ]
        entry = tuple(sorted(live, reverse=True))
        return not entry or replica.store.schema.leaf_type(key).is_visible(entry)

    def _has_expired(self, update: Update, now: int) -> bool:
        """Return whether a write may have expired in true time, allowing for clock drift."""
        return (
            update.expires_at is not None
            and update.expires_at <= now + self._exemptions.clocks.slack
        )

    def _take_new_dots(self, replica: Replica, key: bytes, context: CausalContext) -> list[Dot]:
        """Return the dots of `key` that have entered `context` since the key was last checked."""
        dots = self._dots_by_key.get(key, [])
        examined, unseen = replica.key_progress.get(key, KeyProgress())
        candidates = [*unseen, *dots[examined:]]
        unseen = [dot for dot in candidates if dot not in context]
        replica.key_progress[key] = KeyProgress(len(dots), unseen)
        return [dot for dot in candidates if dot in context]

    def _replaced_by(self, update: Update, context: CausalContext) -> Dot | None:
        """Return the dot of a causally later update of the same key in `context`, or None."""
        for later in reversed(self._dots_by_key[update.key][update.position + 1 :]):
            if later in context and update.origin.dot in self._updates[later].seen:
                return later
        return None

    def _check_digest(self, host: Host, peer: Peer, context: CausalContext, now: int) -> None:
        """Check that equal contexts have equal digests and vice versa, across the whole run."""
        context_hash = blake2b(repr(list(context.spans())).encode(), digest_size=16).digest()
        digest = peer.digest()
        if context_hash not in self._state_by_context:
            self._state_by_context[context_hash] = digest, host.name, _live_leaves(peer.store)
        expected, other, entries = self._state_by_context[context_hash]
        self._report.checked(Rule.EQUAL_STATE, Rule.DISTINCT_DIGESTS)
        if digest != expected and not self._differs_in_exempt_keys(peer.store, entries, now):
            detail = f"digest {digest}, but {expected} at {other} with the same causal context"
            self._report(Rule.EQUAL_STATE, host.name, now, detail)
        first_hash, other = self._context_by_digest.setdefault(digest, (context_hash, host.name))
        if first_hash != context_hash:
            detail = f"digest {digest}, but {other} has the same digest with a different context"
            self._report(Rule.DISTINCT_DIGESTS, host.name, now, detail)

    def check_all_keys(self, host: Host, peer: Peer, now: int) -> None:
        """Check every key of a process, including the unchanged keys."""
        replica = self._replicas.get(host.index)
        if replica is not None and replica.store is peer.store and not host.paused:
            replica.touched.update(dict.fromkeys([*self._dots_by_key, *peer.store.entries]))
            self._check_changed_keys(host, replica, peer.store.context.copy(), now)

    def check_acks(self, host: Host, peer: Peer, hosts: Sequence[Host], now: int) -> None:
        """Check that each process has the updates that `peer` counts as acknowledged by it."""
        # For each member name, `seen` is the context that `peer` believes the member to have. A
        # claim is an entry of the member table, and its epoch identifies one start of the member.
        acknowledged = peer.components.replication.progress.by_name
        if not acknowledged:
            return
        for other in hosts:
            claim = peer.components.membership.get(other.member)
            if other.member not in acknowledged or claim is None or other.peer is None:
                continue
            current = other.peer.components.membership.me
            # An acknowledgement says nothing about a later process of the same member.
            if (claim.epoch, claim.key) == (current.epoch, current.key):
                self._report.checked(Rule.NO_FALSE_ACK)
                spans = acknowledged[other.member].seen.beyond(other.peer.store.context)
                if missing := self.describe_spans(spans):
                    detail = f"{other.name} is missing {missing}, counted as acknowledged"
                    self._report(Rule.NO_FALSE_ACK, host.name, now, detail)

    # Formatting of violation details.

    def _report_dot(self, rule: Rule, host: Host, now: int, dot: Dot, problem: str) -> None:
        self._report(rule, host.name, now, f"{self._describe_dot(dot)} {problem}")

    def _describe_dot(self, dot: Dot) -> str:
        """Describe an update by its counter, its process and its key."""
        replica, counter = dot
        update = self._updates.get(dot)
        key_label = "" if update is None else f" to {parse_key(update.key)[0]!r}"
        return f"update {counter} of {self._replica_labels.get(replica, replica)}{key_label}"

    def describe_spans(self, spans: Iterable[Span]) -> str:
        """Describe `spans` as the number of updates from each process, or "" if there are none."""
        counts: Counter[str] = Counter()
        for replica, low, high in spans:
            counts[self._replica_labels.get(replica, replica)] += high - low + 1
        return ", ".join(
            f"{count} {'update' if count == 1 else 'updates'} of {process}"
            for process, count in counts.items()
        )


def is_tombstone(write: Write | None) -> bool:
    """Return whether `write` deletes a map key."""
    return write is not None and write[-1] is DELETED


def _live_leaves(store: Store) -> dict[bytes, Entry]:
    """Return a copy of all leaves, including the writes that are hidden by an expired name.

    Apart from the TTL of a write, a whole named value can have a deadline. After the deadline, the
    store omits the value's writes from `entries`, but still has them.
    """
    return store.entries | {key: store.live_writes(key) for key in store.hidden.all_keys()}


def _earliest_expiry(write: Write | None, store: Store, now: int) -> int | None:
    """Return the earliest virtual time at which a new write may expire, or None without a TTL.

    A writer whose clock is behind assigns an expiry that is too early. The writer corrects the
    entry after learning the cluster time, and the oracle checks the correction.
    """
    payload: Any = None if write is None else write[-1]
    if not is_expiring(payload):
        return None
    # This is the writer's wall time minus the virtual time, unless its clock is behind. In that
    # case the true offset is used, which gives the earlier expiry.
    wall_at_start = max(store.clock.current_time() - now, WALL_CLOCK_START_NS)
    return expiry_of(payload) * EXPIRY_UNIT_NS - wall_at_start
