"""Measures the cost of encryption between members, for comparing releases with `--against`.

All measured processes run in the given interpreter, which may have any release installed.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from socket import AF_INET, SOCK_DGRAM, socket
from statistics import mean, median

from coterie.bench.agents import Agent, Agents, free_port, release, wait_for
from coterie.bench.cluster import SIZE, broadcast_events, kill_one
from coterie.bench.idle import observe_idle
from coterie.bench.measure import Measurement, Progress
from coterie.gossip import Address
from coterie.gossip.wire.envelope import JOIN_FORM

PROGRAM = Path(__file__).with_name("channel_program.py")

CRASHES = 9
EVENTS = 50
IDLE_SECONDS = 10.0

GARBAGE = 20_000
"""Number of undecryptable datagrams to send to an agent."""
BURST_DATAGRAMS = 50
"""Datagrams per burst. A socket buffer holds a few hundred."""


def measure(progress: Progress, *, python: str = sys.executable) -> Iterator[Measurement]:
    progress("without agents")
    command = [python, "-P", str(PROGRAM)]
    done = subprocess.run(command, cwd="/", stdout=subprocess.PIPE, check=True)
    for what, value in json.loads(done.stdout).items():
        yield measurement(what, value)
    progress(f"{SIZE} agents")
    with Agents(command=release(python)) as cluster:
        seed_address, began = Address("127.0.0.1", free_port()), time.monotonic()
        cluster.fork([], bind=str(seed_address))
        for _ in range(SIZE - 1):
            cluster.fork([seed_address])
        wait_for(lambda: all(agent.is_ready() for agent in cluster.running), "to be ready")
        yield measurement(f"{SIZE} agents from start to ready, s", time.monotonic() - began)
        # Wait long enough for every agent to have probed each of the others once.
        cluster.wait_until_together(SIZE + 2.0)
        idle = [each.share for each in observe_idle(cluster.running, IDLE_SECONDS)]
        yield measurement("CPU of an idle agent, % of a core", mean(idle))
        yield measurement("CPU time per invalid datagram, µs", garbage(cluster.running[-1]))
        arrived = broadcast_events(cluster, EVENTS)
        yield measurement(f"user event delivery to all {SIZE} agents, s", median(map(max, arrived)))
        took = [max(kill_one(cluster)) for _ in range(CRASHES)]
        yield measurement("crash detection by all other agents, s", median(took))


def measurement(what: str, value: float) -> Measurement:
    what, _, unit = what.rpartition(", ") if ", " in what else (what, "", "")
    return Measurement.of("channel", what, [value], unit)


def _at_least(count: Callable[[], int], least: int) -> bool:
    return count() >= least


def garbage(agent: Agent) -> float:
    """Return the CPU microseconds that an agent spends on an invalid handshake datagram."""
    with socket(AF_INET, SOCK_DGRAM) as sender, agent.client() as client:

        def received() -> int:
            count: int = client.get("v1", "status")["statistics"]["datagrams_received"]
            return count

        before, cpu = received(), agent.cpu_seconds()
        for sent in range(BURST_DATAGRAMS, GARBAGE + 1, BURST_DATAGRAMS):
            for _ in range(BURST_DATAGRAMS):
                sender.sendto(JOIN_FORM + os.urandom(200), agent.address)
            if not sent % 1000:
                arrived = partial(_at_least, received, before + sent * 9 // 10)
                wait_for(arrived, "for the invalid datagrams to arrive")
        return (agent.cpu_seconds() - cpu) / (received() - before) * 1e6
