"""Checks that every planted defect is caught by its designated test."""

from __future__ import annotations

import pytest

from tests.crdt.mutants import CONVERGES, MUTANTS, Mutant

# The convergence test may have to search hundreds of histories before it finds a defect.
CASES = [
    pytest.param(mutant, marks=pytest.mark.long) if mutant.caught_by is CONVERGES else mutant
    for mutant in MUTANTS
]


@pytest.mark.parametrize("mutant", CASES, ids=repr)
def test_mutant_is_caught(mutant: Mutant) -> None:
    assert mutant.is_caught(), f"{mutant!r} survives {mutant.check}"


def test_mutant_names_are_unique() -> None:
    assert len({repr(mutant) for mutant in MUTANTS}) == len(MUTANTS)
