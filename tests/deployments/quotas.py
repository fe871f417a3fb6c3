"""Counters with a deadline, which must last until the deadline and be gone soon afterwards."""

from __future__ import annotations

from trio import current_time

from tests.deployments.fleet import Process
from tests.deployments.ledger import TTL_TOLERANCE_SECONDS, Write

WINDOW_SECONDS = 15
"""How long clients use a name. This exceeds the TTL, so they write around its deadline."""

QUOTA_TTL_SECONDS = 6


class Quotas:
    """Records the increments. The value of each `Write` is the name of its counter."""

    def __init__(self) -> None:
        self.increments: list[Write] = []

    def count_request(self, process: Process) -> None:
        """Increment the current counter, and give it a deadline if it has none."""
        node, name = process.node, f"quota/{int(current_time()) // WINDOW_SECONDS}"
        node.counter(name).increment()
        if node.ttl(name) is None:
            node.expire(name, QUOTA_TTL_SECONDS)
        self.increments.append(Write(process, name, current_time()))

    def find_problem(self, process: Process) -> str:
        """Describe a counter that is wrong after all members have synced, or return ""."""
        node, now = process.node, current_time()
        for name in node.names("quota/"):
            # A real process may drop the name between two calls.
            if node.ttl(name) is None and name in node.names(name):
                return f"{name} has no deadline"
        for name, writes in self._by_name().items():
            acknowledged = sum(write.acknowledged_at <= now for write in writes)
            is_unexpired = now < writes[0].began + QUOTA_TTL_SECONDS - TTL_TOLERANCE_SECONDS
            if is_unexpired and node.counter(name).value < acknowledged:
                return f"{name} has lost increments before its deadline"
        return ""

    def _by_name(self) -> dict[str, list[Write]]:
        writes = {}
        for write in self.increments:
            writes.setdefault(write.value, []).append(write)
        return writes
