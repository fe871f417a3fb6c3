"""Tests the encoding of sparse arrays, and of the archive blocks that use it."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import CrdtError
from coterie.crdt.core.run_length import MAX_VALUE, decode_runs, encode_runs
from coterie.crdt.maintenance.part_archive import decode_block, encode_block, locate


@given(st.dictionaries(st.integers(0, 19), st.integers(1, 2) | st.integers(1, MAX_VALUE)))
def test_array_survives_a_round_trip(values):
    assert decode_runs(encode_runs(values), 20) == values


@given(st.binary(max_size=40))
def test_arbitrary_bytes_are_decoded_within_the_bounds_or_rejected(data):
    with suppress(CrdtError):
        assert all(i < 20 and 0 < n <= MAX_VALUE for i, n in decode_runs(data, 20).items())


@pytest.mark.parametrize("values", [{20: 1}, {0: MAX_VALUE + 1}])
def test_array_out_of_range_is_rejected(values):
    with pytest.raises(CrdtError):
        decode_runs(encode_runs(values), 20)


def test_versions_of_a_block_merge_to_the_greatest_totals():
    versions = [encode_block({1: (5, 0), 2: (0, 3)}), encode_block({1: (4, 0), 2: (0, 9)})]
    assert decode_block([*versions, [b"\x01", b""], 7]) == {1: (5, 0), 2: (0, 9)}


def test_parts_have_distinct_places_in_the_archive():
    assert len({*map(locate, [b"a/1", b"a/401", b"a/b.1", b"a1/1", b"a/b1"])}) == 5
    assert locate(b"replica") is None
