"""What the channel between members costs, for `--against`: beside a release that has another one.

Each figure is that of processes of one interpreter, which may have any release.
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
from coterie.bench.cluster import SIZE, kill_one, tell_all
from coterie.bench.idle import watched
from coterie.bench.measure import Figure, Progress
from coterie.gossip import Address
from coterie.gossip.wire.envelope import CALL

PROGRAM = Path(__file__).with_name("channel_program.py")

CRASHES = 9
EVENTS = 50
IDLE_SECONDS = 10.0

GARBAGE = 20_000
"""Datagrams that an agent cannot open."""
AT_ONCE = 50
"""How many of them are sent at once: a socket holds some hundred."""


def measure(say: Progress, *, python: str = sys.executable) -> Iterator[Figure]:
    say("without agents")
    command = [python, "-P", str(PROGRAM)]
    done = subprocess.run(command, cwd="/", stdout=subprocess.PIPE, check=True)
    for what, value in json.loads(done.stdout).items():
        yield figure(what, value)
    say(f"{SIZE} agents")
    with Agents(command=release(python)) as cluster:
        door, began = Address("127.0.0.1", free_port()), time.monotonic()
        cluster.fork([], bind=str(door))
        for _ in range(SIZE - 1):
            cluster.fork([door])
        wait_for(lambda: all(agent.is_ready() for agent in cluster.running), "to be ready")
        yield figure(f"{SIZE} agents from start to ready, s", time.monotonic() - began)
        cluster.wait_until_together(SIZE + 2.0)  # each has probed all others, who were new to it
        idle = [each.share for each in watched(cluster.running, IDLE_SECONDS)]
        yield figure("CPU of an idle agent, % of a core", mean(idle))
        yield figure("CPU time for a garbage datagram, µs", garbage(cluster.running[-1]))
        arrived = tell_all(cluster, EVENTS)
        yield figure(f"event, until all of {SIZE} have it, s", median(map(max, arrived)))
        took = [max(kill_one(cluster)) for _ in range(CRASHES)]
        yield figure("killed, until all others know, s", median(took))


def figure(what: str, value: float) -> Figure:
    what, _, unit = what.rpartition(", ") if ", " in what else (what, "", "")
    return Figure.of("channel", what, [value], unit)


def _at_least(count: Callable[[], int], least: int) -> bool:
    return count() >= least


def garbage(agent: Agent) -> float:
    """The microseconds that an agent needs for a datagram that looks like a call."""
    with socket(AF_INET, SOCK_DGRAM) as sender, agent.client() as client:

        def received() -> int:
            count: int = client.get("v1", "status")["statistics"]["datagrams_received"]
            return count

        before, cpu = received(), agent.cpu_seconds()
        for sent in range(AT_ONCE, GARBAGE + 1, AT_ONCE):
            for _ in range(AT_ONCE):
                sender.sendto(CALL + os.urandom(200), agent.address)
            if not sent % 1000:
                arrived = partial(_at_least, received, before + sent * 9 // 10)
                wait_for(arrived, "for garbage to arrive")
        return (agent.cpu_seconds() - cpu) / (received() - before) * 1e6
