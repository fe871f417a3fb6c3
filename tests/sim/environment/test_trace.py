"""Tests that the trace hash distinguishes any two different histories."""

import pytest

from coterie.sim.environment.trace import Kind, Trace


def hash_of(*records: tuple[int, Kind, int, int, bytes]) -> str:
    trace = Trace()
    for record in records:
        trace.record(*record)
    return trace.hexdigest()


BASE = (5, Kind.DELIVER, 1, 2, b"x")


@pytest.mark.parametrize(
    "other",
    [
        (6, Kind.DELIVER, 1, 2, b"x"),
        (5, Kind.LOSE, 1, 2, b"x"),
        (5, Kind.DELIVER, 0, 2, b"x"),
        (5, Kind.DELIVER, 1, 3, b"x"),
        (5, Kind.DELIVER, 1, 2, b"y"),
        (5, Kind.DELIVER, 1, 2, b""),
    ],
)
def test_every_field_and_the_event_order_affect_the_hash(
    other: tuple[int, Kind, int, int, bytes],
) -> None:
    assert hash_of(BASE) != hash_of(other)
    assert hash_of(BASE, other) != hash_of(other, BASE)


def test_reading_the_hash_does_not_change_it() -> None:
    trace = Trace()
    for _ in range(2):
        trace.record(*BASE)
        trace.hexdigest()
    assert trace.hexdigest() == hash_of(BASE, BASE)
    assert trace.length == 2


def test_kind_numbers_are_distinct() -> None:
    assert len(set(map(int, Kind))) == len(Kind.__members__)
