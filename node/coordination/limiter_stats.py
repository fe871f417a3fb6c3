"""Usage statistics of a node's rate limiters, which the dashboard collects from all members."""

from hashlib import blake2b
from typing import Any, NamedTuple

from coterie.crdt.core.values import pack
from coterie.gossip.coordination.rate_counters import MAX_COUNT

LIMITER_STATS_TOPIC = "coterie.limiters"
"""The topic of the query that collects the statistics."""

ALL_LIMITERS = "all"
"""The payload of a query by name, whose response has room for all limiters."""

MAX_SHORT_RESPONSE_BYTES = 700

MAX_TRACKED_LIMITERS = 256
"""Maximum number of limiters with statistics. The least recently used limiter is evicted first."""

MORE_LIMITERS = "more"
"""Ends a response that lacks limiters, because it has no room or because they were evicted."""

MAX_NAME_LENGTH = 200


class LimiterId(NamedTuple):
    """What makes two limiters the same limit, at any members."""

    name: str
    rate: int
    window_ns: int
    is_exact: bool


class LimiterStats:
    """Counts the allowed and rejected hits of each of a node's limiters."""

    def __init__(self) -> None:
        self._counts: dict[LimiterId, dict[bool, int]] = {}
        """Each limiter's hits, by whether they were admitted. The most recent limiter is last."""
        self._has_evicted = False

    def record(self, limiter: LimiterId, n: int, *, admitted: bool) -> None:
        """Count `n` hits of `limiter`."""
        counts = self._counts.pop(limiter, None) or {True: 0, False: 0}
        counts[admitted] += n
        self._counts[limiter] = counts
        if len(self._counts) > MAX_TRACKED_LIMITERS:
            self._has_evicted = True
            self._counts.pop(next(iter(self._counts)), None)

    def payload(self, *, is_short: bool) -> list[Any]:
        """Return the response to a `LIMITER_STATS_TOPIC` query."""
        rows: list[Any] = [
            [_shorten(name), *rest, min(counts[True], MAX_COUNT), min(counts[False], MAX_COUNT)]
            for (name, *rest), counts in list(self._counts.items())
        ]
        if is_short and len(pack(rows)) > MAX_SHORT_RESPONSE_BYTES:
            return [MORE_LIMITERS]
        return rows + [MORE_LIMITERS] * self._has_evicted


def _shorten(name: str) -> str:
    """Return a label of bounded length, which differs for different names."""
    if len(name) <= MAX_NAME_LENGTH:
        return name
    return f"{name[:MAX_NAME_LENGTH]}… #{blake2b(name.encode(), digest_size=6).hexdigest()}"
