"""The per-process node that all adapters share."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING, TypeAlias

from coterie.crdt.locks import RLock
from coterie.node.errors import NodeClosed, SyncTimeout

# Nodes are imported lazily, because a worker that caches in an agent never needs one.
if TYPE_CHECKING:
    from coterie.node import AsyncioNode, BlockingNode

READY_TIMEOUT_SECONDS = 15.0
"""Maximum time that the first call waits for the node's initial sync. Without this wait, a new
worker would not find existing sessions.
"""

READY_POLL_SECONDS = 0.002

REPLICATION_TIMEOUT_SECONDS = 3.0
"""Maximum time that a write waits for acks. A crashed member delays the write until the member is
suspected, and a busy member until it acks.
"""

MEMBERS_POLL_SECONDS = 0.1
"""Interval at which a waiting write recounts the live members."""

SharedNode: TypeAlias = "BlockingNode | AsyncioNode"


class _Shared:
    """Process-wide state: the shared node, once it has been set or created."""

    node: SharedNode | None = None
    ready: SharedNode | None = None
    """The same object as `node`, once the wait for its initial sync is over."""
    lock = RLock()


def use(node: SharedNode) -> None:
    """Make all adapters in this process use `node`.

    Args:
        node: A `BlockingNode`, which is started on first use if necessary, or an `AsyncioNode` that
            is already running.

    Raises:
        TypeError: `node` is of any other type.
    """
    from coterie.node import AsyncioNode, BlockingNode

    if not isinstance(node, BlockingNode | AsyncioNode):
        raise TypeError(f"adapters need a BlockingNode or an AsyncioNode, not {node!r}")
    _Shared.node = node


def given_node() -> SharedNode | None:
    """Return the current shared node without starting it, or None if there is none yet."""
    return _Shared.node


def shared_node() -> SharedNode:
    """Return the node passed to `use`, or start a node that finds the application's other
    processes.

    The default node reads its settings from the environment. If `COTERIE_APPLICATION` is not set,
    processes started in the same directory form a cluster. A forked process gets its own node.
    """
    if _Shared.ready is None or _Shared.ready is not _Shared.node:
        with _Shared.lock:
            _Shared.ready = _start_node()
    return _Shared.ready


def wait_for_replication() -> None:
    """Wait until all live members have this node's writes.

    A client's next request may go to any member. The wait is limited to
    `REPLICATION_TIMEOUT_SECONDS`. With an `AsyncioNode`, this returns immediately.
    """
    from coterie.node import BlockingNode
    from coterie.node.real_clock import monotonic

    node = shared_node()
    deadline = monotonic() + REPLICATION_TIMEOUT_SECONDS
    while isinstance(node, BlockingNode) and monotonic() < deadline:
        running = sum(member.state == "alive" for member in node.members())
        with suppress(SyncTimeout):
            node.sync(acks=max(1, running), timeout=MEMBERS_POLL_SECONDS)
            return


def _start_node() -> SharedNode:
    from coterie.node import BlockingNode, Config
    from coterie.node.real_clock import monotonic

    node = _Shared.node
    if node is None:
        environ = {"COTERIE_APPLICATION": f"adapters {os.getcwd()}", **os.environ}
        node = _Shared.node = BlockingNode(Config.load(environ=environ), after_fork="rejoin")
    if isinstance(node, BlockingNode) and node.phase == "new":
        try:
            # In a forked child, any call restarts the node.
            node.members()
        except NodeClosed:
            node.start()
    deadline = monotonic() + READY_TIMEOUT_SECONDS
    while not node.readiness.ready and monotonic() < deadline:
        time.sleep(READY_POLL_SECONDS)
    return node


def _after_fork() -> None:
    """Reset the shared state in a forked child.

    The child's node must sync again, and the lock may be held by a thread that no longer exists.
    """
    _Shared.lock, _Shared.ready = RLock(), None


# A cache that uses an agent also works on Windows.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
