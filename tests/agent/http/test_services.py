"""Tests for service registration and discovery across two agents."""

import itertools
import json

import pytest

from coterie.agent.client import Client
from tests.agent.http.calling import assert_problem, http_request
from tests.waiting import until


def ok(agent, method, target, body=None):
    status, kind, content = http_request(
        agent, method, target, None if body is None else json.dumps(body)
    )
    assert (status, kind) == (200, "application/json"), content
    return content


@pytest.fixture
def clean(agents):
    """Yield the agents, and deregister all their services afterward."""
    yield agents
    for agent in agents:
        for each in ok(agent, "GET", "/v1/services?own=true")["instances"]:
            with Client(agent.http, timeout=30) as client:
                client.request("DELETE", "v1", "services", each["name"], each["id"])


def test_registered_service_is_discovered_by_remote_agent(clean):
    one, two = clean
    target = "/v1/services/web%2Fapi/web:1%2Fa"
    body = {"port": 8080, "tags": ["v1"], "meta": {"a-b": "c"}, "check": {"ttl": "1h"}}
    registered = ok(one, "PUT", target, body)
    assert (registered["name"], registered["id"], registered["status"]) == (
        "web/api",
        "web:1/a",
        "critical",
    )
    until(lambda: ok(two, "GET", "/v1/services/web%2Fapi")["instances"] == [registered])
    report = f"{target}/checks/service:web:1%2Fa"
    registered = ok(one, "PUT", report, {"status": "passing", "output": "well"})
    assert registered["checks"][0]["output"] == "well"
    healthy = "/v1/services/web%2Fapi?healthy=true&tag=v1"
    until(lambda: ok(two, "GET", healthy)["instances"] == [registered])
    summary = {"name": "web/api", "tags": ["v1"], "instances": 1, "healthy": 1}
    assert ok(two, "GET", "/v1/services")["services"] == [summary]
    assert ok(two, "GET", "/v1/services?own=true")["instances"] == []
    (sd_target,) = ok(two, "GET", "/v1/sd/prometheus")
    assert sd_target["targets"] == ["127.0.0.1:8080"]
    assert sd_target["labels"]["__meta_coterie_meta_a_b"] == "c"
    assert sd_target["labels"]["__meta_coterie_tags"] == ",v1,"
    assert ok(two, "GET", "/v1/sd/prometheus?service=other") == []
    assert assert_problem(http_request(two, "DELETE", target), 409)["member"] == "one"
    assert_problem(http_request(two, "PUT", report, '{"status": "passing", "output": ""}'), 409)
    ok(one, "DELETE", target)
    assert_problem(http_request(one, "DELETE", target), 404)
    until(lambda: ok(two, "GET", "/v1/services")["services"] == [])


def test_watch_starts_with_current_instances(clean):
    one, two = clean
    ok(one, "PUT", "/v1/services/web/web", {"port": 80})
    until(lambda: ok(two, "GET", "/v1/services/web")["instances"])
    with Client(two.http) as client:
        watch = client.stream("v1", "services", "web", watch="true")
        (first,) = itertools.islice(watch, 1)
        assert [each["status"] for each in first["instances"]] == ["passing"]
        ok(one, "PUT", "/v1/services/web/web/maintenance", {"reason": "update"})
        assert next(watch)["instances"][0]["maintenance"] == "update"
        ok(one, "DELETE", "/v1/services/web/web/maintenance")
        assert next(watch)["instances"][0]["maintenance"] is None


@pytest.mark.parametrize(
    ("body", "status", "expected"),
    [
        ('{"port": "80"}', 400, "number"),
        ('{"prot": 80}', 400, "no option 'prot'"),
        ("[]", 400, "object"),
        ('{"check": {"args": ["id"]}}', 403, "settings"),
        ('{"checks": [{"ttl": "1s"}, {"Script": "id"}]}', 403, "settings"),
        ('{"check": {"http": "file:///etc/passwd"}}', 400, "http://host"),
    ],
)
def test_invalid_registration_is_rejected_and_changes_nothing(agents, body, status, expected):
    assert (
        expected
        in assert_problem(http_request(agents[0], "PUT", "/v1/services/web/web", body), status)[
            "detail"
        ]
    )
    assert ok(agents[0], "GET", "/v1/services?own=true")["instances"] == []


def test_host_check_is_visible_everywhere_but_writable_only_locally(clean):
    one, two = clean
    ok(one, "PUT", "/v1/services/web/web", {"port": 80})
    registered = ok(
        one, "PUT", "/v1/checks/disk%2Fa", {"ttl": "1h", "id": "other", "notes": "of /"}
    )
    assert (registered["member"], registered["id"], registered["name"]) == (
        "one",
        "disk/a",
        "disk/a",
    )
    until(lambda: ok(two, "GET", "/v1/checks")["checks"] == [registered])
    until(lambda: ok(two, "GET", "/v1/services/web")["instances"][0]["status"] == "critical")
    report = {"status": "warning", "output": "91%"}
    registered = ok(one, "PUT", "/v1/checks/disk%2Fa/report", report)
    assert (registered["status"], registered["output"]) == ("warning", "91%")
    (instance,) = ok(one, "GET", "/v1/services/web?healthy=true")["instances"]
    assert [instance["status"], *instance["machine_checks"]] == [
        "warning",
        {key: value for key, value in registered.items() if key != "member"},
    ]
    assert_problem(http_request(two, "PUT", "/v1/checks/disk%2Fa/report", json.dumps(report)), 404)
    assert_problem(http_request(two, "DELETE", "/v1/checks/disk%2Fa"), 404)
    assert_problem(http_request(one, "PUT", "/v1/checks/x", '{"command": "true"}'), 403)
    assert_problem(http_request(one, "PUT", "/v1/checks/x", '{"ttl": "soon"}'), 400)
    assert_problem(http_request(one, "PUT", "/v1/checks/x", "[]"), 400)
    assert ok(one, "DELETE", "/v1/checks?name=disk%2Fa") == registered
    until(lambda: ok(two, "GET", "/v1/checks")["checks"] == [])
