"""A histogram counts each sample in the first bucket whose bound it does not exceed."""

from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip.diagnostics.statistics import BOUNDS, Histogram
from coterie.gossip.timing import SECOND


@given(st.lists(st.integers(0, 4 * SECOND) | st.sampled_from(BOUNDS)))
def test_cumulative_counts_match_the_bounds(times):
    histogram = Histogram()
    for each in times:
        histogram.add(each)
    assert histogram.total == sum(times)
    assert sum(histogram.counts) == len(times)
    for index, bound in enumerate(BOUNDS, 1):
        assert sum(histogram.counts[:index]) == sum(each <= bound for each in times)
