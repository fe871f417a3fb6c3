"""Tests for `LWWRegister`, in which the write with the latest timestamp wins."""

import pytest

from coterie.crdt import LWWRegister, OutOfRange
from tests.crdt.types.registers import new_register


def test_later_timestamp_wins_and_replica_name_breaks_ties() -> None:
    early, late, tied = (new_register(LWWRegister, *who) for who in [("z", 1), ("a", 2), ("b", 2)])
    for register, value in [(early, "early"), (late, "late"), (tied, "tied")]:
        register.set(value)
    for order in [(early, late), (late, early)]:
        register = new_register(LWWRegister, "c")
        for other in order:
            register.merge(other)
        assert register.value == "late"
        register.merge(tied)
        assert register.value == "tied"


def test_out_of_range_clock_raises_and_changes_nothing() -> None:
    a = new_register(LWWRegister, "a", now=2**63)
    with pytest.raises(OutOfRange):
        a.set(1)
    assert a == LWWRegister("b")
