"""Checks the Prometheus text format against the official `prometheus_client` package."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client import ProcessCollector
from prometheus_client.parser import text_string_to_metric_families

from coterie.agent.http.metrics import metric, process_metrics, text_format
from coterie.gossip.diagnostics.statistics import Histogram

NUMBERS = st.integers(-(2**53), 2**53) | st.floats(allow_nan=False) | st.booleans()


def read(*metrics):
    """Serialize `metrics`, and parse the result with the official parser."""
    return [*text_string_to_metric_families(text_format(metrics).decode())]


@given(st.dictionaries(st.tuples(st.text(), st.text()), NUMBERS))
def test_labels_and_values_round_trip(values):
    samples = [
        sample
        for family in read(metric("m", "Help text.", values, "a", "b"))
        for sample in family.samples
    ]
    assert [(each.labels["a"], each.labels["b"]) for each in samples] == [*values]
    assert [each.value for each in samples] == [float(value) for value in values.values()]


@pytest.mark.parametrize("value", [math.inf, -math.inf, math.nan])
def test_non_finite_values_round_trip(value):
    (family,) = read(metric("m", "Help text.", value))
    assert family.samples[0].value == pytest.approx(value, nan_ok=True)


def test_histogram_has_buckets_count_and_sum():
    times = Histogram()
    for nanoseconds in (1, 10**9, 10**12):
        times.add(nanoseconds)
    (family,) = read(metric("m_seconds", "Help text.", times))
    found = {(each.name, each.labels.get("le")): each.value for each in family.samples}
    assert family.type == "histogram"
    assert found["m_seconds_bucket", "+Inf"] == found["m_seconds_count", None] == 3
    assert found["m_seconds_sum", None] == pytest.approx(1001.000000001)


def test_process_metrics_match_prometheus_client():
    ours, theirs = read(*process_metrics()), [*ProcessCollector(registry=None).collect()]
    assert [(each.name, each.type) for each in ours] == [(each.name, each.type) for each in theirs]
    for mine, other in zip(ours, theirs, strict=True):
        assert mine.samples[0].value == pytest.approx(other.samples[0].value, rel=0.05, abs=0.1)


def test_name_ending_in_total_is_exported_as_counter():
    lines = text_format([metric("m_total", "Help text.", 3)]).decode().splitlines()
    assert lines == ["# HELP m_total Help text.", "# TYPE m_total counter", "m_total 3"]
