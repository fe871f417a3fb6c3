"""The `services` and `checks` subcommands."""

import json

from tests.cli.running import run_failing, run_ok


def test_service_lifecycle_from_register_to_deregister(agent, capsys):
    instance = "web", "--id", "web-1"
    options = "--port", "80", "--address", "::1", "--tag", "v1", "--meta", "a=b", "--ttl", "1h"
    assert run_ok(capsys, "services", "register", *instance, *options) == ""
    assert run_ok(capsys, "services") == "NAME  HEALTHY  TAGS\nweb   0/1      v1\n"
    assert "no matching instances" in run_failing(capsys, 1, "services", "list", "web", "--healthy")
    assert run_ok(capsys, "services", "report", "web", "passing", "--id", "web-1", "fine") == ""
    assert run_ok(capsys, "services", "list", "web", "--tag", "v1") == (
        "ID     MEMBER  ADDRESS   STATUS   TAGS  OUTPUT\n"
        "web-1  solo    [::1]:80  passing  v1    fine\n"
    )
    assert "try: use the id 'web-1'" in run_failing(capsys, 1, "services", "maintenance", "web")
    hint = "try: use 'web' with the id 'web-1'"
    assert hint in run_failing(capsys, 1, "services", "maintenance", "web-1")
    assert run_ok(capsys, "services", "maintenance", *instance, "--reason", "an update") == ""
    assert "critical  v1    maintenance an update" in run_ok(capsys, "services", "list", "web")
    assert run_ok(capsys, "services", "maintenance", *instance, "--off") == ""
    (found,) = json.loads(run_ok(capsys, "services", "list", "web", "-o", "json"))["instances"]
    assert (found["maintenance"], found["meta"]) == (None, {"a": "b"})
    assert run_ok(capsys, "services", "deregister", *instance) == ""
    assert "no service with the id 'web-1'" in run_failing(
        capsys, 1, "services", "deregister", *instance
    )
    assert json.loads(run_ok(capsys, "services", "-o", "json")) == {"services": []}
    assert "to 65535" in run_failing(capsys, 2, "services", "register", "web", "--port", "70000")


def test_host_check_determines_status_of_services(agent, capsys):
    assert "required" in run_failing(capsys, 2, "checks", "register", "disk")
    assert run_ok(capsys, "services", "register", "web") == ""
    assert run_ok(capsys, "checks", "register", "disk", "--ttl", "1h") == ""
    assert run_ok(capsys, "checks", "report", "disk", "critical", "full") == ""
    assert run_ok(capsys, "checks") == (
        "MEMBER  ID    STATUS    OUTPUT\nsolo    disk  critical  full\n"
    )
    assert run_ok(capsys, "services", "list", "web").endswith("critical  -     full\n")
    assert run_ok(capsys, "checks", "report", "disk", "passing", "61%") == ""
    assert run_ok(capsys, "services", "list", "web").endswith("passing  -     -\n")
    assert run_ok(capsys, "checks", "maintenance", "--reason", "new disks") == ""
    assert run_ok(capsys, "services", "list", "web").endswith("critical  -     new disks\n")
    assert run_ok(capsys, "checks", "maintenance", "--off") == ""
    assert run_ok(capsys, "checks", "deregister", "disk") == ""
    assert json.loads(run_ok(capsys, "checks", "list", "-o", "json")) == {"checks": []}
    assert "has no check 'disk'" in run_failing(capsys, 1, "checks", "deregister", "disk")
    assert run_ok(capsys, "services", "deregister", "web") == ""
