"""Mutation testing: defects planted in the real code, each with the test that must catch it.

A passing suite means little unless it is known to fail on broken code. The tests listed here run
unmodified, with their own strategies. `make mutants` prints the table.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
from hypothesis import Phase, settings

from coterie.crdt import CrdtError
from tests.crdt import broken_kernel as kernel
from tests.crdt import broken_types as types
from tests.crdt.core import (
    test_clock,
    test_codec,
    test_codec_writing,
    test_context,
    test_expiry,
    test_kernel,
    test_key_index,
)
from tests.crdt.store import test_batch, test_durability, test_store, test_sync_model
from tests.crdt.types import (
    test_bounded_counter,
    test_counter,
    test_ewflag,
    test_lwwmap,
    test_mvregister,
    test_ormap,
    test_orset,
)

SETTINGS = "_hypothesis_internal_use_settings"
"""The attribute in which Hypothesis stores a test's settings. If it moves, tests run slower."""


@dataclass(frozen=True)
class Mutant:
    """A planted defect and the test that must catch it."""

    plant: Callable[[pytest.MonkeyPatch], None]
    caught_by: Callable[..., None]
    arguments: tuple[Any, ...] = ()
    """The arguments for a parametrized test."""

    def __repr__(self) -> str:
        return self.plant.__name__

    @property
    def check(self) -> str:
        """The name of the test, with its arguments."""
        module = self.caught_by.__module__.rpartition(".")[2]
        arguments = "".join(f"[{argument!r:.20}]" for argument in self.arguments)
        return f"{module}.{self.caught_by.__name__}{arguments}"

    def is_caught(self) -> bool:
        """Return whether the test fails with the defect in place. A crash does not count."""
        with pytest.MonkeyPatch.context() as patch:
            if original := getattr(self.caught_by, SETTINGS, None):
                patch.setattr(self.caught_by, SETTINGS, _first_failure(original))
            self.plant(patch)
            try:
                self.caught_by(*self.arguments)
            except AssertionError, CrdtError, pytest.fail.Exception:
                return True
        return False


def _first_failure(original: settings) -> settings:
    """Return settings that try ten times as many examples and stop at the first failure.

    The test's usual number of examples may be too low, and shrinking is not needed.
    """
    phases = [phase for phase in original.phases if phase is not Phase.shrink]
    many = 10 * original.max_examples
    return settings(original, phases=phases, report_multiple_bugs=False, max_examples=many)


CONVERGES = test_sync_model.test_stores_converge_to_the_live_dots

