"""Examples that are not web applications: workers, schedulers, scripts and services."""

import os
import re
import signal
import socket
from datetime import UTC, datetime, timedelta
from itertools import pairwise

import pytest

from coterie import BlockingNode, Config
from tests.examples.example import EXAMPLES, WAIT_TIMEOUT_SECONDS
from tests.waiting import until


def test_celery_workers_share_counter_across_restart(example):
    site = example("celery_app")
    worker = site.start("celery", "--concurrency", "2")
    site.wait_for_members(3)
    assert site.start("python").wait(WAIT_TIMEOUT_SECONDS) == 0
    site.wait_for_count("tasks", 10)
    with site.replacing(3):
        os.killpg(worker.pid, signal.SIGKILL)
        worker = site.start("celery", "--concurrency", "2")
    assert site.start("python").wait(WAIT_TIMEOUT_SECONDS) == 0
    site.wait_for_count("tasks", 20)
    site.stop(worker)


@pytest.mark.long
def test_celery_replaces_its_children_in_a_cluster_with_100_mb(example, observer):
    for start in range(0, 100_000, 1000):
        entries = {str(start + number): os.urandom(1000) for number in range(1000)}
        observer.map("sessions").update(entries, ttl=3600)
    site = example("celery_app")
    worker = site.start("celery", "--concurrency", "1", "--max-tasks-per-child", "4")
    until(lambda: len(observer.members()) == 3, 300)
    assert site.start("python").wait(WAIT_TIMEOUT_SECONDS) == 0
    until(lambda: observer.counter("tasks").value == 10, 300)
    site.stop(worker)
    assert "Timed out" not in site.log


def test_apscheduler_runs_each_job_once_when_leader_is_killed_mid_job(example):
    site = example("apscheduler_jobs")
    first = site.start("python")
    until(lambda: runs(site, "ends"), WAIT_TIMEOUT_SECONDS)
    second = site.start("python")
    site.wait_for_members(2)
    until(lambda: kill_during_job(first, site), WAIT_TIMEOUT_SECONDS)
    interrupted = runs(site, "begins")[-1]
    number = len(runs(site, "ends"))
    until(lambda: len(runs(site, "ends")) > number + 3, WAIT_TIMEOUT_SECONDS)
    third = site.start("python")
    site.wait_for_members(2)
    site.stop(second, third)
    began = runs(site, "begins")
    assert_each_second_once(began)
    assert runs(site, "ends") == [run for run in began if run != interrupted]
    # On a busy host, APScheduler reports that the previous call is still catching up.
    lines = [line for line in site.log.splitlines() if "running instances reached" not in line]
    assert len({line.partition(":")[0] for line in lines}) == 2, site.log


def runs(site, what):
    """Return the scheduled times of the runs that the log reports with the word `what`."""
    return re.findall(rf"(\d\d:\d\d:\d\d) {what}", site.log)


def kill_during_job(process, site):
    """Kill `process` if it is in the middle of a job, and return whether it was killed."""
    if len(runs(site, "begins")) == len(runs(site, "ends")):
        return False
    process.send_signal(signal.SIGSTOP)
    if len(runs(site, "begins")) == len(runs(site, "ends")):
        process.send_signal(signal.SIGCONT)
        return False
    process.kill()
    return True


def assert_each_second_once(times):
    seconds = [datetime.fromisoformat(f"2000-01-01T{time}") for time in times]
    steps = {(after - before).seconds for before, after in pairwise(seconds)}
    assert steps == {1}, times


@pytest.mark.long
def test_celery_beat_sends_each_task_once_when_leader_is_killed(example):
    site = example("celery_beat")
    worker = site.start("celery --workdir examples --app celery_beat worker", "--concurrency", "1")
    beat = "celery --workdir examples --app celery_beat beat"
    first = site.start(beat)
    until(lambda: len(runs(site, "sent")) > 1, WAIT_TIMEOUT_SECONDS)
    second = site.start(beat)
    site.wait_for_members(2)
    number = len(runs(site, "sent"))
    until(lambda: len(runs(site, "sent")) > number, WAIT_TIMEOUT_SECONDS)
    first.kill()
    until(lambda: len(runs(site, "sent")) > number + 4, WAIT_TIMEOUT_SECONDS)
    assert len(set(re.findall(r"sent by \S+/(\S+)", site.log))) == 2
    third = site.start(beat)
    site.wait_for_members(2)
    site.stop(second, third, worker)
    assert_each_second_once(runs(site, "sent"))


def test_run_is_replicated_before_it_starts(observer, monkeypatch):
    monkeypatch.syspath_prepend(str(EXAMPLES))
    from run_once import Runs

    due = datetime.now(UTC) + timedelta(hours=1)
    config = Config.local(observer.config.application, name="leader")
    with BlockingNode(config) as node, node.leadership("job", timeout=WAIT_TIMEOUT_SECONDS) as term:
        runs = Runs(node, "job", term)
        assert datetime.now(UTC) - runs.last() < timedelta(minutes=1)
        assert runs.begin(due)
        assert list(observer.map("runs of job").values()) == [str(term)]
        assert runs.last() == due
        assert not runs.begin(due)
        assert not runs.begin(due - timedelta(minutes=1))
        assert runs.begin(due + timedelta(minutes=1))
        term.lose()
        assert not runs.begin(due + timedelta(minutes=2))
    assert len(observer.map("runs of job")) == 1


def test_script_processes_share_counter(example):
    site = example("script")
    first, second = site.start("python"), site.start("python")
    site.wait_for_members(2)
    with site.replacing():
        first.kill()
        third = site.start("python")
    site.stop(second, third, status=-signal.SIGTERM)
    steps, printed = site.observer.counter("steps").value, site.log.count(" steps by ")
    assert steps - printed in (-1, 0, 1), "only the step interrupted by the kill may differ"


def test_trio_service_shares_counter_across_restart(example, ports):
    site = example("trio_service")
    first, second = [site.start("python", port=port) for port in ports]
    site.wait_for_members(2)
    visit(ports, 5)
    site.wait_for_count("visitors", 10)
    with site.replacing():
        first.kill()
        first = site.start("python", port=ports[0])
    visit(ports, 5)
    site.wait_for_count("visitors", 20)
    site.stop(first, second)


def visit(ports, times):
    for port in ports * times:
        with socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_SECONDS) as visitor:
            assert b"visitor" in visitor.makefile("rb").read()
