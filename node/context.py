"""What the components of a node may use of its `Runtime`.

The runtime creates the components, so they see it through a protocol and do not import it.
"""

from collections.abc import Callable
from typing import Protocol

from coterie import gossip
from coterie.node.concurrency.node_lock import NodeLock
from coterie.node.configuration.config import Config
from coterie.node.driver.driver import Driver
from coterie.node.events.subscribers import Subscribers
from coterie.node.messaging import Messaging
from coterie.node.storage.disk import Disk
from coterie.node.storage.shard_calls import ShardCalls
from coterie.node.system import System

POLL_SECONDS = 0.1
"""How often a waiting call rechecks its condition when no datagram arrives."""


class NodeContext(Protocol):
    """Gives access to a node. Each start replaces `system`, `driver`, `disk` and the peer."""

    config: Config
    system: System
    driver: Driver
    messaging: Messaging
    subscribers: Subscribers
    shard_calls: ShardCalls

    @property
    def lock(self) -> NodeLock:
        """The lock that serializes access to the node."""

    @property
    def disk(self) -> Disk | None:
        """The database, or None without a data directory."""

    @property
    def former_keys(self) -> list[bytes]:
        """The cluster keys of the local group's earlier generated secrets."""

    @property
    def accepts_calls(self) -> bool:
        """Whether the background tasks have started and not ended."""

    def started_peer(self) -> gossip.Peer:
        """Return the peer, even if the node has left. Raise `NodeClosed` before the first start."""

    def active_peer(self) -> gossip.Peer:
        """Return the peer, or raise `NodeClosed` if the node is not running."""

    def apply[**P, R](self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call `function` under the lock and perform the peer's effects. Node thread only."""

    def now(self) -> int:
        """Return the peer's time in nanoseconds."""
