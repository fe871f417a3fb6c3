"""A sweep catches mutants: a few of them here, all of them in `make mutants`."""

from __future__ import annotations

import inspect
import re

import pytest

from coterie.sim.plans.runner import play
from coterie.sim.search.swarm import draw
from tests.marks import few
from tests.sim.mutants import MUTANTS, Mutant
from tests.sim.test_mutants_in_unit_tests import NOTICED, ROOT

QUICK = {
    "foreign_incarnation": 0,
    "lanes_belong_to_names": 0,
    "keeps_a_lane_after_its_handoff": 19,
    "takes_a_lane_without_catching_up": 10,
    "collects_the_parts_of_other_lanes": 10,
    "reuses_the_key_of_a_reset_part": 10,
    "omits_acceptors_that_left": 143,
    "claims_without_all_acceptors": 143,
    "confirms_a_claim_before_saving_it": 143,
    "confirms_competing_claims": 417,
    "waits_for_no_absent_directory": 39,
    "any_leave_counts_as_a_handoff": 199,
    "expires_by_its_own_clock": 63,
    "remembers_its_start_by_the_wall_clock": 13,
    "a_successor_is_no_heir": 438,
    "forgets_its_earlier_replicas_at_once": 4,
    "no_refutation": 7,
    "suspects_for_ever": 0,
    "one_boot_of_nonces": 1,
    "never_pulls": 0,
    "does_not_save_data": 0,
    "one_replica_for_all_boots": 0,
    "counts_accusers_twice": 0,
    "one_refusal_is_a_verdict": 4,
    "everybody_is_asked": 4,
    "one_answer_is_enough": 2,
    "epochs_are_not_compared": 3,
    "decrements_do_not_count": 1,
    "discards_nothing": 2,
    "digest_forgets_removals": 1,
    "entries_belong_to_names": 3,
    "nobody_is_asked": 3,
    "owners_stay": 0,
    "promises_twice": 3,
    "keeps_what_it_gives": 1,
    "takes_answers_twice": 3,
    "one_copy_is_enough": 15,
}
"""Some mutants, each with a seed that catches it; `make mutants` tries all of them."""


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


class CheckedPatch(pytest.MonkeyPatch):
    """Also checks that a replacement accepts the arguments of the function that it replaces."""

    def setattr(self, *arguments):
        if len(arguments) == 2:  # a dotted path, and the value
            return super().setattr(*arguments)
        target, name, value = arguments
        honest = inspect.getattr_static(target, name)
        if inspect.isfunction(honest) and inspect.isfunction(value):
            parameters = inspect.signature(honest).parameters.values()
            positional = [each for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD]
            required = [each for each in positional if each.default is each.empty]
            inspect.signature(value).bind_partial(*required)
        return super().setattr(target, name, value)


def test_every_mutant_still_applies() -> None:
    for breaks in (*(mutant.breaks for mutant in MUTANTS), *NOTICED):
        with CheckedPatch.context() as patch:
            breaks(patch)
            assert patch._setattr or patch._setitem, f"{breaks.__name__} changes nothing"


def test_mutants_use_only_private_names_that_exist() -> None:
    def private(paths, before):
        text = "".join(path.read_text("utf-8") for path in paths)
        return set(re.findall(rf"{before}(_[a-z]\w+)", text))

    source = [
        path for package in ("crdt", "gossip", "node") for path in (ROOT / package).rglob("*.py")
    ]
    mutants = [*ROOT.glob("tests/*/broken_*.py"), ROOT / "sim/canaries/protocol_defects.py"]
    assert len(mutants) > 10
    assert private(mutants, r"\.") - private(source, r"\b") == set()
