"""Checks that the updates of a batch become visible together.

A ready member must never expose a partial batch. The checker records the updates and keys of each
batch. A member that has seen one update of a batch, whether its write is live or already replaced,
must have seen them all. In addition, random plans transfer amounts between accounts in batches, so
the balances that a reader sees must always add up to zero.

The guarantees have two exceptions. A member may give up waiting for the cluster's data and become
ready with a part of it. And a range sync starts over only a limited number of times when new
batches arrive.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from coterie.crdt import LWWMap, PNCounter, Store
from coterie.crdt.core.context import Dot
from coterie.gossip import Peer
from coterie.gossip.replication.range_sync_client import MAX_SYNC_ATTEMPTS
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Exemption, Report, Rule
from coterie.sim.invariants.oracle import Oracle
from coterie.sim.invariants.peer_state import (
    ProcessId,
    is_syncing,
    process_id,
)
from coterie.sim.value_paths import ValuePath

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
        return sum(
            dot in store.context or dot in store.extra_context_of(key) for dot, key in self.updates
        )

    def is_partial(self, store: Store) -> bool:
        """Return whether `store` has seen some, but not all, updates of this batch."""
        return 0 < self.count_seen(store) < len(self.updates)


@dataclass(slots=True)
class BatchReader:
    """The batches of one process, as of the last check."""

    examined: int = 0
    """The number of batches that the process either has completely, or has in `incomplete`."""
    incomplete: list[RecordedBatch] = field(default_factory=list)
    is_missing_data: bool = False
    """Whether the process became ready without the announced data, and has not caught up since."""
    exhausted_sync: object = None
    """The progress of the latest range sync that used all its attempts."""
    split_by_sync: list[RecordedBatch] = field(default_factory=list)
    """The batches that were partial when `exhausted_sync` completed."""
    values: dict[str, Any] = field(default_factory=dict)
    """The open ledger and accounts, cached because opening a value is slow."""


class BatchesChecker:
    """Checks that batches are atomic at every ready member."""

    def __init__(self, oracle: Oracle, report: Report) -> None:
        self._oracle = oracle
        self._report = report
        self._batches: list[RecordedBatch] = []
        self._readers: defaultdict[ProcessId, BatchReader] = defaultdict(BatchReader)
        self._accounts: dict[str, None] = {}

    def on_batch(self, host: Host, store: Store, since: int) -> None:
        """Record the local updates of `store` after the counter `since` as one batch."""
        log = store.log.get(store.replica, {})
        counters = range(since + 1, store.context.last(store.replica) + 1)
        updates = [((store.replica, counter), log[counter]) for counter in counters]
        if len(updates) > 1:
            self._batches.append(RecordedBatch(host.name, tuple(updates)))

    def register_accounts(self, *accounts: str) -> None:
        """Register `accounts` as counters between which the plan transfers amounts."""
        self._accounts |= dict.fromkeys(accounts)

    def check(self, host: Host, peer: Peer, now: int) -> None:
        """Report partial batches and unbalanced accounts at a ready member."""
        if not self._batches:
            return
        store = peer.store
        reader = self._readers[process_id(host)]
        # A range sync can use up its attempts before the member is ready.
        self._record_exhausted_sync(reader, peer)
        if not peer.readiness.ready:
            return
        batches = (*reader.incomplete, *self._batches[reader.examined :])
        reader.incomplete = [b for b in batches if b.count_seen(store) < len(b.updates)]
        partial = [batch for batch in reader.incomplete if batch.count_seen(store)]
        is_first_check = not reader.examined
        # A ready member has a `reason` only if it gave up waiting for something.
        if partial and is_first_check and peer.readiness.reason:
            reader.is_missing_data = True
        reader.examined = len(self._batches)
        if reader.is_missing_data and (partial or is_syncing(store)):
            self._report.exempt(Exemption.READY_WITHOUT_DATA)
            return
        reader.is_missing_data = False
        if partial and all(batch in reader.split_by_sync for batch in partial):
            self._report.exempt(Exemption.SYNC_ATTEMPTS_EXHAUSTED)
            return
        self._report.checked(Rule.ATOMIC_BATCH)
        if partial:
            batch = partial[-1]
            seen = f"{batch.count_seen(store)} of {len(batch.updates)}"
            detail = f"only {seen} updates in a batch from {batch.author}"
            self._report(Rule.ATOMIC_BATCH, host.name, now, detail)
        if self._accounts:
            self._check_balance(host, peer, reader.values, now)

    def _check_balance(self, host: Host, peer: Peer, values: dict[str, Any], now: int) -> None:
        for name in (*self._accounts, LEDGER):
            if name not in values:
                values[name] = peer.open_value(name, LWWMap if name == LEDGER else PNCounter)
        total = sum(values[name].value for name in self._accounts)
        ledger_total = sum(values[LEDGER].values())
        paths = (ValuePath(PNCounter.NAME, name) for name in self._accounts)
        if ledger_total or (total and not any(map(self._oracle.may_have_lost_increments, paths))):
            detail = f"the accounts add up to {total} and the ledger to {ledger_total}, expected 0"
            self._report(Rule.ATOMIC_BATCH, host.name, now, detail)

    def _record_exhausted_sync(self, reader: BatchReader, peer: Peer) -> None:
        """Record the partial batches if a range sync has just merged its last attempt."""
        client = peer.components.replication.range_sync_client
        is_exhausted = client._attempts >= MAX_SYNC_ATTEMPTS and client._received.is_complete
        if is_exhausted and client._received is not reader.exhausted_sync:
            reader.exhausted_sync = client._received
            reader.split_by_sync = [b for b in self._batches if b.is_partial(peer.store)]
