"""Broadcasts the messages of Channels and Socket.IO."""

import time
from typing import Any

from coterie.adapters.shared_node import shared_node
from coterie.adapters.topics import BROADCAST_RETRY_SECONDS
from coterie.node.threaded.base import try_broadcast

MAX_ATTEMPTS = 50
"""Bounds the wait for capacity, because an agent that exits waits for its running operations."""


def publish(topic: str, payload: Any) -> bool:
    """Broadcast `payload`, or return False if the node has no capacity for a while."""
    node: Any = shared_node()
    for _ in range(MAX_ATTEMPTS):
        if try_broadcast(node, topic, payload):
            return True
        time.sleep(BROADCAST_RETRY_SECONDS)
    return False
