"""Bounds of key ranges: what is packed is unpacked, and nothing else is taken."""

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.key_ranges import SHARED_MAX, pack_bounds, unpack_bounds

LONG = b"x" * 2 * SHARED_MAX
keys = st.binary(max_size=4) | st.binary(max_size=3).map(LONG.__add__)


@given(st.lists(keys).map(sorted), st.booleans())
def test_bounds_come_back_as_they_were(bounds, to_the_end):
    bounds += [b""] * to_the_end
    assert unpack_bounds(pack_bounds(bounds), len(bounds)) == bounds


def test_neighbours_cost_little():
    assert len(pack_bounds([b"a common beginning %04d" % at for at in range(1000)])) < 4500


@pytest.mark.parametrize(
    "parts",
    [
        {},
        7,
        [0],
        [0, b"a", 2, b""],
        [0, b"a", -1, b"b"],
        [0, b"a", True, b"b"],
        [0, b"a", b"b", 1],
        [0, 7],
        [0, b"b", 0, b"a"],
        [0, b"b", 0, b"", 0, b"c"],
        [0, b"a", 0, b"b", 0, b"c", 0, b"d"],
    ],
)
def test_malformed_bounds_are_refused(parts):
    with pytest.raises(Dropped, match="malformed"):
        unpack_bounds(msgpack.packb(parts, use_bin_type=False), 3)


@given(st.binary())
def test_any_bytes_are_bounds_or_refused(noise):
    try:
        bounds = unpack_bounds(noise, 9)
    except Dropped:
        return
    assert bounds[:-1] == sorted(bounds[:-1])
