"""Measures the cost of encryption between members, for comparing releases with `--against`.

All measured processes run in the given interpreter, which may have any release installed.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from socket import AF_INET, SOCK_DGRAM, socket
from statistics import mean, median

from coterie.bench.agents import Agent, Agents, release_command, wait_for
from coterie.bench.cluster import SIZE, broadcast_events, kill_one
from coterie.bench.idle import observe_idle
from coterie.bench.measure import Measurement, Progress, summarize
from coterie.gossip.wire.envelope import JOIN_FORM

PROGRAM = Path(__file__).with_name("channel_program.py")

CRASHES = 9
EVENTS = 50
IDLE_SECONDS = 10.0

INVALID_DATAGRAMS = 20_000
"""Number of undecryptable datagrams to send to an agent."""
BURST_DATAGRAMS = 50
"""Datagrams per burst. A socket buffer holds a few hundred."""


def measure(progress: Progress, *, python: str = sys.executable) -> Iterator[Measurement]:
    progress("without agents")
    command = [python, "-P", str(PROGRAM)]
    for label, (value, unit) in json.loads(subprocess.check_output(command, cwd="/")).items():
        yield summarize("channel", label, [value], unit)
    progress(f"{SIZE} agents")
    with Agents(command=release_command(python)) as cluster:
        started_at = time.monotonic()
        cluster.spawn_concurrently(SIZE)
        wait_for(lambda: all(agent.is_ready() for agent in cluster.running), "to be ready")
        seconds = time.monotonic() - started_at
        yield summarize("channel", f"{SIZE} agents from start to ready", [seconds], "s")
        # Wait long enough for every agent to have probed each of the others once.
        cluster.wait_for_convergence(SIZE + 2.0)
        cpu = mean(usage.cpu_percent for usage in observe_idle(cluster.running, IDLE_SECONDS))
        yield summarize("channel", "CPU of an idle agent", [cpu], "% of a core")
        cost = invalid_datagram_cost(cluster.running[-1])
        yield summarize("channel", "CPU time per invalid datagram", [cost], "µs")
        seconds = median(map(max, broadcast_events(cluster, EVENTS)))
        yield summarize("channel", f"user event delivery to all {SIZE} agents", [seconds], "s")
        seconds = median(max(kill_one(cluster)) for _ in range(CRASHES))
        yield summarize("channel", "crash detection by all other agents", [seconds], "s")


def invalid_datagram_cost(agent: Agent) -> float:
    """Return the CPU microseconds that an agent spends on an invalid handshake datagram."""
    with socket(AF_INET, SOCK_DGRAM) as sender, agent.client() as client:

        def received() -> int:
            count: int = client.get("v1", "status")["statistics"]["datagrams_received"]
            return count

        def has_received(count: int) -> bool:
            return received() - received_before >= count

        received_before, cpu_before = received(), agent.cpu_seconds()
        for sent in range(BURST_DATAGRAMS, INVALID_DATAGRAMS + 1, BURST_DATAGRAMS):
            for _ in range(BURST_DATAGRAMS):
                sender.sendto(JOIN_FORM + os.urandom(200), agent.address)
            # Let the agent catch up, allowing for 10% loss in its socket buffer.
            if sent % 1000 == 0:
                wait_for(partial(has_received, sent * 9 // 10), "for the invalid datagrams")
        return (agent.cpu_seconds() - cpu_before) / (received() - received_before) * 1e6
