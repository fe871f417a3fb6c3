"""Usage statistics of a node's rate limiters, which the dashboard collects from all members."""

from typing import Any

from coterie.crdt.core.values import pack
from coterie.gossip.coordination.rate_counters import MAX_COUNT

LIMITER_STATS_TOPIC = "coterie.limits"
"""The topic of the query that collects the statistics."""

MAX_TRACKED_LIMITERS = 256
"""Maximum number of limiters with statistics. The least recently used limiter is evicted first."""

MAX_RESPONSE_BYTES = 700

MORE_LIMITERS = "more"
"""Ends a response that has no room for all limiters."""

MAX_NAME_LENGTH = 60
"""Limiter names are truncated to this many characters in the response."""


class LimiterStats:
    """Counts the allowed and rejected hits of each of a node's limiters."""

    def __init__(self) -> None:
        self._counts: dict[tuple[str, int, float], dict[bool, int]] = {}
        """Each limiter's hits, by whether they were admitted. The most recent limiter is last."""

    def record(self, limiter: tuple[str, int, float], n: int, *, admitted: bool) -> None:
        """Count `n` hits of `limiter`, which is identified by its name, rate and window."""
        counts = self._counts.pop(limiter, None) or {True: 0, False: 0}
        counts[admitted] += n
        self._counts[limiter] = counts
        if len(self._counts) > MAX_TRACKED_LIMITERS:
            self._counts.pop(next(iter(self._counts)), None)

    def payload(self) -> list[Any]:
        """Return the response to a `LIMITER_STATS_TOPIC` query: the latest limiters that fit."""
        rows: list[Any] = []
        remaining_bytes = MAX_RESPONSE_BYTES
        for (name, rate, per), counts in reversed(list(self._counts.items())):
            admitted = min(counts[True], MAX_COUNT)
            rejected = min(counts[False], MAX_COUNT)
            row = [name[:MAX_NAME_LENGTH], rate, per, admitted, rejected]
            remaining_bytes -= len(pack(row))
            if remaining_bytes < 0:
                rows.append(MORE_LIMITERS)
                break
            rows.append(row)
        return rows
