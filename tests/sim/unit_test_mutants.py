"""The mutants that random plans rarely catch, each with the unit test that catches it."""

from pathlib import Path

from tests.sim import (
    broken_collection,
    broken_coordination,
    broken_disks,
    broken_encryption,
    broken_gossip,
    broken_limits,
    broken_sharding,
)

ROOT = Path(__file__).parents[2]
DEFECTS = (
    broken_gossip,
    broken_limits,
    broken_encryption,
    broken_disks,
    broken_collection,
    broken_coordination,
    broken_sharding,
)
CAUGHT_BY = {inject: test for defects in DEFECTS for inject, test in defects.CAUGHT_BY.items()}
