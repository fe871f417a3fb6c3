"""The benchmark of a job that never pauses."""

import sys
from contextlib import closing

import pytest

from coterie.bench import overload


@pytest.mark.skipif(sys.platform != "linux", reason="reads memory from /proc")
def test_writes_of_a_busy_task_reach_the_disk_and_the_replica():
    case = overload.Case("overwrites", "Node", "one disk", step=2000)
    samples, has_advanced = [], set()
    with closing(overload.run_case(case, seconds=60)) as run:
        while len(has_advanced) < 2:
            samples.append(sample := next(run))
            elapsed = len(samples) * overload.SAMPLE_INTERVAL_SECONDS
            lags = {"disk": sample.disk_lag_seconds, "replica": sample.replica_lag_seconds}
            has_advanced.update(name for name, lag in lags.items() if lag < elapsed)
    rows = [*overload.report(case, samples)]
    assert [row.unit for row in rows] == ["writes/s", *["MiB"] * 5, "s", "s"]
