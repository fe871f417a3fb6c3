"""Tells the other members which cache entries were read here, so that they evict other entries.

A report is an internal query to each member. It is neither stored nor repeated, applications do not
see it, and a member of 0.6.0 declines it. A key whose report is lost or does not fit is reported
again by a later read, once the key has aged.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import trio

from coterie.node.concurrency.node_lock import uninterrupted
from coterie.node.context import NodeContext
from coterie.node.errors import NodeError
from coterie.node.messaging import Question

READS_TOPIC = "coterie.reads"

MAX_REPORT_BYTES = 32_000

MAX_BYTES_PER_SECOND = 100_000
"""The bandwidth that a member's reports to all recipients may take together."""

MIN_REPORT_BYTES = 5_000
"""What a smaller report counts as, which limits a member to 20 messages per second."""

REPORT_TIMEOUT_SECONDS = 1.0


@uninterrupted
class ReadReports:
    """Sends the reports of one node, and calls `on_read` with each key that it receives."""

    def __init__(self, node: NodeContext, on_read: Callable[[bytes], None]) -> None:
        self._node = node
        self._on_read = on_read
        self._keys: set[bytes] = set()
        self._bytes = 0
        self._has_keys = trio.Event()
        node.messaging.answer(READS_TOPIC, lambda query: node.apply(self._on_report, query))

    def add(self, key: bytes) -> None:
        """Include `key` in the next report, if it fits. The caller must hold the node's lock."""
        if self._bytes < MAX_REPORT_BYTES and key not in self._keys:
            if not self._keys:
                self._node.lock.call_soon(self._has_keys.set)
            self._keys.add(key)
            self._bytes += len(key)

    async def run(self) -> None:
        """Send a report whenever there are keys and the bandwidth allows it."""
        while True:
            await self._has_keys.wait()
            keys, size = sorted(self._keys), self._bytes
            self._keys, self._bytes, self._has_keys = set(), 0, trio.Event()
            names = self._node.started_peer().roster.running()
            if not names:
                await trio.sleep(REPORT_TIMEOUT_SECONDS)
                continue
            with suppress(NodeError):
                query = self._node.messaging.query
                # The node cancels a query once nothing refers to its responses.
                _responses = await query(READS_TOPIC, keys, REPORT_TIMEOUT_SECONDS, names, 0)
            await trio.sleep(len(names) * max(size, MIN_REPORT_BYTES) / MAX_BYTES_PER_SECOND)

    def _on_report(self, query: Question) -> None:
        for key in query.payload if type(query.payload) is list else ():
            if type(key) is bytes:
                self._on_read(key)
