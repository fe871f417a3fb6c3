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
from coterie.bench.measure import Measurement, Progress

SIZES = (1, 5, 16, 48)
WINDOW_SECONDS = 20.0
"""How long idle agents are observed."""
SETTLE_SECONDS = 3.0
"""Required time without a membership event before the measurement starts."""


class Idle(NamedTuple):
    """The CPU time and wake-ups of an agent in the window."""

    share: float
    """CPU time, in percent of a core."""
    wake_ups: float
    """Wake-ups per second, summed over all threads."""


def observe_idle(agents: Sequence[Agent], window: float) -> list[Idle]:
    """Measure each agent for `window` seconds."""
    before, began = [(a.cpu_seconds(), a.wake_ups()) for a in agents], time.monotonic()
    time.sleep(window)
    elapsed = time.monotonic() - began
    return [
        Idle(
            100 * (agent.cpu_seconds() - cpu) / elapsed,
            (agent.wake_ups() - woken).total() / elapsed,
        )
        for agent, (cpu, woken) in zip(agents, before, strict=True)
    ]


def measure(progress: Progress) -> Iterator[Measurement]:
    """Measure the CPU share, wake-ups, private memory and resident memory of idle agents."""
    for size in SIZES:
        where = "alone" if size == 1 else f"of {size}"
        progress(f"an agent {where}, measured for {WINDOW_SECONDS:.0f} s")
        with Agents(size) as cluster:
            cluster.wait_until_together(SETTLE_SECONDS)
            idle = observe_idle(cluster.running, WINDOW_SECONDS)
            private = [agent.mebibytes("Private_") for agent in cluster.running]
            resident = [agent.mebibytes("Rss:") for agent in cluster.running]
        shares = [each.share for each in idle]
        woken = [each.wake_ups for each in idle]
        yield Measurement.of("idle", f"CPU of an agent {where}", shares, "% of a core", bar="≤ 0.3")
        yield Measurement.of("idle", f"wake-ups of an agent {where}", woken, "/s")
        yield Measurement.of("idle", f"private memory of an agent {where}", private, "MiB")
        yield Measurement.of("idle", f"resident memory of an agent {where}", resident, "MiB")
