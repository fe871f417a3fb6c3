"""What the objects share that a node hands out, such as `node.presence(topic)`. The three kinds of
nodes hand out the same classes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from coterie.gossip import Peer
from coterie.node.config import Config
from coterie.node.coordination.limiter_stats import LimitsInUse
from coterie.node.node_lock import WithDoor
from coterie.node.system import Machine


class OfNode(WithDoor, Protocol):
    """The node, as its parts see it."""

    config: Config
    _machine: Machine
    _limits: LimitsInUse

    def _active(self) -> Peer: ...

    def _do(self, function: Callable[..., Any], /, *args: Any, **named: Any) -> Any: ...

    def _read(self, reader: Any) -> Any: ...


class Part:
    """An object that works for as long as its node runs, and again when that was started again."""

    def __init__(self, node: Callable[[], OfNode]) -> None:
        self._node = node
        self._door = node()._door  # which the next run of the node has, too

    def _peer(self) -> Peer:
        """The peer; `NodeClosed` when the node does not run."""
        return self._node()._active()
