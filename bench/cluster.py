"""Measures a cluster of real `coterie agent` processes on loopback, with the default timing.

Times come from the agents' logs, which record membership events to the millisecond. The clock
starts just before the signal or request that causes an event. Broadcasts are the exception: an HTTP
client times them, so the result includes delivery from the agent to a local application.
"""

from __future__ import annotations

import json
import random
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from math import ceil
from threading import Thread
from typing import TypeVar

from coterie.agent.client import AgentUnreachableError
from coterie.bench.agents import Agent, Agents, free_port, wait_for
from coterie.bench.measure import Measurement, Progress
from coterie.gossip import Address

SIZE = 16
"""Default number of agents in a cluster."""

SIZES = (5, 16, 48, 100)
"""Sizes of the clusters in which one agent is killed."""

COLD_START_AGENTS = 48
"""Number of agents in the cold start case."""

EVENTS = 200
EVENT_INTERVAL_SECONDS = 0.05
REPAIR_SECONDS = 10.0
"""Time after which an undelivered broadcast counts as missed."""

STOPPED_SECONDS = 20.0
"""How long half of the agents stay paused."""

SETTLE_SECONDS = 2.0
"""The cluster counts as settled after this long without a membership event."""

T = TypeVar("T")

Case = Callable[[int, Progress], Iterator[Measurement]]
"""A benchmark case. The first argument is the number of trials."""


def measure(progress: Progress, *, full: bool = False, only: str = "") -> Iterator[Measurement]:
    """Run the cases whose name contains `only`: once each, or for all their trials if `full`."""
    chosen = [case for name, case in CASES.items() if only in name]
    if not chosen:
        progress(f"no case matches {only!r}; available cases: {', '.join(CASES)}")
    for trials, case in chosen:
        yield from case(trials if full else 1, progress)


def measurement(what: str, samples: Sequence[float], bar: str, unit: str = "s") -> Measurement:
    return Measurement.of("cluster", what, samples, unit, bar=bar)


def repeated(
    trial: Callable[[Agents], T], trials: int, progress: Progress, size: int = SIZE
) -> list[T]:
    """Run `trial` repeatedly and return the results. Dead agents are replaced between trials."""
    results = []
    progress(f"starting {size} agents")
    with Agents(size) as cluster:
        for number in range(trials):
            progress(f"{number + 1} of {trials}")
            cluster.add(size - len(cluster.running))
            results.append(trial(cluster))
    return results


# A crash.


def killed(size: int) -> Case:
    """Build a case that kills one of `size` agents and times the first and last detection."""

    def case(trials: int, progress: Progress) -> Iterator[Measurement]:
        took = repeated(kill_one, trials, progress, size)
        yield measurement(f"crash detection, first of {size} agents", [*map(min, took)], "")
        yield measurement(f"crash detection, all {size} agents", [*map(max, took)], "≤ 2.0")

    return case


def kill_one(cluster: Agents) -> list[float]:
    """Kill an agent at a random moment, and return each other agent's detection time in seconds."""
    cluster.wait_until_together(SETTLE_SECONDS)
    # Agents probe once a second, and a crash can happen at any point in that interval.
    time.sleep(random.random())
    # Spare the first agent, because new agents join through it.
    victim = cluster.running.pop(random.randrange(1, len(cluster.running)))
    at = victim.signal(signal.SIGKILL)
    return [seen - at for seen in cluster.wait_until_all_see(victim.name, "failed")]


# A leave.


def leave(trials: int, progress: Progress) -> Iterator[Measurement]:
    """Measure how long a graceful leave takes to reach all other agents."""
    took = [max(seconds) for seconds in repeated(leave_one, trials, progress)]
    yield measurement(f"leave propagation to all {SIZE} agents", took, "≤ 0.05")


def leave_one(cluster: Agents) -> list[float]:
    """Make one agent leave, and return the seconds until each other agent noticed."""
    cluster.wait_until_together(SETTLE_SECONDS)
    leaver = cluster.running.pop()
    at = leaver.signal(signal.SIGTERM)
    return [seen - at for seen in cluster.wait_until_all_see(leaver.name, "left")]


# A broadcast.


def event(trials: int, progress: Progress) -> Iterator[Measurement]:
    """Measure broadcast latency to a client of each agent, rotating the sender."""
    progress(f"starting {SIZE} agents")
    with Agents(SIZE) as cluster:
        progress(f"{trials * EVENTS} events")
        arrived = broadcast_events(cluster, trials * EVENTS)
    yield from summarize_broadcasts(arrived, SIZE)


