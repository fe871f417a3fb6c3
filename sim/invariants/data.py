"""Checks the data of every replica against a reference model that has no merge logic.

The model is a list of all updates in the run. For each update it records the key, the write, and
the causal context of the writer at the time. Given a replica's causal context, the list determines
which writes must be live under a key: every write in the context, except those that a later update
in the context had seen and therefore replaced. The checker compares each replica with the model,
one key at a time, as keys change.

A ready member must never expose a partial batch. The checker records the updates and keys of each
batch. A member that has seen one update of a batch, whether its write is live or already replaced,
must have seen them all. In addition, random plans transfer amounts between accounts in batches, so
the balances that a reader sees must always add up to zero.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import NamedTuple

from coterie.crdt import CausalContext, LWWMap, PNCounter, Store
from coterie.crdt.context import Dot
from coterie.crdt.expiry import EXPIRY_UNIT_NS, non_expiring
from coterie.crdt.fragment import Entry, Write, union
from coterie.crdt.store import parse_key
from coterie.crdt.values import DELETED, EXPIRING_TYPES
from coterie.gossip import Peer
from coterie.gossip.replication.range_sync_client import MAX_SYNC_ATTEMPTS
from coterie.sim.environment.clocks import WALL_CLOCK_START_NS
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report
from coterie.sim.invariants.encryption import EncryptionChecker
from coterie.sim.invariants.exemptions import DURABLE_AFTER_NS, Exemptions, Origin
from coterie.sim.invariants.lanes import LanesChecker
from coterie.sim.invariants.oracle import Oracle
from coterie.sim.value_paths import ValuePath, values_equal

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
    origin: Origin


@dataclass(slots=True)
class Replica:
    """The data of one process, as of the last check."""

    store: Store
    boot: int
    version: int = -1
    counted: int = 0
    """The counter of the replica's last local update that has been added to the model."""
    context: CausalContext = field(default_factory=CausalContext)
    live: dict[bytes, Entry] = field(default_factory=dict)
    touched: dict[bytes, None] = field(default_factory=dict)
    hidden: dict[bytes, None] = field(default_factory=dict)
    """The keys with writes that have expired according to the replica's clock."""
    unseen: dict[bytes, tuple[int, list[Dot]]] = field(default_factory=dict)
    """For each key, how many of its updates have been examined, and which of them were missing."""
    range_sync_context: CausalContext = field(default_factory=CausalContext)
    """The merged contexts of the replica's range sync partners. A range sync applies the partner's
    removals before their dots enter the local context.
    """
    past_contexts: deque[tuple[int, CausalContext]] = field(default_factory=deque)
    """Timestamped earlier contexts, going back to the newest context that must survive a crash."""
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
        self._by_key: dict[bytes, list[Dot]] = {}
        # A label for each replica that names its host and boot.
        self._replica_labels: dict[str, str] = {}
        self._replicas: dict[int, Replica] = {}
        self._may_lose_data: dict[int, None] = {}
        self._by_context: dict[bytes, tuple[str, str, dict[bytes, Entry]]] = {}
        self._by_digest: dict[str, tuple[bytes, str]] = {}
        self.damaged_keys: dict[bytes, str] = {}
        """The keys that a process may be missing until the next repair, each with the reason."""
        self._early_deletes: set[Dot] = set()
        """The updates whose effect a range sync applied before its member had seen their dots."""
        self.lanes = LanesChecker(exemptions, report)
        self.batches = BatchesChecker(oracle, report)

    # Callbacks from the driver.

    def on_start(self, host: Host, peer: Peer, now: int) -> None:
        """Check the replica name of a new process, and the data loaded from its disk."""
        before = self._replicas.get(host.index)
        store, process = peer.store, f"{host.name} in boot {host.boots}"
        if self._replica_labels.setdefault(store.replica, process) != process:
            detail = f"{process} has the same replica name as {self._replica_labels[store.replica]}"
            self._report("one-dot", host.name, now, detail)
        replica = Replica(store, host.boots, counted=store.context.last(store.replica))
        replica.touched.update(dict.fromkeys([*self._by_key, *store.entries]))
        self._replicas[host.index] = replica
        store.on_change = replica.touched.setdefault
        if before is not None and host.index not in self._may_lose_data and not host.diskless:
            replica.range_sync_context = before.range_sync_context
            self._check_durability(host, before, store.context, now)
        if host.disk.health.sync * SECOND <= DURABLE_AFTER_NS:
            self._may_lose_data.pop(host.index, None)
        self.on_step(host, peer, now)

    def on_exit(self, host: Host, now: int) -> None:
        """Record the time at which a process exited."""
        replica = self._replicas.get(host.index)
        if replica is not None:
            replica.exited_at = now

    def allow_data_loss(self, host: Host) -> None:
        """Allow the next crash of `host` to lose data, because of a replaced or faulty disk."""
        self._may_lose_data[host.index] = None

    def on_disks_swapped(self, host: Host, other: Host) -> None:
        """Record a disk swap. Each host must recover the durable data on its new disk."""
        replicas, pair = self._replicas, {host.index: other.index, other.index: host.index}
        replicas |= {to: replicas[index] for index, to in pair.items()}
        self._may_lose_data = {pair.get(index, index): None for index in self._may_lose_data}

    def _check_durability(
        self, host: Host, before: Replica, found: CausalContext, now: int
    ) -> None:
        limit = (now if before.exited_at is None else before.exited_at) - DURABLE_AFTER_NS
        durable = [context for at, context in before.past_contexts if at <= limit]
        lost = [*durable[-1].beyond(found)] if durable else []
        self._report.checked("durable")
        if lost:
            self._report("durable", host.name, now, f"a crash lost {self.describe_spans(lost)}")

    def on_write(self, host: Host, peer: Peer, now: int) -> None:
        """Add the new local updates of a process to the model."""
        store, replica = peer.store, self._replicas[host.index]
        log = store.log.get(store.replica, {})
        if replica.counted + 1 not in log:
            self._report("one-dot", host.name, now, "a write did not get a new dot")
        while (counter := replica.counted + 1) in log:
            replica.counted = counter
            dot, key = (store.replica, counter), log[counter]
            write = next((w for w in store.entries.get(key, ()) if w[1:3] == dot), None)
            seen = union(store.context, store.ahead(key))
            if write is not None and len(entry := store.entries[key]) > 1:
                # The write was added beside the live writes of its key.
                beside = CausalContext((w[1], w[2], w[2]) for w in entry if w is not write)
                seen = CausalContext(seen.beyond(beside))
            dots = self._by_key.setdefault(key, [])
            origin = self._exemptions.origin(host, dot, now)
            update = Update(
                key, write, seen, len(dots), _earliest_expiry(write, store, now), origin
            )
            self._exemptions.updates += 1
            self._report.checked("one-dot")
            if self._updates.setdefault(dot, update) is not update:
                self._report("one-dot", host.name, now, f"{self.describe_dot(dot)} exists twice")
                continue
            dots.append(dot)
            self._encryption.add_marker(parse_key(key)[0])
            if write is not None:
                self._encryption.add_marker(write[3])
            self.lanes.on_write(store, key, write, origin)

    # Comparing a store with the model.

    def on_step(self, host: Host, peer: Peer, now: int) -> None:
        """Check the keys that changed in the last step of a process."""
        replica, store = self._replicas[host.index], peer.store
        self.lanes.on_step(host, peer, now)
        dropped = [key for key in replica.hidden if key not in store.entries]
        replica.touched.update(dict.fromkeys(dropped))
        replica.hidden = dict(store.ends.hidden)
        if store.version == replica.version and not dropped:
            return
        if store.comparer.progress is not None and store.comparer.progress.known is not None:
            replica.range_sync_context.merge(store.comparer.progress.known)
        # The server may have removed a write between two responses of the same sync.
        if (server_context := peer._replication.range_sync_client._server_context) is not None:
            replica.range_sync_context.merge(server_context)
        context = store.context.copy()
        self._check_changed_keys(host, replica, context, now)
        replica.version = store.version
        replica.past_contexts.append((now, context))
        while (
            len(replica.past_contexts) > 1 and replica.past_contexts[1][0] <= now - DURABLE_AFTER_NS
        ):
            replica.past_contexts.popleft()
        self.batches.check(host, peer, now)
        updates = sum(high - low + 1 for _, low, high in context.spans())
        if updates % (1 + updates // DIGEST_SAMPLING_THRESHOLD) == 0 and not is_syncing(store):
            self._check_digest(host, peer, context, now)

    def _check_changed_keys(
        self, host: Host, replica: Replica, context: CausalContext, now: int
    ) -> None:
        """Check every changed key, and report a shrinking causal context."""
        self._report.checked("grows")
        if not context.covers(replica.context):
            lost = self.describe_spans([*replica.context.beyond(context)])
            self._report("grows", host.name, now, f"the causal context has lost {lost}")
        for key in replica.touched:
            self._check_key(host, replica, key, context, now)
        replica.touched.clear()
        replica.context = context

    def _check_key(
        self, host: Host, replica: Replica, key: bytes, context: CausalContext, now: int
    ) -> None:
        """Check the live and the removed writes under `key`."""
        before = replica.live.get(key, ())
        entry = replica.live[key] = replica.store.entries.get(key, ())
        self._report.checked("authored", "gone", "kept")
        for write in entry:
            dot = write[1], write[2]
            update = self._updates.get(dot)
            if update is None:
                self._report(
                    "authored",
                    host.name,
                    now,
                    f"{self.describe_dot(dot)} was never written: {write!r:.80}",
                )
            elif update.key != key or not values_equal(update.write, write):
                detail = (
                    f"{self.describe_dot(dot)} is {write!r:.60} here, expected {update.write!r:.60}"
                )
                self._report("one-dot", host.name, now, detail)
            elif (replacement := self._replaced_by(update, dot, context)) is not None:
                detail = (
                    f"{self.describe_dot(dot)} is still live, "
                    f"but was replaced by {self.describe_dot(replacement)}"
                )
                if not self._is_exempt(key, now):
                    self._report("gone", host.name, now, detail)
            elif dot in replica.context and dot not in dots_of(before):
                detail = f"{self.describe_dot(dot)} reappeared after it was removed here"
                has_ttl = type(write[3]) in EXPIRING_TYPES
                may_return = has_ttl and (
                    self._exemptions.half_of_the_clocks_were_wrong(update.origin.at)
                    or self._exemptions.may_have_dropped_early(host)
                )
                # A repair may copy back a tombstone that another member has not collected yet.
                may_return |= write[3] is DELETED
                may_return |= write is not entry[0] and self._lost_to_a_tombstone(
                    key, write, context
                )
                if not may_return and not self._is_exempt(key, now):
                    self._report("gone", host.name, now, detail)
        ahead = replica.store.ahead(key)
        known = union(context, ahead) if ahead else context
        known_removals = (
            union(known, replica.range_sync_context) if replica.range_sync_context else known
        )
        live = dots_of(entry)
        removed = [dot for dot in dots_of(before) if dot not in live]
        for dot in (*removed, *self._newly_seen_dots(replica, key, context)):
            update = self._updates.get(dot)
            if (
                update is None
                or update.write is None
                or dot in live
                or self._has_expired(update, now)
            ):
                continue
            kind = replica.store.schema.leaf_type(update.key)
            if dot in replica.store._floor and not kind.visible((update.write,)):
                # The tombstone was garbage-collected after all members had seen it.
                continue
            if self._replaced_by(update, dot, known) is not None:
                continue
            if (delete := self._replaced_by(update, dot, known_removals)) is not None:
                self._early_deletes.add(delete)
            elif self._would_be_visible(replica, key, known, now):
                has_ttl = update.expires_at is not None
                if (
                    self._is_exempt(key, now)
                    or (has_ttl and self._exemptions.most_clocks_were_wrong(update.origin.at))
                    or self._lost_to_a_tombstone(key, update.write, context)
                ):
                    continue
                detail = (
                    f"{self.describe_dot(dot)} is missing, although it was seen and never replaced"
                )
                self._report("kept", host.name, now, detail)

    def _is_exempt(self, key: bytes, now: int) -> bool:
        """Return whether members may disagree about a key until they have repaired it."""
        if key in self.damaged_keys:
            self._report.exempt(self.damaged_keys[key])
            return True
        writes = [(self._updates[dot], dot) for dot in self._by_key.get(key, ())]
        return any(
            self._exemptions.outlived_tombstone(put.origin, delete.origin, now)
            for delete, deleted in writes
            if delete.write is not None and delete.write[3] is DELETED
            for put, written in writes
            if put.write is not None and written not in delete.seen and deleted not in put.seen
        )

    def _lost_to_a_tombstone(self, key: bytes, write: Write, seen: CausalContext) -> bool:
        """Return whether a concurrent delete in `seen` won against `write`.

        Some members may have collected both. A later put by a member that had seen only the
        tombstone replaces the tombstone on the other members, where `write` stays, still hidden.
        """
        updates = (self._updates[dot] for dot in self._by_key.get(key, ()) if dot in seen)
        has_lost = any(
            each.write[3] is DELETED and each.write[:3] > write[:3] and write[1:3] not in each.seen
            for each in updates
            if each.write is not None
        )
        if has_lost:
            self._report.exempt("a hidden put was collected together with a tombstone")
        return has_lost

    def may_differ(self, store: Store, other: Store, now: int) -> bool:
        """Return whether two stores that have seen the same updates differ only in exempt keys."""
        return self._differs_in_exempt_keys(store, other.entries, now)

    def _differs_in_exempt_keys(self, store: Store, other: Mapping[bytes, Entry], now: int) -> bool:
        def visible(entries: Mapping[bytes, Entry], key: bytes) -> Entry:
            entry = non_expiring(entries.get(key, ()))
            return entry if entry and store.schema.leaf_type(key).visible(entry) else ()

        keys = sorted({*store.entries, *other})
        differing = [
            k for k in keys if not values_equal(visible(store.entries, k), visible(other, k))
        ]
        is_different = bool(differing)
        differing = [
            key
            for key in differing
            if not self._differ_in_losers(
                store, key, visible(store.entries, key), visible(other, key)
            )
        ]
        early = {self._updates[dot].key for dot in self._early_deletes if dot not in store.context}
        if early.intersection(differing):
            self._report.exempt("a range sync applied a delete before its member had seen it")
        unexplained = (key for key in differing if key not in early)
        return is_different and all(self._is_exempt(key, now) for key in unexplained)

    def _differ_in_losers(self, store: Store, key: bytes, entry: Entry, other: Entry) -> bool:
        """Return whether two leaves have the same winner, and differ only in deleted puts."""
        shared = {*dots_of(entry)} & {*dots_of(other)}
        rest = [write for write in (*entry, *other) if write[1:3] not in shared]
        is_same_winner = bool(entry and other and rest) and values_equal(entry[0], other[0])
        return is_same_winner and all(
            self._lost_to_a_tombstone(key, write, store.context) for write in rest
        )

    def _would_be_visible(
        self, replica: Replica, key: bytes, context: CausalContext, now: int
    ) -> bool:
        """Return whether a reader would see `key` if all of its live writes were present.

        An invisible leaf may be garbage-collected once all replicas have it. Collecting the leaf
        too early makes a hidden write reappear, which is reported separately.
        """
        updates = [(dot, self._updates[dot]) for dot in self._by_key.get(key, []) if dot in context]
        live = [
            update.write
            for dot, update in updates
            if update.write is not None
            and self._replaced_by(update, dot, context) is None
            and not self._has_expired(update, now)
        ]
        entry = tuple(sorted(live, reverse=True))
        return not entry or replica.store.schema.leaf_type(key).visible(entry)

    def _has_expired(self, update: Update, now: int) -> bool:
        """Return whether a write may have expired in true time, allowing for clock drift."""
        return update.expires_at is not None and update.expires_at <= now + self._exemptions.slack

    def _newly_seen_dots(self, replica: Replica, key: bytes, context: CausalContext) -> list[Dot]:
        """Return the dots of `key` that have entered `context` since the key was last checked."""
        dots = self._by_key.get(key, [])
        examined, unseen = replica.unseen.get(key, (0, []))
        candidates = [*unseen, *dots[examined:]]
        replica.unseen[key] = len(dots), [dot for dot in candidates if dot not in context]
        return [dot for dot in candidates if dot in context]

    def _replaced_by(self, update: Update, dot: Dot, context: CausalContext) -> Dot | None:
        """Return the dot of a causally later update of the same key in `context`, or None."""
        dots = self._by_key[update.key]
        for position in range(len(dots) - 1, update.position, -1):
            other = dots[position]
            if other in context and dot in self._updates[other].seen:
                return other
        return None

    def _check_digest(self, host: Host, peer: Peer, context: CausalContext, now: int) -> None:
        """Check that equal contexts have equal digests and vice versa, across the whole run."""
        context_hash = blake2b(repr([*context.spans()]).encode(), digest_size=16).digest()
        digest = peer.digest()
        if context_hash not in self._by_context:
            self._by_context[context_hash] = digest, host.name, dict(peer.store.entries)
        expected, other, entries = self._by_context[context_hash]
        self._report.checked("equal-state", "digest")
        if digest != expected and not self._differs_in_exempt_keys(peer.store, entries, now):
            detail = f"digest {digest}, but {expected} at {other} with the same causal context"
            self._report("equal-state", host.name, now, detail)
        first_hash, other = self._by_digest.setdefault(digest, (context_hash, host.name))
        if first_hash != context_hash:
            detail = f"digest {digest}, but {other} has the same digest with a different context"
            self._report("digest", host.name, now, detail)

    def check_all_keys(self, host: Host, peer: Peer, now: int) -> None:
        """Check every key of a process, including the unchanged keys."""
        replica = self._replicas.get(host.index)
        if replica is not None and replica.store is peer.store and not host.paused:
            replica.touched.update(dict.fromkeys([*self._by_key, *peer.store.entries]))
            self._check_changed_keys(host, replica, peer.store.context.copy(), now)

    def check_acks(self, host: Host, peer: Peer, hosts: Sequence[Host], now: int) -> None:
        """Verify the acknowledgements recorded by `peer` against the stores of their senders.

        Senders are skipped if they have restarted since.
        """
        seen = peer._replication._member_contexts
        for other in hosts if seen else ():
            context, other_peer = seen.get(other.member), other.peer
            known = peer._membership.get(other.member)
            if context is None or known is None or other_peer is None:
                continue
            me = other_peer._membership.me
            if (known.epoch, known.key) == (me.epoch, me.key):
                self._report.checked("held")
                missing = [*context.beyond(other_peer.store.context)]
                if missing:
                    spans = self.describe_spans(missing)
                    detail = f"{other.name} is missing {spans}, counted as acknowledged"
                    self._report("held", host.name, now, detail)

    # Formatting of violation details.

    def describe_dot(self, dot: Dot) -> str:
        """Describe an update by its counter, its process and its key."""
        update = self._updates.get(dot)
        key_label = "" if update is None else f" to {parse_key(update.key)[0]!r}"
        return f"update {dot[1]} of {self._replica_labels.get(dot[0], dot[0])}{key_label}"

    def describe_spans(self, spans: list[tuple[str, int, int]]) -> str:
        """Describe `spans` as the number of updates from each process."""
        counts: dict[str, int] = {}
        for replica, low, high in spans:
            process = self._replica_labels.get(replica, replica)
            counts[process] = counts.get(process, 0) + high - low + 1
        return ", ".join(
            f"{count} update{'s' * (count > 1)} of {process}" for process, count in counts.items()
        )


def dots_of(entry: Entry) -> list[Dot]:
    """Return the dots of the writes in `entry`."""
    return [(write[1], write[2]) for write in entry]


def is_syncing(store: Store) -> bool:
    """Return whether `store` may have leaves that its causal context does not cover yet.

    This is the case during a range sync, and after a crash has interrupted one.
    """
    return store.comparer.progress is not None or any(
        dot not in store.context
        for key in store.extra
        for dot in dots_of(store.entries.get(key, ()))
    )


ACCOUNT_PREFIX = "account "
"""The name prefix of the counters between which random plans transfer amounts."""

LEDGER = "ledger"
"""The name of the map that records the latest transfer twice, as a debit and as a credit."""


class RecordedBatch(NamedTuple):
    """A batch: its author, and the dot and key of each of its updates."""

    author: str
    updates: tuple[tuple[Dot, bytes], ...]

    def count_seen(self, store: Store) -> int:
        """Return the number of updates of this batch that `store` has seen."""
        return sum(dot in store.context or dot in store.ahead(key) for dot, key in self.updates)


class BatchesChecker:
    """Checks that batches are atomic at every ready member."""

    def __init__(self, oracle: Oracle, report: Report) -> None:
        self._oracle = oracle
        self._report = report
        self._batches: list[RecordedBatch] = []
        self._incomplete: dict[tuple[int, int], tuple[int, list[RecordedBatch]]] = {}
        """For each process, the number of batches examined so far, and the incomplete batches."""
        self._cut_off: dict[tuple[int, int], None] = {}
        """The processes that became ready with partial data because all sync partners failed,
        and have not caught up since.
        """
        self._last_attempts: dict[tuple[int, int], tuple[object, list[RecordedBatch]]] = {}
        """For each process whose range sync used all its attempts, the progress of that sync and
        the batches that it merged in part.
        """
        self._accounts: dict[str, None] = {}
        self._values: dict[tuple[int, int], tuple[dict[str, LWWMap], dict[str, PNCounter]]] = {}
        """The open ledger and accounts of each process, cached because opening a value is slow."""

    def on_batch(self, host: Host, store: Store, since: int) -> None:
        """Record the local updates of `store` after the counter `since` as one batch."""
        log, last = store.log.get(store.replica, {}), store.context.last(store.replica)
        updates = [((store.replica, at), log[at]) for at in range(since + 1, last + 1)]
        if len(updates) > 1:
            self._batches.append(RecordedBatch(host.name, tuple(updates)))

    def register_accounts(self, *accounts: str) -> None:
        """Register `accounts` as counters between which the plan transfers amounts."""
        self._accounts |= dict.fromkeys(accounts)

    def check(self, host: Host, peer: Peer, now: int) -> None:
        """Report partial batches and unbalanced accounts at a ready member."""
        if not self._batches:
            return
        store, process = peer.store, (host.index, host.boots)
        # A range sync can use up its attempts before the member is ready.
        excused = self._split_by_range_sync(process, peer)
        if not peer.readiness.ready:
            return
        known, waiting = self._incomplete.get(process, (0, []))
        incomplete, partial, detail = [], [], ""
        for batch in (*waiting, *self._batches[known:]):
            seen = batch.count_seen(store)
            if seen < len(batch.updates):
                incomplete.append(batch)
            if 0 < seen < len(batch.updates):
                partial.append(batch)
                detail = (
                    f"only {seen} of {len(batch.updates)} updates in a batch from {batch.author}"
                )
        self._incomplete[process] = len(self._batches), incomplete
        if detail and peer.readiness.reason and not known:
            self._cut_off[process] = None
        if process in self._cut_off and (detail or is_syncing(store)):
            self._report.exempt("the member became ready without the announced data")
            return
        self._cut_off.pop(process, None)
        if partial and all(batch in excused for batch in partial):
            self._report.exempt("new batches arrived during five consecutive range syncs")
            return
        self._report.checked("whole")
        if detail:
            self._report("whole", host.name, now, detail)
        if not self._accounts:
            return
        ledger, accounts = self._values.setdefault(process, ({}, {}))
        for name in self._accounts if len(accounts) < len(self._accounts) else ():
            accounts[name] = accounts.get(name) or peer.open_value(name, PNCounter)
        if LEDGER not in ledger:
            ledger[LEDGER] = peer.open_value(LEDGER, LWWMap)
        total = sum(account.value for account in accounts.values())
        ledger_total = sum(ledger[LEDGER].values())
        places = (ValuePath(PNCounter.NAME, name) for name in accounts)
        if ledger_total or (total and not any(map(self._oracle.may_have_lost_increments, places))):
            detail = f"the accounts add up to {total} and the ledger to {ledger_total}, expected 0"
            self._report("whole", host.name, now, detail)

    def _split_by_range_sync(self, process: tuple[int, int], peer: Peer) -> list[RecordedBatch]:
        """Return the batches that were partial when a range sync merged its last attempt."""
        client = peer._replication.range_sync_client
        progress, batches = self._last_attempts.get(process, (None, []))
        is_last_attempt = client._round >= MAX_SYNC_ATTEMPTS
        if is_last_attempt and client._progress.is_complete and client._progress is not progress:
            batches = [b for b in self._batches if 0 < b.count_seen(peer.store) < len(b.updates)]
            self._last_attempts[process] = client._progress, batches
        return batches


def _earliest_expiry(write: Write | None, store: Store, now: int) -> int | None:
    """Return the earliest virtual time at which a new write may expire, or None without a TTL.

    A writer whose clock is behind assigns an expiry that is too early. The writer corrects the
    entry after learning the cluster time, and the oracle checks the correction.
    """
    if write is None or type(write[3]) not in EXPIRING_TYPES:
        return None
    return int(write[3].end * EXPIRY_UNIT_NS) - max(
        store.clock.present() - now, WALL_CLOCK_START_NS
    )
