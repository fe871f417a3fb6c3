"""The shortcuts of `SortedKeys` agree with a plain list, also across its inner lists."""

from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt.core.sorted_keys import SortedKeys

KEYS = st.binary(max_size=2)


class ShortLists(SortedKeys):
    DEFAULT_LOAD_FACTOR = 4


@given(st.sets(KEYS), KEYS, st.none() | KEYS)
def test_searches_agree_with_a_list(keys, low, high):
    later = sorted(key for key in keys if key >= low)
    assert ShortLists(keys).between(low, high) == [k for k in later if high is None or k < high]
    assert ShortLists(keys).ceiling(low) == next(iter(later), None)
