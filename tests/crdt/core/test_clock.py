"""Tests for `HybridClock`: monotonicity, causality, and tolerance of wrong wall clocks."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import CausalContext, Delta, HybridClock, LWWMap, OutOfRange
from coterie.crdt.core.clock import MAX_DRIFT_NS, MAX_TIMESTAMP, MAX_WALL_CLOCK_NS
from coterie.crdt.core.fragment import Fragment

SECOND = 1_000_000_000
YEAR = 365 * 86400 * SECOND


class FakeWallClock:
    """A wall clock that the test controls."""

    def __init__(self, now: int = 1000 * SECOND) -> None:
        self.now = now

    def __call__(self) -> int:
        return self.now


@given(
    st.lists(
        st.tuples(st.sampled_from(["wall", "observe", "tick"]), st.integers(-5, 10**12)),
        max_size=30,
    )
)
def test_timestamps_are_strictly_monotonic(events: list[tuple[str, int]]) -> None:
    wall = FakeWallClock(0)
    clock = HybridClock(wall)
    issued = [0]
    for kind, number in events:
        if kind == "wall":
            wall.now = number
        elif kind == "observe":
            clock.observe([number])
        else:
            issued.append(clock.tick())
    assert issued == sorted(set(issued))


@given(st.integers(0, MAX_WALL_CLOCK_NS), st.integers(0, MAX_TIMESTAMP - 1))
def test_tick_is_later_than_the_replaced_timestamp(wall: int, after: int) -> None:
    clock = HybridClock(FakeWallClock(wall))
    assert clock.tick(after) > after
    assert clock.tick() > wall - 1


def test_clock_tolerates_wall_clock_jumps() -> None:
    wall = FakeWallClock()
    clock = HybridClock(wall)
    first = clock.tick()
    wall.now -= 500 * SECOND
    assert clock.tick() == first + 1
    wall.now = -YEAR
    assert clock.tick() == first + 2
    wall.now = 2000 * SECOND
    assert clock.tick() == 2000 * SECOND


def test_received_timestamps_advance_clock_within_drift_limit() -> None:
    wall = FakeWallClock()
    clock = HybridClock(wall, max_drift_ns=SECOND)
    clock.observe([wall.now + SECOND])
    assert clock.drifted == 0
    assert clock.tick() == wall.now + SECOND + 1
    clock.observe([wall.now + SECOND - 7, wall.now + YEAR])
    assert clock.drifted == 1
    assert clock.tick() == wall.now + SECOND + 2


def test_future_timestamp_is_superseded_without_advancing_clock() -> None:
    wall = FakeWallClock()
    clock = HybridClock(wall)
    assert clock.tick(wall.now + YEAR) == wall.now + YEAR + 1
    assert clock.tick() == wall.now
    assert clock.tick(wall.now + MAX_DRIFT_NS) == wall.now + MAX_DRIFT_NS + 1
    assert clock.tick() == wall.now + MAX_DRIFT_NS + 2


def test_wrong_clock_does_not_lock_keys() -> None:
    ahead = LWWMap("z", clock=HybridClock(FakeWallClock(MAX_WALL_CLOCK_NS)))
    right = LWWMap("a", clock=HybridClock(FakeWallClock()))
    ahead["k"] = "wrong"
    right.merge(ahead)
    assert right.clock.drifted == 1
    right["k"] = "right"
    right["other"] = 1
    for value in (ahead.fork("b"), LWWMap.from_bytes(ahead.to_bytes(), "c")):
        value.merge(right)
        assert value.value == {"k": "right", "other": 1}
    right.delete("k")
    ahead.merge(right)
    assert "k" not in ahead
    assert right.merge(ahead) is False


def test_out_of_range_wall_clock_rejects_writes() -> None:
    wall = FakeWallClock(MAX_WALL_CLOCK_NS + 1)
    values = LWWMap("a", clock=HybridClock(wall))
    with pytest.raises(OutOfRange, match="clock"):
        values.put("k", 1)
    with pytest.raises(OutOfRange, match="clock"):
        values.update({"k": 1, "l": 2})
    assert values == LWWMap("b")
    wall.now = 5
    values["k"] = 1
    assert values.value == {"k": 1}


def test_max_timestamp_is_its_own_successor() -> None:
    clock = HybridClock(FakeWallClock(1000))
    assert clock.tick(MAX_TIMESTAMP - 1) == MAX_TIMESTAMP
    assert clock.tick(MAX_TIMESTAMP) == MAX_TIMESTAMP
    assert clock.tick() == 1000


def test_max_timestamp_does_not_lock_keys() -> None:
    """Overwrite a write with the maximum timestamp. Having seen its dot is enough to replace it."""
    forged = (MAX_TIMESTAMP, "z", 1, "forged")
    forged_delta = Delta(
        LWWMap.KIND, (Fragment({b"\x01k": (forged,)}, CausalContext([("z", 1, 1)])),)
    )
    right = LWWMap("a", clock=HybridClock(FakeWallClock()))
    right.merge(Delta.from_bytes(forged_delta.to_bytes()))
    changes = [right.put("k", "right"), right.delete("k"), right.put("k", "again")]
    assert right.value == {"k": "again"}
    other = LWWMap("b", clock=HybridClock(FakeWallClock()))
    for change, shown in zip(changes, ["right", None, "again"], strict=True):
        other.merge(change)
        other.merge(forged_delta)
        assert other.get("k") == shown


def test_negative_drift_limit_is_rejected() -> None:
    with pytest.raises(ValueError, match="max_drift_ns"):
        HybridClock(max_drift_ns=-1)
    assert HybridClock().tick() > 1_700_000_000 * SECOND
