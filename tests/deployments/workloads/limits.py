"""Exact limiters, which must neither exceed their rates nor lose quota in a deployment."""

from collections import Counter
from typing import NamedTuple

import trio

from coterie.node.coordination.handles import runtime_of
from tests.deployments.allowances import QUOTA_EMBARGO_SECONDS
from tests.deployments.fleet import Process
from tests.deployments.workloads.base import Workload

DAY_SECONDS = 86_400

SHORT_WINDOW_SECONDS = 4

QUOTA = 6
"""Each member's part of the daily rate."""

SPARE_KEY = "spare"
"""This key gets fewer hits than one member's quota, so no member borrows any."""


class Limit(NamedTuple):
    rate: int
    per: float


class ExactLimits(Workload):
    """Hits a daily limit, and a limit whose windows begin during the operations."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._short = Limit(self._setup.size, SHORT_WINDOW_SECONDS)
        self._daily: Limit
        self._attempts: Counter[str] = Counter()
        """The hits of the daily limit, by key."""
        self._admitted: Counter[tuple[Limit, str, float]] = Counter()
        """The admitted hits, by limit, key and window."""

    async def fill(self, process: Process) -> None:
        """Choose the length of a day so that one begins when the members can have quotas (P9)."""
        midnight = process.call(_read_wall) + QUOTA_EMBARGO_SECONDS
        self._daily = Limit(QUOTA * self._setup.size, midnight / (midnight // DAY_SECONDS))
        await trio.sleep(QUOTA_EMBARGO_SECONDS + 0.1)

    async def request(self, process: Process) -> None:
        # Each busy key gets a few more hits than its rate.
        key = f"busy {self._attempts.total() // (self._daily.rate + QUOTA)}"
        is_spare = self._attempts[SPARE_KEY] < QUOTA - 1 and self._random.random() < 0.15
        # An observer has no quota, so it always borrows (A16).
        if is_spare and not process.is_observer:
            key = SPARE_KEY
        self._attempts[key] += 1
        await self._hit(process, self._daily, key)
        await self._hit(process, self._short, "")

    async def _hit(self, process: Process, limit: Limit, key: str) -> bool:
        is_admitted, windows = await process.call_async(_hit, limit, key, self._timeout)
        await trio.lowlevel.checkpoint_if_cancelled()
        # A call that spans two windows may count in either.
        if is_admitted and len(windows) == 1:
            self._timeline.counts["admitted hits"] += 1
            self._admitted[limit, key, *windows] += 1
            if self._admitted[limit, key, *windows] > limit.rate:
                self._fail(f"{process} has exceeded {limit} for the key {key!r}")
        return is_admitted

    async def check_all(self, process: Process) -> None:
        """Do nothing, because only a hit shows how much quota is left."""

    async def spend_all(self) -> None:
        """Spend all daily quota that the members can reach, and check that none is duplicated."""
        for key in dict.fromkeys([SPARE_KEY, *self._attempts]):
            for process in self._timeline.fleet.running:
                while await self._hit(process, self._daily, key):
                    self._attempts[key] += 1

    async def exhaust(self) -> None:
        """Spend all daily quota, and check that no quota has been lost either."""
        await self.spend_all()
        daily = self._daily
        if self._setup.is_durable and not self._timeline.has_lost_state():
            self._timeline.counts["checked quotas"] += 1
            if (hits := self._attempts[SPARE_KEY]) < daily.rate:
                self._fail(f"after graceful restarts, {daily} has admitted at most {hits} hits")


def _read_wall(node) -> float:
    return runtime_of(node).peer.store.clock.wall() / 1e9


async def _hit(node, limit: Limit, key: str, timeout: float) -> tuple[bool, set[float]]:
    """Return whether a hit is admitted, and the windows in which the call began and ended."""
    began = _read_wall(node)
    is_admitted = await node.exact_limiter("partner", **limit._asdict()).hit(key, timeout=timeout)
    return is_admitted, {time // limit.per for time in (began, _read_wall(node))}
