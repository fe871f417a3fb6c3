"""Plant bugs, and print the history or scenario that catches each. `make mutants` runs this script.

The optional arguments select mutants by name. The exit status is 1 if a mutant survives.
"""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from multiprocessing import Pool

from tests.deployments.history import History, run_history, run_scenario
from tests.planting import Bug

MAX_CPU_SECONDS = 300

OUTDATED_MUTANT_ERRORS = "AttributeError", "IndexError", "NameError", "TypeError"
"""Errors that mean that a mutant no longer matches the code. They do not count as a catch."""


class Bugs:
    """Several changes that are planted together."""

    def __init__(self, *bugs: Bug) -> None:
        self._bugs = bugs

    @contextmanager
    def planted(self) -> Iterator[None]:
        with ExitStack() as stack:
            for bug in self._bugs:
                stack.enter_context(bug.planted())
            yield


HISTORY_MUTANTS = {
    # Premature confirmation.
    "handoff-before-commit": Bug(
        "gossip.lifecycle.handoff:Handoff._on_request", "body == COMMIT", "False"
    ),
    "handoff-to-a-leaver": Bug(
        "gossip.lifecycle.handoff:Handoff._send_status", "self._is_leaving", "False"
    ),
    "ack-before-arrival": Bug(
        "gossip.replication.ack_server:AckServer.on_merged",
        "self._store.context.covers(waiting.updates)",
        "True",
    ),
    "replica-confirms-before-commit": Bug(
        "gossip.sharding.executor:WriteExecutor._on_replicate",
        "self._when_saved(",
        "(lambda confirm, now: confirm(now))(",
    ),
    # Metadata that is compacted repeatedly, or from incomplete state.
    "archive-forgets-earlier-totals": Bug(
        "gossip.counters.archived_parts:ArchivedParts._archive_slice",
        "self.totals_of(block)",
        "{}",
    ),
    "writer-table-is-saved-once": Bug(
        "gossip.sharding.replicas:ShardReplicas._save_writer_table",
        "record != saved.get(key)",
        "key != WRITER_TABLE_KEY or key not in saved",
    ),
    # Replaced concurrent writes, and names that are used again.
    "push-names-one-replaced-write": Bug(
        "crdt.store.short_context:ShortContexts.before_write", "= foreign if", "= foreign[:1] if"
    ),
    "drop-keeps-the-deadline": Bug(
        "gossip.expiry.expiry_commands:ExpiryCommands.drop_now", "has_deadline or hidden", "hidden"
    ),
    "reset-part-is-used-again": Bug("crdt.core.lanes:LaneWriter.new_part", "+= 1", "= 1"),
    # Short-lived processes.
    "trust-starts-over-in-each-process": Bug(
        "gossip.clock.cluster_clock:ClusterClock._update_trusted",
        "self._trusted.observe(self._offset, self._last_read_at, TRUSTED_AFTER_NS)",
        "self._trusted.offset = None",
    ),
    "confirmed-time-is-not-inherited": Bug(
        "gossip.clock.cluster_clock:ClusterClock._inherit", "if confirmed_time and", "if False and"
    ),
    # Long logs and eviction.
    "overwrites-end-the-wait": Bug(
        "gossip.replication.absence_waits:AbsenceWaits.end_exhausted",
        "self.budget.charge(names)",
        "list(names) * (sum(map(len, self.budget._store.log.values()))"
        " >= self._shared.timing.horizon_events)",
    ),
    "overwrites-end-the-wait-of-shards": Bug(
        "gossip.sharding.expiry:ShardExpiry._limit_tombstones",
        "self._bound_of_latest(limit)",
        "self._bound_of_latest(1 if limit <= sum("
        "each.shard.seen.count_dots() for each in self._replicas.by_shard.values()) else 10**9)",
    ),
    # Exact limiters.
    "leaver-discards-its-quota": Bug(
        "gossip.persistence:Persistence.take_quotas", "if saved is None", "if True"
    ),
    "resumption-forgets-usage": Bug(
        "gossip.coordination.quota_borrowing:ExactRateLimits.add_usage",
        "share.used += used",
        "pass",
    ),
    # Unequal hosts.
    "load-limit-keeps-replicas-on-one-host": Bug(
        "gossip.sharding.host_spreading:spread_across_hosts", "min(holder_count, host_count)", "0"
    ),
    # Restore options.
    "undelete-overwrites-sharded-entries": Bug(
        "gossip.restore.sharded:ShardPlanner.plan",
        "else options.overwrite",
        "else options.undelete",
    ),
    "restore-ignores-only": Bug(
        "gossip.restore.selection:is_selected",
        "options.only is None or name_of(key) in options.only",
        "True",
    ),
}

