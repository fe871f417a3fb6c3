"""`coterie bench apps` measures cached values and the memory of sessions."""

import pytest

from coterie.bench import apps, calls, measure


@pytest.mark.long
def test_apps_topic_reports_every_measurement(monkeypatch):
    monkeypatch.setattr(apps, "CALLS", 10)
    monkeypatch.setattr(calls, "CALLS", 10)
    monkeypatch.setattr(apps, "SESSIONS", 20)
    monkeypatch.setattr(apps, "MEMBERS", 10)
    monkeypatch.setattr(apps, "FAILOVERS", 1)
    monkeypatch.setattr(measure, "RUNS", 1)
    monkeypatch.setattr(calls, "which", lambda _: None)
    measurements = [*apps.measure(lambda _: None)]
    assert [measurement.unit for measurement in measurements] == ["µs"] * 4 + ["s"] + ["MiB"] * 2
    assert all(measurement.value > 0 for measurement in measurements)
