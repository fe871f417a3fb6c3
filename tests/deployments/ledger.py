"""Records what clients wrote, and decides from those records alone what a read may return."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass

CALL_TIMEOUT_SECONDS = 5.0
"""The timeout of every call, which is the default of sharded maps."""

TTL_TOLERANCE_SECONDS = 0.5
"""Expiry times are rounded, and the simulated clocks agree to within a round trip."""


@dataclass(eq=False)
class Write:
    """A put, or a delete if `value` is None."""

    writer: object
    value: object
    began: float
    ttl: float | None = None
    acknowledged_at: float = math.inf
    """When `sync` or a sharded call returned, or when the writer had left gracefully."""


class Ledger:
    """The writes to one map.

    Clients never write to a key concurrently, and all clocks agree, so the last write wins. A key
    with a TTL is written only once.
    """

    def __init__(self) -> None:
        self.writes: dict[str, list[Write]] = defaultdict(list)

    def record(self, key: str, write: Write) -> Write:
        self.writes[key].append(write)
        return write

    def allowed(
        self, key: str, *, known_until: float, reader: object, began: float, ended: float
    ) -> list[object]:
        """Return the values that a read of `key` may return. None means that the key is absent.

        Args:
            known_until: The reader must know the writes that were acknowledged before this time.
            reader: If given, the reader must also know its own acknowledged writes.
            began: When the read began.
            ended: When the read returned.
        """
        values = []
        for write in reversed(self.writes.get(key, ())):
            is_own = write.writer is reader and write.acknowledged_at <= began
            if write.ttl is None:
                values.append(write.value)
            else:
                # The TTL starts when the write is executed, at most one call later.
                executed_by = min(write.acknowledged_at, write.began + CALL_TIMEOUT_SECONDS)
                if began <= executed_by + write.ttl + TTL_TOLERANCE_SECONDS:
                    values.append(write.value)
                if ended >= write.began + write.ttl - TTL_TOLERANCE_SECONDS:
                    values.append(None)
            if is_own or write.acknowledged_at <= known_until:
                return values
        return [*values, None]

    def describe(self, key: str) -> str:
        """Return the latest writes to `key`, for a failure message."""
        return "; ".join(
            f"{write.writer.name} wrote {write.value!r:.20} at {write.began:.3f}"
            f" (ttl {write.ttl}, acknowledged at {write.acknowledged_at:.3f})"
            for write in self.writes[key][-3:]
        )