FIRST_SEEDS = {
    "late-deadline-expires-later-writes": 13,
    "handoff-before-commit": 14,
    "handoff-to-a-leaver": 14,
    "archive-forgets-earlier-totals": 46,
    "trust-starts-over-in-each-process": 81,
    "leaver-discards-its-quota": 14,
    "resumption-forgets-usage": 14,
    "load-limit-keeps-replicas-on-one-host": 6,
}
"""Where the search starts for the mutants that need an uncommon setup or operation."""

OPERATIONS_OF = {
    "overwrites-end-the-wait": ["long_absence"],
    "overwrites-end-the-wait-of-shards": ["long_absence"],
}
"""The operations of every history, for the mutants that only a rare operation can reveal."""

SCENARIO_MUTANTS = {
    "starts": {
        "silence-means-absent": Bug(
            "gossip.lifecycle.readiness:ReadinessCheck._advance_search",
            " or self.search.wait_reason()",
            "",
        ),
        "search-ignores-other-searches": Bug(
            "gossip.lifecycle.search:Search.on_report", "self.reports[name] = state", "pass"
        ),
        "bootstrap-is-ignored": Bug(
            "gossip.lifecycle.cluster_data:ClusterData.wait_reason", "self.may_found or", "True or"
        ),
        "last-copy-does-not-wait": Bug(
            "gossip.lifecycle.silent_addresses:SilentAddresses.is_waiting",
            "bool(self._addresses)",
            "False",
        ),
    },
    "leaves": {
        "leaver-ignores-failed-members": Bug(
            "gossip.lifecycle.handoff:Handoff.may_lack_data",
            "self.unreachable_members(now)",
            "False",
        ),
        "leaver-abandons-its-shards": Bug(
            "gossip.lifecycle.shard_wait:should_wait_for_shards",
            "progress.has_endangered_writes()",
            "False",
        ),
    },
    "tombstones": {
        "stable-without-absent-members": Bug(
            "gossip.replication.stability:Stability._advance_stability",
            "names = absent + ",
            "names = ",
        ),
        "eviction-collects-tombstones": Bug(
            "crdt.store.garbage_collector:GarbageCollector.evict",
            "log.evicted.add_garbage(key, replica, counter)",
            "self._collect_key(key, kernel.context)",
        ),
        "stable-without-absent-disks": Bug(
            "gossip.replication.stability:Stability._advance_stability",
            "self.waits.absences.awaited()",
            "[]",
        ),
        "shards-purge-despite-absent-members": Bug(
            "gossip.sharding.expiry:ShardExpiry.tombstone_bound", "if absent:", "if False:"
        ),
        "stable-before-earlier-puts-arrive": Bug(
            "gossip.replication.stability:Stability._advance_report",
            "progress.advance_covered_report(self._store.context)",
            "progress.advance_covered_report(progress.reported)",
        ),
        "absences-share-one-budget": Bug(
            "gossip.replication.absence_waits:AbsenceWaits.end_exhausted",
            "self.budget.charge(names)",
            "self.budget.charge(names) and list(names)",
        ),
    },
    "lost_hosts": {
        "one-round-releases-a-checkpoint": Bug(
            "gossip.replication.checkpoint_rounds:CheckpointRounds.advance",
            "self.phase is Phase.SECOND_ROUND",
            "True",
        ),
        "second-round-trusts-the-member-table": Bug(
            "gossip.replication.checkpoint_rounds:CheckpointRounds.advance",
            "self._write_marker()",
            "[]",
        ),
        "any-stop-confirms-a-checkpoint": Bug(
            "gossip.replication.checkpoint_rounds:CheckpointRounds.advance",
            "not self.confirmed >= awaited or ",
            "",
        ),
    },
    "expiries": {
        "excess-expired-keys-are-never-freed": Bug(
            "gossip.expiry.entry_expiry:EntryExpiry.expire_slice",
            "key = self._retained.popleft().key",
            "key = self._retained.popleft().key * (len(self._retained) < MAX_RETAINED_KEYS)",
        ),
        "listing-skips-concurrent-writes": Bug(
            "crdt.core.expiry:ExpiryIndex.prepare_read", "<= now", "< 0"
        ),
        "length-includes-overdue-keys": Bug(
            "crdt.core.expiry:ExpiryIndex.count_overdue", "return ", "return 0 * "
        ),
    },
    "directories": {
        "old-copy-resumes-quota-again": Bug(
            "gossip.coordination.quota_resumption:QuotaResumption._on_reservation",
            "is_continuation or is_newer",
            "True",
        ),
        "majority-resumes-quota": Bug(
            "gossip.coordination.quota_resumption:QuotaResumption._on_agreed",
            "not self._agreed.keys() >= set(record.acceptors)",
            "2 * len(self._agreed) <= len(record.acceptors)",
        ),
    },
    "deadlines": {
        "late-write-keeps-the-deadline": Bug(
            "gossip.expiry.cutoff_writer:CutoffWriter._resume",
            "is_final=True",
            "is_final=False",
        ),
        "restart-forgets-passed-deadline": Bug(
            "gossip.expiry.expiry_state:was_saved_before", "return True", "return False"
        ),
        "late-deadline-expires-later-writes": Bug(
            "gossip.expiry.expired_names:ExpiredNames._evaluate",
            "self.upcoming.get(name, ())",
            "self.upcoming.get(name, [*filter(is_deadline, writes)] * (name not in self.expired))",
        ),
    },
    "acknowledgments": {
        "ack-ignores-third-members": Bug(
            "gossip.replication.ack_server:AckServer.on_request",
            "if request.other_dots",
            "if False",
        ),
        "ack-ignores-a-different-hash": Bug(
            "gossip.replication.ack_client:AckClient.on_ack", "if ack.hash_differs", "if False"
        ),
    },
    "shards": {
        "handoff-needs-only-one-holder": Bug(
            "gossip.sharding.replica_handoff:ReplicaHandoff.drop_if_confirmed",
            "complete.issuperset(holders)",
            "bool(complete)",
        ),
        "increment-ignores-other-replicas": Bug(
            "gossip.sharding.executor:WriteExecutor._apply_unrecorded",
            "if remote is not None:",
            "if False:",
        ),
        "increment-uses-an-outdated-read": Bug(
            "gossip.sharding.read_before_write:ReadBeforeWrite._report",
            "if latest.stamp > stamp or",
            "if latest.stamp or",
        ),
        "retried-increment-is-applied-again": Bug(
            "gossip.sharding.operation_history:OperationHistory.get",
            "self._by_id.get(operation_id)",
            "None",
        ),
    },
    "batches": {
        "push-overtakes-its-batch": Bug(
            "crdt.store.store:Store.is_missing_batches",
            "not covered.covers(missing)",
            "False",
        ),
        "range-sync-ignores-new-batches": Bug(
            "gossip.replication.range_sync_client:RangeSyncClient._merge_or_restart",
            "can_restart and not has_all_batches",
            "False",
        ),
        "relay-forgets-synced-batches": Bug(
            "gossip.replication.range_sync_client:RangeSyncClient._merge_or_restart",
            "if is_complete and in_all_ranges is not None",
            "if False",
        ),
    },
    "rights": {
        "heir-is-named-before-the-commit": Bug(
            "gossip.counters.rights:CounterRights._save_wills",
            "self._when_saved(",
            "(lambda confirm, now: confirm(now))(",
        ),
        "leaver-adopts-after-its-will": Bugs(
            Bug(
                "gossip.lifecycle.final_writes:FinalWrites.adopt_predecessors",
                "if self.",
                "if False and self.",
            ),
            Bug(
                "gossip.counters.adoptions:Adoptions._must_wait",
                "self._heirs.will_of(self._store.replica) is not None",
                "False",
            ),
        ),
        "record-counts-before-the-catch-up": Bug(
            "gossip.counters.heirs:Heirs.read", "if any(", "if False and any("
        ),
        "holder-spends-claimed-rights": Bug(
            "gossip.counters.heirs:Heirs.read",
            "self.pending_wills[replica] = will",
            "self.pending_wills[replica] = will; self._heirs[replica] = heir",
        ),
    },
    "bursts": {
        "backup-has-the-limits-of-a-message": Bug(
            "crdt.maintenance.backup:decode_chunk", "keys_ahead=False", "keys_ahead=True"
        ),
    },
    "range_syncs": {
        "push-ignores-the-limit-of-dead-dots": Bug(
            "gossip.replication.push_sender:_is_accepted", "not fragment.key_contexts", "True"
        ),
    },
    "transfers": {
        "large-entry-joins-a-full-transfer": Bug(
            "crdt.types.shard:Shard.encode_missing",
            "entry_size > MAX_SHARD_TRANSFER_BYTES",
            "False",
        ),
    },
    "restores": {
        "cancelled-merge-never-ends": Bug(
            "node.backup.restore:_merge_store",
            "merge.end(",
            "trio.current_effective_deadline() < 0 or merge.end(",
        ),
    },
}
"""The bugs that each scenario must catch."""