def summarize_broadcasts(arrived: Sequence[Sequence[float]], size: int) -> Iterator[Measurement]:
    """Summarize broadcast latency and loss.

    For each event, `arrived` has the latency in seconds at every agent that received the event.
    """
    took = sorted(max(each) for each in arrived if len(each) == size)
    what = f"user event delivery to all {size} agents"
    yield measurement(what, took, "≤ 0.05")
    yield replace(
        measurement(f"{what}, p99", took, "≤ 0.25"), value=took[ceil(0.99 * len(took)) - 1]
    )
    missed = sum(size - len(each) for each in arrived)
    yield measurement("user events missed by at least one agent", [missed], "0", "")


class Listener:
    """A client of one agent that records when events arrive."""

    def __init__(self, agent: Agent) -> None:
        self.arrived: dict[int, float] = {}
        """The arrival time of each event, by its number."""
        self._agent = agent
        Thread(target=self._listen, daemon=True).start()

    def _listen(self) -> None:
        try:
            with self._agent.client() as client:
                for event in client.stream("v1", "broadcasts", topic="bench"):
                    if event["kind"] == "event":
                        self.arrived[event["payload"]] = time.time()
        except AgentUnreachableError:
            # The agent was killed, which means that the measurement is over.
            pass


def broadcast_events(cluster: Agents, events: int) -> list[list[float]]:
    """Broadcast `events` events, and return the latency of each event at each listener."""
    listeners = [Listener(agent) for agent in cluster.running]
    clients = [agent.client() for agent in cluster.running]

    def send(number: int) -> float:
        at = time.time()
        body = json.dumps({"topic": "bench", "payload": number})
        clients[number % len(clients)].request("POST", "v1", "broadcast", body=body)
        time.sleep(EVENT_INTERVAL_SECONDS)
        return at

    def open_() -> bool:
        send(-1)
        return all(-1 in listener.arrived for listener in listeners)

    wait_for(open_, "for the event streams to open")
    sent = [send(number) for number in range(events)]
    until = time.monotonic() + REPAIR_SECONDS
    while time.monotonic() < until and any(len(each.arrived) <= events for each in listeners):
        time.sleep(EVENT_INTERVAL_SECONDS)
    for client in clients:
        client.close()
    return [
        [each.arrived[number] - at for each in listeners if number in each.arrived]
        for number, at in enumerate(sent)
    ]


# A cold start.


def cold(trials: int, progress: Progress) -> Iterator[Measurement]:
    """Measure how long agents that start concurrently from one seed take to see each other.

    Starting an agent costs Python about a third of a second of CPU time, so most of the time since
    the first fork passes before the last agent has bound its socket.
    """
    since_fork, since_bound = [], []
    for trial in range(trials):
        progress(f"starting {COLD_START_AGENTS} agents at once, {trial + 1} of {trials}")
        forked, bound, together = start_concurrently(COLD_START_AGENTS)
        since_fork.append(together - forked)
        since_bound.append(together - bound)
    yield measurement(
        f"{COLD_START_AGENTS} agents start, first fork to convergence", since_fork, "≤ 3.0"
    )
    yield measurement(
        f"{COLD_START_AGENTS} agents start, last bind to convergence", since_bound, "≤ 3.0"
    )


def start_concurrently(size: int) -> tuple[float, float, float]:
    """Start `size` agents, and return the times of the first fork, last bind and last event."""
    with Agents() as cluster:
        seed_address = Address("127.0.0.1", free_port())
        forked = time.time()
        cluster.fork([], bind=str(seed_address))
        for _ in range(size - 1):
            cluster.fork([seed_address])
        together = cluster.wait_until_together(SETTLE_SECONDS)
        bound = [agent.journal.listening for agent in cluster.running]
        return forked, max(at for at in bound if at is not None), together


# A pause.


def stopped(trials: int, progress: Progress) -> Iterator[Measurement]:
    """Measure how long the cluster takes to converge after half of its agents were paused."""
    took = repeated(partial(stop_half, seconds=STOPPED_SECONDS), trials, progress)
    yield measurement(
        f"convergence after half of {SIZE} pause for {STOPPED_SECONDS:.0f} s", took, "≤ 1.0"
    )


def stop_half(cluster: Agents, seconds: float) -> float:
    """Pause half of the agents for `seconds`, and return the time from resuming to convergence."""
    cluster.wait_until_together(SETTLE_SECONDS)
    half = cluster.running[-(len(cluster.running) // 2) :]
    for agent in half:
        agent.signal(signal.SIGSTOP)
    time.sleep(seconds)
    at = min([agent.signal(signal.SIGCONT) for agent in half])
    return max(0.0, cluster.wait_until_together(SETTLE_SECONDS) - at)


CASES: dict[str, tuple[int, Case]] = {
    **{f"crash of {size}": (5, killed(size)) for size in SIZES},
    "event": (5, event),
    "leave": (5, leave),
    "cold start": (10, cold),
    "stop": (5, stopped),
}
"""The cases by name, each with its number of trials under `--full`."""
