"""Keeps a starting node from treating a key as absent while the key may still arrive.

A call that acts on an absent key, such as `setdefault`, raises `InitialDataMissing` while the node
lacks its initial data. `retry_while_starting` repeats such a call in a thread that may block.

Clients of an agent use this module too, so it imports neither trio nor the protocol.
"""

import sys
import time
from collections.abc import Callable

from coterie.node.errors import NodeError

MAX_START_WAIT_SECONDS = 14.5
"""Time from the beginning of a node's start after which calls no longer wait for its data. It
leaves a busy host a margin below the documented 15 seconds.
"""

RETRY_INTERVAL_SECONDS = 0.01

WAIT_REMEDY = (
    "repeat the call when the node is ready (`wait_ready`, or `coterie wait --for ready`); to"
    " found a new cluster instead, start with `bootstrap = true` and without `min_members`"
)


class InitialDataMissing(NodeError):  # noqa: N818  (names a state)
    """The call depends on data that the node has not received yet. Nothing was changed.

    Attributes:
        may_wait: Whether the node's start began less than `MAX_START_WAIT_SECONDS` ago.
    """

    def __init__(
        self, subject: str, reason: str, *, may_wait: bool, remedy: str = WAIT_REMEDY
    ) -> None:
        self.may_wait = may_wait
        super().__init__(
            f"cannot tell whether {subject} exists, because the node is still starting",
            why=reason,
            remedy=remedy,
        )


def holds_node_lock() -> bool:
    """Return whether the calling thread is blocking the thread of any node, as in a batch."""
    # A module that has not been imported cannot be in use.
    node_lock = sys.modules.get("coterie.node.concurrency.node_lock")
    return bool(getattr(node_lock, "is_any_lock_held", lambda: False)())


def may_block() -> bool:
    """Return whether the calling thread is outside of event loops and batches."""
    if holds_node_lock():
        return False
    get_asyncio_loop = getattr(sys.modules.get("asyncio"), "get_running_loop", None)
    get_trio_token = getattr(sys.modules.get("trio.lowlevel"), "current_trio_token", None)
    for get_loop in filter(None, (get_asyncio_loop, get_trio_token)):
        try:
            get_loop()
        except RuntimeError:
            continue
        return False
    return True


def retry_while_starting[T](call: Callable[[], T]) -> T:
    """Return the result of `call`, and repeat the call while it raises `InitialDataMissing`.

    Raises:
        InitialDataMissing: The time for waiting is over, or the calling thread must not block.
    """
    while True:
        try:
            return call()
        except InitialDataMissing as error:
            if not error.may_wait or not may_block():
                raise
        time.sleep(RETRY_INTERVAL_SECONDS)
