"""Random histories: whatever is repeated, lost or stolen, honest members end up on their own."""

import pytest

from tests.gossip.encryption.histories import one_thief, two_operators
from tests.marks import few


@pytest.mark.parametrize("seed", few(range(12)))
def test_a_thief_stays_out_wherever_nobody_was_cut_off_with_it(seed: int) -> None:
    assert one_thief(seed) == []


@pytest.mark.parametrize("seed", few([1, 0, 3, 2, *range(4, 12)]))
def test_two_operators_on_two_sides_end_with_one_keyring(seed: int) -> None:
    assert two_operators(seed) == []
