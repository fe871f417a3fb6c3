"""The interface of a workload, which uses one feature and checks what it reads."""

from __future__ import annotations

from abc import ABC, abstractmethod
from itertools import count
from random import Random

from tests.deployments.allowances import call_timeout
from tests.deployments.fleet import Process
from tests.deployments.ledger import Ledger
from tests.deployments.promises import Promises
from tests.deployments.timeline import Timeline

HOT_KEYS = 8

TTLS_SECONDS = (3, 8, 20, 3000)


class Workload(ABC):
    """The requests of one kind in all processes."""

    def __init__(self, timeline: Timeline, ledger: Ledger, promises: Promises, random: Random):
        self._timeline, self._ledger, self._promises = timeline, ledger, promises
        self._random, self._setup, self._fail = random, timeline.setup, timeline.fail
        self._timeout = call_timeout(timeline.setup)
        self._serials = count()

    @abstractmethod
    async def request(self, process: Process) -> None:
        """Serve one request at `process`."""

    @abstractmethod
    async def check_all(self, process: Process) -> None:
        """Read and check all data of this workload at `process`."""

    def _unique(self, prefix: str, size: int = 0) -> str:
        return f"{prefix} {next(self._serials)};".ljust(size)

    def _sample(self, items, limit: int) -> list:
        return self._random.sample([*items], min(limit, len(items)))

    def _draw_map_write(self) -> tuple[str, str | None, float | None]:
        """Return a key, a value or None for a delete, and a TTL."""
        draw, value = self._random.random(), self._unique("value")
        if draw < 0.15:
            return self._unique("expiring"), value, self._random.choice(TTLS_SECONDS)
        if draw < 0.3:
            return self._unique("new"), value, None
        if draw < 0.4:
            # A hot key would be overwritten before a delete could be undone.
            return f"cold {self._random.randrange(HOT_KEYS)}", None, None
        return f"hot {self._random.randrange(HOT_KEYS)}", None if draw < 0.55 else value, None

    def _initial_entries(self) -> dict[str, str]:
        size = 4000 if self._setup.is_large else 0
        keys = [f"old {number}" for number in range(24 if self._setup.is_small else 80)]
        keys += [f"cold {number}" for number in range(HOT_KEYS)]
        return {key: self._unique("value", size) for key in keys}
