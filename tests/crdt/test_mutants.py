"""The planted defects still fit the code. `show_mutants.py` checks that the tests catch them."""

import pytest

from tests.crdt.mutants import MUTANTS, Mutant


@pytest.mark.source_dependent
@pytest.mark.parametrize("mutant", MUTANTS, ids=repr)
def test_mutant_still_applies(mutant: Mutant) -> None:
    with pytest.MonkeyPatch.context() as patch:
        mutant.plant(patch)


def test_mutant_names_are_unique() -> None:
    assert len({repr(mutant) for mutant in MUTANTS}) == len(MUTANTS)