SCENARIO_OF = {name: scenario for scenario, bugs in SCENARIO_MUTANTS.items() for name in bugs}

MUTANTS = HISTORY_MUTANTS | {
    name: bug for bugs in SCENARIO_MUTANTS.values() for name, bug in bugs.items()
}


def find_catch(name: str) -> tuple[History | None, float]:
    """Return the first run that fails only with the mutant `name`, and the CPU seconds so far."""
    if name in SCENARIO_OF:
        run = partial(run_scenario, SCENARIO_OF[name])
    else:
        run = partial(run_history, operations=OPERATIONS_OF.get(name, ()))
    seconds = 0.0
    for seed in count(FIRST_SEEDS.get(name, 0)):
        with MUTANTS[name].planted():
            history = run(seed)
        seconds += history.cpu_seconds
        if history.failure and not run(seed).failure:
            last_line = history.failure.splitlines()[-1]
            assert not last_line.startswith(OUTDATED_MUTANT_ERRORS), f"{name}: {history.failure}"
            return history, seconds
        if seconds >= MAX_CPU_SECONDS:
            break
    return None, seconds


def describe_search(name: str) -> tuple[bool, str]:
    """Return whether a run catches the mutant `name`, and its row of the table."""
    history, seconds = find_catch(name)
    outcome = "SURVIVED"
    if history:
        outcome = f"seed {history.seed}: {history.failure.splitlines()[-1]:.200}"
    source = SCENARIO_OF.get(name, "histories")
    return history is not None, f"{name:40} {source:15} {seconds:5.1f} CPU s  {outcome}"


def main(names: list[str]) -> int:
    """Print one row per mutant as soon as its result is known."""
    survivors = 0
    with Pool() as pool:
        for is_caught, row in pool.imap_unordered(describe_search, names or MUTANTS):
            survivors += not is_caught
            print(row, flush=True)
    print(f"{len(names or MUTANTS)} deployment mutants, {survivors} survived")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
