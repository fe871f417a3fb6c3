"""Short versions of the `coterie bench cluster` cases, with bounds that hold on a busy host."""

import time
from collections.abc import Iterator
from statistics import median

import pytest

from coterie.bench import cluster as measured
from coterie.bench.agents import Agents
from coterie.bench.cluster import (
    broadcast_events,
    kill_one,
    leave_one,
    pause_half,
    start_concurrently,
    summarize_broadcasts,
)
from coterie.bench.idle import IdleUsage, observe_idle

SIZE = 7


@pytest.fixture(scope="module")
def cluster() -> Iterator[Agents]:
    with pytest.MonkeyPatch.context() as patch, Agents(SIZE) as agents:
        patch.setattr(measured, "SETTLE_SECONDS", 0.5)
        yield agents


@pytest.mark.long
def test_idle_agent_wakes_only_for_probes(cluster: Agents) -> None:
    cluster.wait_for_convergence(1.0)
    idle: list[IdleUsage] = observe_idle(cluster.running, 4.0)
    for agent in idle:
        # An agent wakes to send its probe, to read the ack, and to ack another agent's probe.
        assert 2 <= agent.wake_ups < 6
        assert agent.cpu_percent < 1.0


@pytest.mark.long
def test_crash_is_detected_before_suspicion_timeout(cluster: Agents) -> None:
    took = []
    for _ in range(2):
        seen = kill_one(cluster)
        assert len(seen) == SIZE - 1
        assert min(seen) >= 0
        took.append(max(seen))
        cluster.add(1)
    # The host responds with ICMP port unreachable, so the 2.3 s suspicion timeout is skipped.
    assert min(took) < 2.3
    assert max(took) < 4.0


@pytest.mark.long
def test_leave_reaches_all_agents_quickly(cluster: Agents) -> None:
    took = leave_one(cluster)
    assert len(took) == SIZE - 1
    assert max(took) < 1.0
    cluster.add(1)


@pytest.mark.long
def test_broadcasts_reach_all_agents_quickly(cluster: Agents) -> None:
    arrived = broadcast_events(cluster, 30)
    assert [len(each) for each in arrived] == [SIZE] * 30
    assert median(max(each) for each in arrived) < 0.2


@pytest.mark.long
def test_paused_agents_converge_after_resuming(cluster: Agents) -> None:
    stopped = {agent.name for agent in cluster.running[-(SIZE // 2) :]}
    before = time.time()
    assert pause_half(cluster, 6.0) < 4.0
    failed = {
        change.name
        for agent in cluster.running
        for change in agent.log.state_changes
        if change.state == "failed" and change.at > before
    }
    assert failed
    assert failed <= stopped


@pytest.mark.long
def test_concurrently_started_agents_converge_quickly(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(measured, "SETTLE_SECONDS", 0.5)
    forked, bound, together = start_concurrently(SIZE)
    assert forked < bound
    assert together - bound < 3.0


def test_missed_event_is_counted_but_not_timed() -> None:
    delivered = [[0.01 * number, 0.002] for number in range(1, 101)]
    p50, p99, missed = summarize_broadcasts([*delivered, [9.0], []], 2)
    assert p50.value == pytest.approx(0.505)
    assert p50.high == 1.0
    assert p99.value == pytest.approx(0.99)
    assert missed.value == 3


def test_unknown_case_lists_available_cases() -> None:
    messages: list[str] = []
    assert list(measured.measure(messages.append, only="nonsense")) == []
    assert "crash of 5, crash of 16" in messages[0]
