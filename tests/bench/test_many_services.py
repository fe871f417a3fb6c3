"""`coterie bench discovery` measures the cost of services in a large cluster."""

from coterie.bench import many_services


def test_time_and_calls_are_measured(monkeypatch):
    monkeypatch.setattr(many_services, "MEMBERS", 4)
    monkeypatch.setattr(many_services, "INSTANCES_PER_MEMBER", 1)
    measurements = [*many_services.measure(lambda _: None)]
    assert [measurement.unit for measurement in measurements] == ["µs", "calls"]
    assert all(measurement.value > 0 for measurement in measurements)
