"""Measures idle agent processes using kernel statistics.

CPU time covers only the measurement window. A wake-up is counted each time a thread goes to sleep.
Private memory belongs to the process alone, while resident memory includes shared libraries. Agents
run alone and in clusters, with the default timing and no data directory.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from coterie.bench.agents import Agent, Agents
from coterie.bench.measure import Measurement, Progress, summarize

SIZES = (1, 5, 16, 48)
WINDOW_SECONDS = 20.0
"""How long idle agents are observed."""
SETTLE_SECONDS = 3.0
"""Required time without a membership event before the measurement starts."""


class IdleUsage(NamedTuple):
    """The CPU time and wake-ups of an agent in the window."""

    cpu_percent: float
    wake_ups: float
    """Wake-ups per second, summed over all threads."""


def observe_idle(agents: Sequence[Agent], window: float) -> list[IdleUsage]:
    """Measure each agent for `window` seconds."""
    counters_before = [(agent.cpu_seconds(), agent.wake_ups()) for agent in agents]
    started_at = time.monotonic()
    time.sleep(window)
    elapsed = time.monotonic() - started_at
    return [
        IdleUsage(
            100 * (agent.cpu_seconds() - cpu_before) / elapsed,
            (agent.wake_ups() - wake_ups_before).total() / elapsed,
        )
        for agent, (cpu_before, wake_ups_before) in zip(agents, counters_before, strict=True)
    ]


def measure(progress: Progress) -> Iterator[Measurement]:
    """Measure the CPU share, wake-ups, private memory and resident memory of idle agents."""
    for size in SIZES:
        subject = "an agent alone" if size == 1 else f"an agent of {size}"
        progress(f"{subject}, measured for {WINDOW_SECONDS:.0f} s")
        with Agents(size) as cluster:
            cluster.wait_for_convergence(SETTLE_SECONDS)
            cpu, wake_ups = zip(*observe_idle(cluster.running, WINDOW_SECONDS), strict=True)
            private = [agent.memory_mib() for agent in cluster.running]
            resident = [agent.memory_mib("Rss:") for agent in cluster.running]
        yield summarize("idle", f"CPU of {subject}", cpu, "% of a core", "≤ 0.3")
        yield summarize("idle", f"wake-ups of {subject}", wake_ups, "/s")
        yield summarize("idle", f"private memory of {subject}", private, "MiB")
        yield summarize("idle", f"resident memory of {subject}", resident, "MiB")
