"""Tests that random streams are reproducible and independent."""

from coterie.sim.environment.random_streams import derive_bytes, stream


def test_derived_bytes_are_the_same_on_every_platform() -> None:
    """The value is pinned, because a change would invalidate every recorded seed."""
    assert derive_bytes(7, "n0", "choices", 1, size=8).hex() == "73756900df0b3a87"


def test_different_names_and_seeds_give_different_streams() -> None:
    names: list[tuple[str | int, ...]] = [(), ("a",), ("a", 1), ("a", 11), ("a", 1, 1), ("a1",)]
    drawn = [stream(seed, *name).random() for seed in (0, 1, -1) for name in names]
    assert len(set(drawn)) == len(drawn)


def test_stream_is_reproducible() -> None:
    first, second = stream(3, "x"), stream(3, "x")
    assert [first.random() for _ in range(5)] == [second.random() for _ in range(5)]
    assert first.randbytes(16) == second.randbytes(16)
