"""Random runs with sharded maps keep what was promised; many more of them run by hand."""

import pytest

from tests.gossip.sharding.adversary import play


@pytest.mark.parametrize(
    ("seed", "copies", "seconds"),
    [
        (1, 2, 20),
        *(pytest.param(n, 2 + n % 2, 60, marks=pytest.mark.long) for n in range(40)),
    ],
)
@pytest.mark.timeout(300)
def test_what_was_promised_holds(seed, copies, seconds):
    world = play(seed, copies, seconds)
    assert not world.problems
    assert world.did["writes"] > 50
    assert world.did["reads"] > 50
