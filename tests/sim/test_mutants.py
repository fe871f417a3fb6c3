"""A sweep catches mutants: a few of them here, all of them in `make mutants`."""

from __future__ import annotations

import pytest

from coterie.sim.plans.runner import play
from coterie.sim.search.swarm import draw
from tests.marks import few
from tests.sim.mutants import MUTANTS, Mutant

QUICK = {
    "no_refutation": 0,
    "foreign_incarnation": 0,
    "suspects_for_ever": 0,
    "one_boot_of_nonces": 0,
    "never_pulls": 0,
    "does_not_save_data": 0,
    "one_replica_for_all_boots": 0,
    "decrements_do_not_count": 0,
    "discards_nothing": 2,
    "counts_accusers_twice": 0,
    "one_refusal_is_a_verdict": 0,
    "everybody_is_asked": 4,
    "one_answer_is_enough": 1,
    "epochs_are_not_compared": 0,
    "entries_belong_to_names": 3,
    "nobody_is_asked": 3,
    "owners_stay": 0,
    "promises_twice": 4,
    "keeps_what_it_gives": 1,
    "takes_answers_twice": 3,
    "one_copy_is_enough": 15,
}
"""Mutants that one of the first seeds catches, with that seed; `make mutants` tries all of them."""


@pytest.mark.parametrize("mutant", few([m for m in MUTANTS if repr(m) in QUICK], 2), ids=repr)
def test_a_mutant_is_caught(mutant: Mutant) -> None:
    """By the seed above. Where plans are drawn in another way since, by one of the next."""
    assert mutant.caught(seeds=5, first=QUICK[repr(mutant)]) is not None


def test_there_are_mutants_enough_and_each_is_named_once() -> None:
    names = [repr(mutant) for mutant in MUTANTS]
    assert len(names) == len({*names}) >= 20
    assert {*QUICK} <= {*names}


def test_a_mutant_that_survives_is_told_from_one_that_is_caught() -> None:
    assert play(draw(219)).violations == ()
    assert Mutant(lambda patch: None).caught(seeds=1, first=219) is None
