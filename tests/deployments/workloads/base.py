"""The interface of a workload, which uses one feature and checks what it reads."""

from abc import ABC, abstractmethod
from itertools import count
from random import Random

from tests.deployments.allowances import call_timeout
from tests.deployments.fleet import Process
from tests.deployments.ledger import Ledger
from tests.deployments.promises import Promises
from tests.deployments.timeline import Timeline

HOT_KEYS = 5

COLD_KEYS = 10

TTLS_SECONDS = (3, 8, 20, 3000)


class Workload(ABC):
    """The requests of one kind in all processes."""

    def __init__(self, timeline: Timeline, ledger: Ledger, promises: Promises, random: Random):
        self._timeline, self._ledger, self._promises = timeline, ledger, promises
        self._random, self._setup, self._fail = random, timeline.setup, timeline.fail
        self._timeout = call_timeout(timeline.setup)
        self._serials, self._cold_steps = count(), count()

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

    def _lose_datagrams(self, process: Process, delay: float = 0) -> None:
        """Lose what `process` and a random host send to each other after `delay`."""
        fleet = self._timeline.fleet
        fleet.lose_datagrams(process.host, self._random.choice(fleet.alive).host, delay)

    def _draw_map_write(self) -> tuple[str, str | None, float | None]:
        """Return a key, a value or None for a delete, and a TTL."""
        draw, value = self._random.random(), self._unique("value")
        if draw < 0.1:
            return self._unique("expiring"), value, self._random.choice(TTLS_SECONDS)
        if draw < 0.2:
            return self._unique("new"), value, None
        if draw < 0.65:
            # A hot key would be overwritten before anyone saw that a delete was undone. A cold key
            # is created, and much later overwritten and deleted, usually by different members.
            number, step = divmod(next(self._cold_steps), 3)
            return f"cold {number + COLD_KEYS * (step == 2)}", None if step == 1 else value, None
        return f"hot {self._random.randrange(HOT_KEYS)}", None if draw < 0.75 else value, None

    def _initial_entries(self) -> dict[str, str]:
        size = 4000 if self._setup.is_large else 0
        keys = [f"old {number}" for number in range(24 if self._setup.is_small else 80)]
        keys += [f"cold {number}" for number in range(COLD_KEYS)]
        return {key: self._unique("value", size) for key in keys}