MUTANTS: list[Mutant] = [
    # Replication.
    Mutant(kernel.adopts_sender_context, CONVERGES),
    Mutant(kernel.discards_extra_context, CONVERGES),
    Mutant(kernel.sends_dots_without_their_keys, CONVERGES),
    Mutant(kernel.ignores_sender_context, CONVERGES),
    Mutant(kernel.prunes_extra_context_early, CONVERGES),
    Mutant(
        kernel.omits_extra_context_from_messages,
        test_sync_model.test_relayed_leaf_includes_its_extra_context,
    ),
    Mutant(kernel.resurrects_removed_writes, CONVERGES),
    Mutant(kernel.removes_unseen_writes, CONVERGES),
    Mutant(kernel.removes_without_a_dot, CONVERGES),
    Mutant(
        kernel.omits_live_dots_from_context,
        test_store.test_leaf_covers_the_dots_of_all_its_live_writes,
    ),
    Mutant(
        kernel.omits_extra_context_from_records,
        test_durability.test_extra_context_survives_a_crash,
    ),
    Mutant(
        kernel.omits_context_from_digest, test_store.test_digests_are_equal_exactly_when_states_are
    ),
    Mutant(
        kernel.splits_batches,
        test_batch.test_batch_is_sent_and_forwarded_in_one_message,
    ),
    Mutant(
        kernel.splits_forwarded_batches,
        test_batch.test_batch_is_sent_and_forwarded_in_one_message,
    ),
    Mutant(kernel.accepts_partial_batches, test_batch.test_no_replica_exposes_a_partial_batch),
    Mutant(kernel.skips_a_key_on_rollback, test_batch.test_exception_rolls_back_batch),
    Mutant(
        kernel.timestamps_batch_writes_individually,
        test_batch.test_one_of_two_concurrent_batches_wins_all_keys,
    ),
    # Contexts, joins and ordering.
    Mutant(
        kernel.treats_gaps_as_seen,
        test_context.test_gaps_close_in_any_arrival_order,
    ),
    Mutant(kernel.aliases_context_copies, test_context.test_copy_is_independent),
    Mutant(kernel.reuses_dots, test_kernel.test_deserialized_replica_continues_its_dot_counter),
    Mutant(
        kernel.omits_context_from_deltas,
        test_orset.test_remove_arriving_early_cancels_late_add,
    ),
    Mutant(kernel.never_updates_key_index, test_key_index.test_index_matches_sorted_keys),
    Mutant(
        kernel.encodes_in_arrival_order,
        test_codec_writing.test_equal_states_encode_equally_regardless_of_merge_order,
    ),
    Mutant(
        kernel.accepts_writes_outside_context,
        test_codec.test_invalid_field_is_rejected,
        (test_codec.body_with(3, new=[0, 1, 4]),),
    ),
    # Semantics of the types.
    Mutant(
        types.drops_the_losing_sibling,
        test_kernel.test_deleting_the_winner_reveals_the_concurrent_write,
    ),
    Mutant(
        types.breaks_ties_by_arrival,
        test_lwwmap.test_later_timestamp_wins_and_replica_name_breaks_ties,
    ),
    Mutant(
        types.deletes_without_a_tombstone, test_lwwmap.test_delete_competes_like_any_other_write
    ),
    Mutant(
        types.resets_without_a_tombstone,
        test_counter.test_reset_removes_observed_updates_and_keeps_concurrent_updates,
    ),
    Mutant(
        types.sums_concurrent_resets,
        test_counter.test_concurrent_resets_do_not_subtract_twice,
    ),
    Mutant(
        types.sums_concurrent_parts,
        test_counter.test_reset_removes_observed_updates_and_keeps_concurrent_updates,
    ),
    Mutant(types.lets_removals_win, test_orset.test_add_survives_concurrent_remove),
    Mutant(types.lets_disabling_win, test_ewflag.test_enable_survives_concurrent_disable),
    Mutant(
        types.deletes_only_the_first_level,
        test_ormap.test_delete_removes_observed_data_at_every_depth,
        ("register",),
    ),
    Mutant(
        types.spends_without_rights, test_bounded_counter.test_partitioned_replicas_cannot_oversell
    ),
    Mutant(types.keeps_transferred_rights, test_bounded_counter.test_transfer_moves_rights),
    Mutant(
        types.hides_concurrent_values,
        test_mvregister.test_concurrent_values_are_kept_until_the_next_write,
    ),
    Mutant(
        types.ignores_drift_limit,
        test_clock.test_received_timestamps_advance_clock_within_drift_limit,
    ),
    Mutant(
        types.ignores_replaced_timestamp, test_clock.test_tick_is_later_than_the_replaced_timestamp
    ),
    # Expiry.
    Mutant(
        types.shows_expired_writes,
        test_expiry.test_set_elements_and_register_values_expire,
        (test_expiry.FakeTime(),),
    ),
    Mutant(
        types.drops_expired_writes_early,
        test_expiry.test_member_with_fast_clock_forwards_locally_expired_writes,
        (test_expiry.FakeTime(),),
    ),
    Mutant(
        types.hashes_expiring_writes,
        test_expiry.test_digest_excludes_expiring_writes,
        (test_expiry.FakeTime(),),
    ),
]
