"""Mutants: planted bugs in the real code, each of which a sweep of the simulator must find.

A simulator that finds nothing may be blind. Every mutant breaks one rule of `gossip` or `crdt`;
`caught` plays the plans of `coterie sim sweep`, seed by seed, until an invariant is broken. A
mutant that survives `SEEDS` plans is a bug of the simulator. The defects of the canaries are
mutants too, and must be found without the steps that a canary adds.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from time import perf_counter
from typing import Any

import pytest

from coterie.sim.canaries import protocol_defects
from coterie.sim.plans.runner import play
from coterie.sim.search.swarm import draw
from tests.sim import broken_collection as collection
from tests.sim import broken_coordination as coordination
from tests.sim import broken_data as data
from tests.sim import broken_gossip as gossip
from tests.sim import broken_limits as limits
from tests.sim import broken_messaging as speech
from tests.sim import broken_services as services
from tests.sim import broken_sharding as sharding

SEEDS = 500
"""Limit on the seeds until a mutant is caught."""

OUTDATED = AttributeError, NameError, TypeError
"""The errors of a mutant that no longer fits the code. Such a mutant does not count as caught."""


@dataclass(frozen=True)
class Mutant:
    """One planted bug."""

    breaks: Callable[[Any], None]

    def __repr__(self) -> str:
        return self.breaks.__name__

    def caught(self, seeds: int = SEEDS, first: int = 0) -> Caught | None:
        """The first violation that it causes in so many plans; None when it survives."""
        began = perf_counter()
        with pytest.MonkeyPatch.context() as patch:
            self.breaks(patch)
            for seed in range(first, first + seeds):
                violations = play(draw(seed)).violations
                if violations:
                    found = violations[0]
                    if isinstance(found.__cause__, OUTDATED):
                        raise found.__cause__
                    return Caught(found.invariant, seed, found.time, perf_counter() - began)
        return None


@dataclass(frozen=True)
class Caught:
    """The violation that caught a mutant."""

    invariant: str
    seed: int
    time: float
    """Virtual seconds from the start of that run."""
    wall_seconds: float
    """Real seconds of the sweep until then."""


MUTANTS = tuple(
    Mutant(breaks)
    for breaks in (
        gossip.no_refutation,
        gossip.refutes_as_before,
        gossip.foreign_incarnation,
        gossip.nobody_is_called_again,
        gossip.suspects_for_ever,
        gossip.the_same_is_probed,
        gossip.news_for_ever,
        gossip.no_new_epoch,
        gossip.one_boot_of_nonces,
        gossip.opens_what_was_altered,
        gossip.never_pulls,
        gossip.does_not_save_data,
        gossip.one_replica_for_all_boots,
        gossip.dead_are_news,
        gossip.believes_any_accuser,
        gossip.believes_any_record,
        gossip.counts_accusers_twice,
        gossip.one_refusal_is_a_verdict,
        gossip.believes_one_verdict,
        gossip.late_verdicts_count,
        gossip.nacks_are_ignored,
        gossip.nacks_are_not_sent,
        gossip.joining_is_told_twice,
        gossip.recovery_is_not_told,
        gossip.leaving_is_told_as_failure,
        gossip.new_tags_are_not_told,
        gossip.forgets_the_dead_at_once,
        gossip.the_quorum_view_stays,
        speech.events_come_twice,
        speech.events_in_no_order,
        speech.losses_are_not_told,
        speech.nothing_is_repaired,
        speech.other_words,
        speech.everybody_is_asked,
        speech.answers_count_twice,
        speech.answers_after_the_end,
        speech.one_answer_is_enough,
        speech.leaves_without_a_word,
        speech.goodbyes_are_not_answered,
        speech.forced_leave_gives_way,
        speech.anybody_can_be_made_to_leave,
        speech.tags_without_a_new_incarnation,
        speech.epochs_are_not_compared,
        speech.blames_a_boot_for_the_last_one,
        speech.forgets_the_last_word,
        data.removals_are_not_told,
        data.removals_are_not_heard,
        data.dead_writes_return,
        data.knows_nothing_ahead,
        data.sees_all_that_it_hears_of,
        data.leaves_are_not_saved,
        data.decrements_do_not_count,
        data.discards_nothing,
        data.spends_the_rights_of_others,
        data.resets_remember_nothing,
        data.keeps_one_of_concurrent_writes,
        data.digest_forgets_removals,
        data.misses_the_last_key,
        data.batches_are_sent_in_parts,
        data.batches_are_passed_on_in_parts,
        data.comparisons_show_parts_of_batches,
        data.a_key_is_not_put_back,
        collection.lanes_belong_to_names,
        collection.keeps_a_lane_after_its_handoff,
        collection.takes_a_lane_without_catching_up,
        collection.collects_the_parts_of_other_lanes,
        collection.reuses_the_key_of_a_reset_part,
        collection.omits_acceptors_that_left,
        collection.claims_without_all_acceptors,
        collection.confirms_a_claim_before_saving_it,
        collection.confirms_competing_claims,
        collection.waits_for_no_absent_directory,
        collection.any_leave_counts_as_a_handoff,
        collection.expires_by_its_own_clock,
        collection.remembers_its_start_by_the_wall_clock,
        collection.a_successor_is_no_heir,
        collection.forgets_its_earlier_replicas_at_once,
        coordination.entries_belong_to_names,
        coordination.entries_of_the_dead_stay,
        coordination.nobody_is_asked,
        coordination.nobody_gives_way,
        coordination.terms_are_of_the_wall_clock,
        coordination.owners_stay,
        limits.counts_for_itself,
        limits.promises_twice,
        limits.keeps_what_it_gives,
        limits.takes_answers_twice,
        services.services_stay_without_their_member,
        services.withdrawn_services_come_back,
        sharding.drops_at_once,
        sharding.one_copy_is_enough,
        sharding.carries_out_what_is_late,
        protocol_defects.stale_claim,
        protocol_defects.second_life,
        protocol_defects.lying_ack,
        protocol_defects.hoarder,
        protocol_defects.lost_write,
        protocol_defects.false_receipt,
        protocol_defects.dot_twice,
        protocol_defects.blind_digest,
        protocol_defects.miscount,
        protocol_defects.plaintext,
    )
)
