"""Lets concurrent calls to `Node.sync` send their writes in one step of the peer."""

from __future__ import annotations

import trio

from coterie.node.concurrency.node_lock import uninterrupted
from coterie.node.context import NodeContext


@uninterrupted
class SharedFlush:
    """Runs one flush at a time. Each flush is identified by the event that is set when it ends."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._current_flush: trio.Event | None = None
        self._last_successful_flush: trio.Event | None = None

    async def run(self) -> None:
        """Have the peer process all earlier writes and all datagrams that have arrived.

        Concurrent callers share one flush. If its task is cancelled, a waiting caller takes over.
        """
        while (flush := self._current_flush) is not None:
            await flush.wait()
            if flush is self._last_successful_flush:
                return
        self._current_flush = flush = trio.Event()
        try:
            # Let other runnable tasks write first, so that this flush covers their writes too.
            await trio.lowlevel.checkpoint()
            now = await self._node.driver.drain_socket()
            self._node.apply(self._node.active_peer().wake, now)
            self._last_successful_flush = flush
        finally:
            self._current_flush = None
            flush.set()
