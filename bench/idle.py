"""Measures idle agent processes using kernel statistics.

CPU time covers only the measurement window. A wake-up is counted each time a thread goes to sleep.
"""

import time
from collections.abc import Sequence
from typing import NamedTuple

from coterie.bench.agents import Agent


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
