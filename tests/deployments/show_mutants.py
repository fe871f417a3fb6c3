"""Plant bugs, and print the history that catches each. `make mutants` runs this script.

The optional arguments select mutants by name. The exit status is 1 if a mutant survives.
"""

from __future__ import annotations

import sys
from itertools import count

from tests.deployments.history import History, run_history
from tests.planting import Bug

MAX_CPU_SECONDS = 300

MUTANTS = {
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
    "stable-without-absent-members": Bug(
        "gossip.replication.stability:Stability._stable_context", "(*running, *absent)", "running"
    ),
    # Replaced concurrent writes, and names that are used again.
    "push-names-one-replaced-write": Bug(
        "crdt.store.short_context:ShortContexts.before_write", "= foreign if", "= foreign[:1] if"
    ),
    "drop-keeps-the-deadline": Bug(
        "gossip.expiry.expiry_commands:ExpiryCommands.drop_now", "has_deadline or hidden", "hidden"
    ),
    "reset-part-is-used-again": Bug("crdt.core.lanes:LaneWriter.new_part", "+= 1", "= 1"),
}


def find_catch(bug: Bug) -> tuple[History | None, float]:
    """Return the first history that fails only with `bug`, and the CPU seconds until then."""
    seeds, seconds = count(), 0.0
    while seconds < MAX_CPU_SECONDS:
        with bug.planted():
            history = run_history(next(seeds))
        seconds += history.cpu_seconds
        if history.failure and not run_history(history.seed).failure:
            return history, seconds
    return None, seconds


def main(names: list[str]) -> int:
    """Print one row per mutant as soon as its result is known."""
    survivors = 0
    for name in names or MUTANTS:
        history, seconds = find_catch(MUTANTS[name])
        survivors += history is None
        outcome = f"seed {history.seed}: {history.failure:.200}" if history else "SURVIVED"
        print(f"{name:32} {seconds:4.0f} CPU s  {outcome}", flush=True)
    print(f"{len(names or MUTANTS)} deployment mutants, {survivors} survived")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
