"""Prefix compression of key range bounds, and the rejection of malformed input."""

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.key_ranges import MAX_SHARED_PREFIX_BYTES, pack_bounds, unpack_bounds

LONG = b"x" * 2 * MAX_SHARED_PREFIX_BYTES
keys = st.binary(max_size=4) | st.binary(max_size=3).map(LONG.__add__)


@given(st.lists(keys).map(sorted), st.booleans())
def test_bounds_round_trip(bounds, to_the_end):
    bounds += [b""] * to_the_end
    assert unpack_bounds(pack_bounds(bounds), len(bounds)) == bounds


def test_shared_prefixes_are_compressed():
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
def test_malformed_bounds_are_rejected(parts):
    with pytest.raises(Dropped, match="malformed"):
        unpack_bounds(msgpack.packb(parts, use_bin_type=False), 3)


@given(st.binary())
def test_random_bytes_decode_to_sorted_bounds_or_are_rejected(noise):
    try:
        bounds = unpack_bounds(noise, 9)
    except Dropped:
        return
    assert bounds[:-1] == sorted(bounds[:-1])
