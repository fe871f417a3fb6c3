"""Measures a cluster of real `coterie agent` processes on loopback, with the default timing.

Times come from the agents' logs, which record membership events to the millisecond. The clock
starts just before the signal or request that causes an event. Broadcasts are the exception: an HTTP
client times them, so the result includes delivery from the agent to a local application.
"""

import json
import random
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from math import ceil
from threading import Thread

from coterie.agent.client import AgentUnreachableError
from coterie.bench.agents import Agent, Agents, wait_for
from coterie.bench.case_names import select_cases
from coterie.bench.measure import Measurement, Progress, summarize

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

PAUSE_SECONDS = 20.0
"""How long half of the agents stay paused."""

SETTLE_SECONDS = 2.0
"""The cluster counts as settled after this long without a membership event."""


Case = Callable[[int, Progress], Iterator[Measurement]]
"""A benchmark case. The first argument is the number of trials."""


def measure(progress: Progress, *, full: bool = False, only: str = "") -> Iterator[Measurement]:
    """Run the cases whose name contains `only`: once each, or for all their trials if `full`."""
    for trials, case in select_cases(CASES, only, progress).values():
        yield from case(trials if full else 1, progress)


def run_trials[T](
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


def crash_case(size: int) -> Case:
    """Build a case that kills one of `size` agents and times the first and last detection."""

    def case(trials: int, progress: Progress) -> Iterator[Measurement]:
        results = run_trials(kill_one, trials, progress, size)
        first = list(map(min, results))
        last = list(map(max, results))
        yield summarize("cluster", f"crash detection, first of {size} agents", first, "s")
        yield summarize("cluster", f"crash detection, all {size} agents", last, "s", "≤ 2.0")

    return case


def kill_one(cluster: Agents) -> list[float]:
    """Kill an agent at a random moment, and return each other agent's detection time in seconds."""
    cluster.wait_for_convergence(SETTLE_SECONDS)
    # Agents probe once a second, and a crash can happen at any point in that interval.
    time.sleep(random.random())
    # Spare the first agent, because new agents join through it.
    victim = cluster.running.pop(random.randrange(1, len(cluster.running)))
    signaled_at = victim.signal(signal.SIGKILL)
    return [
        logged_at - signaled_at for logged_at in cluster.wait_until_all_see(victim.name, "failed")
    ]


def leave(trials: int, progress: Progress) -> Iterator[Measurement]:
    """Measure how long a graceful leave takes to reach all other agents."""
    samples = [max(seconds) for seconds in run_trials(leave_one, trials, progress)]
    yield summarize("cluster", f"leave propagation to all {SIZE} agents", samples, "s", "≤ 0.05")


def leave_one(cluster: Agents) -> list[float]:
    """Make one agent leave, and return the seconds until each other agent noticed."""
    cluster.wait_for_convergence(SETTLE_SECONDS)
    leaver = cluster.running.pop()
    signaled_at = leaver.signal(signal.SIGTERM)
    return [
        logged_at - signaled_at for logged_at in cluster.wait_until_all_see(leaver.name, "left")
    ]


def broadcast(trials: int, progress: Progress) -> Iterator[Measurement]:
    """Measure broadcast latency to a client of each agent, rotating the sender."""
    progress(f"starting {SIZE} agents")
    with Agents(SIZE) as cluster:
        progress(f"{trials * EVENTS} events")
        latencies = broadcast_events(cluster, trials * EVENTS)
    yield from summarize_broadcasts(latencies, SIZE)


def summarize_broadcasts(latencies: Sequence[Sequence[float]], size: int) -> Iterator[Measurement]:
    """Summarize broadcast latency and loss.

    For each event, `latencies` has the latency in seconds at every agent that received the event.
    """
    samples = sorted(max(event) for event in latencies if len(event) == size)
    label = f"user event delivery to all {size} agents"
    delivery = summarize("cluster", label, samples, "s", "≤ 0.05")
    yield delivery
    p99 = samples[ceil(0.99 * len(samples)) - 1]
    yield replace(delivery, label=f"{label}, p99", value=p99, target="≤ 0.25")
    missed = sum(size - len(event) for event in latencies)
    yield summarize("cluster", "missed deliveries of user events", [missed], "", "0")


class Listener:
    """A client of one agent that records when events arrive."""

    def __init__(self, agent: Agent) -> None:
        self.arrival_times: dict[int, float] = {}
        """The arrival time of each event, by its number."""
        self._agent = agent
        Thread(target=self._listen, daemon=True).start()

    def _listen(self) -> None:
        try:
            with self._agent.client() as client:
                for event in client.stream("v1", "broadcasts", topic="bench"):
                    if event["kind"] == "event":
                        self.arrival_times[event["payload"]] = time.time()
        except AgentUnreachableError:
            # The agent was killed, which means that the measurement is over.
            pass


def broadcast_events(cluster: Agents, events: int) -> list[list[float]]:
    """Broadcast `events` events, and return the latency of each event at each listener."""
    listeners = [Listener(agent) for agent in cluster.running]
    clients = [agent.client() for agent in cluster.running]

    def send(number: int) -> float:
        sent_at = time.time()
        body = json.dumps({"topic": "bench", "payload": number})
        clients[number % len(clients)].request("POST", "v1", "broadcast", body=body)
        time.sleep(EVENT_INTERVAL_SECONDS)
        return sent_at

    def are_streams_open() -> bool:
        send(-1)
        return all(-1 in listener.arrival_times for listener in listeners)

    wait_for(are_streams_open, "for the event streams to open")
    send_times = [send(number) for number in range(events)]
    deadline = time.monotonic() + REPAIR_SECONDS
    for listener in listeners:
        # Each listener also has the event -1, which tested its stream.
        while len(listener.arrival_times) < events + 1 and time.monotonic() < deadline:
            time.sleep(EVENT_INTERVAL_SECONDS)
    for client in clients:
        client.close()
    arrivals = [listener.arrival_times for listener in listeners]
    return [
        [times[number] - sent_at for times in arrivals if number in times]
        for number, sent_at in enumerate(send_times)
    ]


def cold_start(trials: int, progress: Progress) -> Iterator[Measurement]:
    """Measure how long agents that start concurrently from one seed take to see each other.

    Starting an agent costs Python about a third of a second of CPU time, so most of the time since
    the first fork passes before the last agent has bound its socket.
    """
    since_fork = []
    since_bind = []
    for trial in range(trials):
        progress(f"starting {COLD_START_AGENTS} agents at once, {trial + 1} of {trials}")
        forked_at, bound_at, converged_at = start_concurrently(COLD_START_AGENTS)
        since_fork.append(converged_at - forked_at)
        since_bind.append(converged_at - bound_at)
    for start, samples in ("first fork", since_fork), ("last bind", since_bind):
        label = f"{COLD_START_AGENTS} agents start, {start} to convergence"
        yield summarize("cluster", label, samples, "s", "≤ 3.0")


def start_concurrently(size: int) -> tuple[float, float, float]:
    """Start `size` agents, and return the times of the first fork, last bind and last event."""
    with Agents() as cluster:
        forked_at = time.time()
        cluster.spawn_concurrently(size)
        converged_at = cluster.wait_for_convergence(SETTLE_SECONDS)
        bound_at = max(agent.log.listening_at or 0.0 for agent in cluster.running)
        return forked_at, bound_at, converged_at


def pause(trials: int, progress: Progress) -> Iterator[Measurement]:
    """Measure how long the cluster takes to converge after half of its agents were paused."""
    samples = run_trials(partial(pause_half, seconds=PAUSE_SECONDS), trials, progress)
    label = f"convergence after half of {SIZE} pause for {PAUSE_SECONDS:.0f} s"
    yield summarize("cluster", label, samples, "s", "≤ 1.0")


def pause_half(cluster: Agents, seconds: float) -> float:
    """Pause half of the agents for `seconds`, and return the time from resuming to convergence."""
    cluster.wait_for_convergence(SETTLE_SECONDS)
    half = cluster.running[-(len(cluster.running) // 2) :]
    for agent in half:
        agent.signal(signal.SIGSTOP)
    time.sleep(seconds)
    resumed_at = min([agent.signal(signal.SIGCONT) for agent in half])
    return max(0.0, cluster.wait_for_convergence(SETTLE_SECONDS) - resumed_at)


CASES: dict[str, tuple[int, Case]] = {
    **{f"crash of {size}": (5, crash_case(size)) for size in SIZES},
    "event": (5, broadcast),
    "leave": (5, leave),
    "cold start": (10, cold_start),
    "pause": (5, pause),
}
"""The cases by name, each with its number of trials under `--full`."""
