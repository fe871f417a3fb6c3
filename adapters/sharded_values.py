"""Sharded cache storage, for caches that are too large for a single process.

Each value is stored on a few processes, and the number of values is unlimited. `add`, `replace`,
`touch` and `increase` run at the key's first reachable replica, so they are atomic among threads
and processes while membership is stable.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext, suppress
from typing import TYPE_CHECKING, Any

from coterie.adapters.shared_node import started_node, wait_during_start
from coterie.crdt.expiry import clamp_ttl
from coterie.node.errors import CopiesUnreachable
from coterie.node.initial_data import InitialDataMissing

if TYPE_CHECKING:
    from coterie.node import BlockingNode
    from coterie.node.threaded.blocking import BlockingShardedMap


class ShardedValues:
    """The operations of `ReplicatedCache`, implemented on a sharded map."""

    def __init__(self, name: str) -> None:
        self._name = name
        started_node()

    def __call__(self, method: str, *arguments: Any) -> Any:
        """Call the method named `method` with `arguments`."""
        return getattr(self, method)(*arguments)

    @property
    def _node(self) -> BlockingNode:
        from coterie.node import BlockingNode

        node = started_node()
        if not isinstance(node, BlockingNode):
            raise TypeError(f"a sharded cache needs a BlockingNode, not an {type(node).__name__}")
        return node

    @property
    def _has_caught_up(self) -> bool:
        from coterie.node import internal_api

        return internal_api.has_caught_up(self._node)

    @property
    def _map(self) -> BlockingShardedMap:
        """The sharded map. A starting node first waits a limited time to locate the shards."""
        wait_during_start(self._node, lambda: self._has_caught_up)
        return self._node.sharded(self._name)

    def find(self, key: str) -> Any:
        """Return the value of `key` like `get`, but None only if the key is known to be missing.

        Raises:
            InitialDataMissing: The node is starting, and cannot locate the key yet.
        """
        if not self._has_caught_up and not _is_too_long(key):
            # A replica from the node's disk may have the key.
            with suppress(CopiesUnreachable):
                if (found := self._node.sharded(self._name).get(key, timeout=0)) is not None:
                    return found
            wait_during_start(self._node, lambda: self._has_caught_up)
            if not self._has_caught_up:
                raise InitialDataMissing("the entry", self._node.readiness.reason, may_wait=False)
        return self.get(key)

    def get(self, key: str) -> Any:
        """Return the value of `key`, or None if it is missing or no replica responds."""
        if _is_too_long(key):
            return None
        try:
            return self._map.get(key)
        except CopiesUnreachable:
            return None

    def _apply(
        self, operation: str, key: str, value: Any, ttl: float | None = None, expected: Any = None
    ) -> Any:
        """Apply the atomic operation with the name `operation`, and return its result."""
        # Clients of an agent import this module too, so the protocol is imported only on use.
        from coterie.gossip.sharding.operations import Operation
        from coterie.node.threaded.blocking import apply_atomically

        return apply_atomically(
            self._map, Operation[operation], key, value, clamp_ttl(ttl), expected
        )

    def put(self, key: str, value: Any, ttl: float | None) -> None:
        """Store `value` for `ttl` seconds. A `ttl` of 0 or less deletes the key."""
        if ttl is not None and ttl <= 0:
            self._map.delete(key)
        else:
            self._map.put(key, value, clamp_ttl(ttl))

    def add(self, key: str, value: Any, ttl: float | None) -> bool:
        """Store `value` unless `key` exists, and return whether it was stored."""
        if ttl is not None and ttl <= 0:
            return self.get(key) is None
        return bool(self._apply("ADD", key, value, ttl))

    begin = add
    """Creating a counter is the same as adding any other value."""

    def replace(self, key: str, expected: Any, value: Any) -> bool:
        """Store `value` if the current value equals `expected`, and return whether it did."""
        return bool(self._apply("REPLACE", key, value, expected=expected))

    def touch(self, key: str, ttl: float | None) -> bool:
        """Reset the TTL of `key` to `ttl` seconds, and return whether the key exists."""
        if _is_too_long(key):
            return False
        if ttl is not None and ttl <= 0:
            return self.delete(key)
        return bool(self._apply("TOUCH", key, None, ttl))

    def increase(self, key: str, by: int) -> int | None:
        """Add `by` to an integer and return the sum, or return None if `key` holds no integer."""
        total: int | None = self._apply("INCREMENT", key, by)
        return total

    def delete(self, key: str) -> bool:
        """Delete `key` and return whether it existed."""
        if _is_too_long(key):
            return False
        existed = self.get(key) is not None
        self._map.delete(key)
        return existed

    def clear(self) -> None:
        """Delete all values."""
        for key, _ in self._map.items():  # noqa: PERF102  # A sharded map has no `keys`.
            self._map.delete(key)

    def replicated_writes(self) -> AbstractContextManager[None]:
        """Do nothing, because every sharded write already waits for enough replicas."""
        return nullcontext()


def _is_too_long(key: object) -> bool:
    """Return whether `key` exceeds the limit of a sharded map, and therefore cannot exist."""
    from coterie.node.coordination.sharded import MAX_ENCODED_KEY_BYTES

    # The encoding adds one byte.
    return isinstance(key, str) and len(key.encode()) >= MAX_ENCODED_KEY_BYTES
