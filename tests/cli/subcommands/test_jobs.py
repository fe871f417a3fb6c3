"""An operator sees a queue and repairs it: `jobs`, `wait`, `doctor` and the metrics."""

import json
import os
from secrets import token_hex

import pytest

from coterie import BlockingNode, Config
from coterie.agent import attach
from coterie.agent.client import Client
from coterie.cli.applications import find_socket
from tests.agent.http.scraping import families, sample
from tests.cli.running import run, run_failing, run_ok
from tests.waiting import until

QUEUE = "web hooks/eu"


@pytest.fixture
def node(agent_packages, monkeypatch):
    """Yield a node whose queue has three failed jobs and a waiting one, and has lost its worker."""
    application = f"jobs-{token_hex(4)}"
    with BlockingNode(Config.local(application)) as node:
        attach(node)
        assert run("--application", application, "wait", "--for", "ready") == 0
        monkeypatch.setenv("COTERIE_AGENT", find_socket(application))
        with BlockingNode(Config.local(application, name="worker")) as worker:
            worker.map(QUEUE).update({"a": 1, b"\xff": 2, "c": 3})
            jobs = worker.work(QUEUE)
            for _ in range(3):
                jobs.get(30).fail(OSError("\x1b[31mdown\nfor now"), final=True)
            worker.map(QUEUE)["waiting"] = 4
        until(lambda: list(node.map(QUEUE)) == ["waiting"])
        yield node


def test_failed_jobs_are_listed_and_run_again(node, capsys):
    queue = {"name": QUEUE, "jobs": 1, "failed": 3, "workers": 0}
    until(lambda: json.loads(run_ok(capsys, "jobs", "list", "-o", "json"))["queues"] == [queue])
    table = run_ok(capsys, "jobs", "failed", QUEUE)
    assert len(table.splitlines()) == 4
    assert "\x1b" not in table
    jobs = json.loads(run_ok(capsys, "jobs", "failed", QUEUE, "-o", "json"))["jobs"]
    assert {(job["reason"], job["attempts"], job["member"]) for job in jobs} == {
        ("OSError: \x1b[31mdown\nfor now", 1, "worker")
    }
    assert "down" not in run_ok(capsys, "map", "get", f"{QUEUE}.failed", "-o", "json")

    [binary] = [job["key"] for job in jobs if job["value"] == 2]
    assert run_ok(capsys, "jobs", "retry", QUEUE, binary) == "1\n"
    assert "no such failed job" in run_failing(capsys, 1, "jobs", "retry", QUEUE, binary)
    assert run_ok(capsys, "jobs", "retry", QUEUE, "--all") == "2\n"
    assert node.map(QUEUE).value == {"a": 1, b"\xff": 2, "c": 3, "waiting": 4}
    assert not node.map(f"{QUEUE}.failed")


def test_queue_without_workers_is_reported_until_it_is_drained(node, capsys):
    wait = "wait", "--for", f"drained:{QUEUE}"
    with Client(os.environ["COTERIE_AGENT"]) as agent:
        until(lambda: not agent.get("v1", "queues", QUEUE)["workers"])
        metrics = families(b"".join(agent.download("metrics")).decode())
    gauges = "jobs", "failed_jobs", "workers", "oldest_job_age_seconds"
    *counts, age = (sample(metrics[f"coterie_queue_{each}"], queue=QUEUE) for each in gauges)
    assert counts == [1, 3, 0]
    assert age > 0
    assert run("doctor", "-o", "json") == 1
    checks = {finding["check"] for finding in json.loads(capsys.readouterr().out)["findings"]}
    assert {"queue.workers", "queue.failed"} <= checks
    assert "jobs: 1, workers: 0" in run_failing(capsys, 1, *wait, "--timeout", "0.1")

    node.work(QUEUE).get(30).done()
    assert run_ok(capsys, *wait) == ""


def test_waiting_for_a_sharded_map_is_refused_with_the_reason(node, capsys):
    node.sharded("photos").put("a", 1)
    wait = "wait", "--for", "drained:photos", "--timeout", "30"
    assert "it is a sharded map" in run_failing(capsys, 2, *wait)
