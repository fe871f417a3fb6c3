"""Checks that every planted defect is caught by its designated test."""

import pytest

from tests.crdt.mutants import MUTANTS, Mutant


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=repr)
def test_mutant_is_caught(mutant: Mutant) -> None:
    assert mutant.is_caught(), f"{mutant!r} survives {mutant.check}"


@pytest.mark.source_dependent
@pytest.mark.parametrize("mutant", MUTANTS, ids=repr)
def test_mutant_still_applies(mutant: Mutant) -> None:
    with pytest.MonkeyPatch.context() as patch:
        mutant.plant(patch)


def test_mutant_names_are_unique() -> None:
    assert len({repr(mutant) for mutant in MUTANTS}) == len(MUTANTS)
