"""Cache storage shared by the Django and cachelib backends: Python objects under string keys.

Values live in a `ReplicatedCache` in this process, in a sharded map, or in the host's agent. With
an agent, one replica serves all workers, and the workers start no node.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgpack

from coterie.adapters.serialization import ABSENT, Pickles, Serializer
from coterie.adapters.sharded_values import ShardedValues
from coterie.adapters.shared_node import shared_node, wait_for_replication
from coterie.agent.client import Client

DEFAULT_MAX_VALUES = 10_000
"""Default maximum number of values in a cache."""

INTEGERS = range(-(2**63), 2**63)
"""Integers in this range are stored unserialized, so that they can be incremented in place."""


class SharedValues:
    """Serializes the values of one cache and forwards operations to the configured storage."""

    def __init__(
        self,
        name: str,
        size: int = DEFAULT_MAX_VALUES,
        cull: int = 3,
        *,
        agent: str | None = None,
        serializer: Serializer | None = None,
        sharded: bool = False,
    ) -> None:
        """Open the cache called `name`.

        Args:
            name: Name of the cache.
            size: Maximum number of values; see `ReplicatedCache`.
            cull: Controls how many values are evicted when the cache is full; see
                `ReplicatedCache`.
            agent: Address of the agent that stores the values, if any.
            objects: Serializer for the values. An agent cache must not use the default, which is
                unsigned pickle.
            sharded: Store each value on only a few processes.
        """
        if sharded and agent is not None:
            raise ValueError("a cache cannot be both sharded and stored in an agent")
        self._storage: Callable[..., Any] = (
            ShardedValues(name)
            if sharded
            else _LocalStorage(name, size, cull)
            if agent is None
            else _AgentStorage(agent, name, size, cull)
        )
        self._serializer = serializer or Pickles(name)

    def get(self, key: str, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if it is missing."""
        found = self._deserialize(key, self._storage("get", key))
        return default if found is ABSENT else found

    def has(self, key: str) -> bool:
        """Return whether `key` has a value."""
        return self._deserialize(key, self._storage("get", key)) is not ABSENT

    def put(self, key: str, value: Any, ttl: float | None) -> None:
        """Store `value` for `ttl` seconds. A `ttl` of 0 or less deletes the key."""
        self._storage("put", key, self._serialize(key, value), ttl)

    def add(self, key: str, value: Any, ttl: float | None) -> bool:
        """Store `value` unless `key` exists, and return whether it was stored."""
        packed = self._serialize(key, value)
        if self._storage("add", key, packed, ttl):
            return True
        stored = None if type(self._serializer) is Pickles else self._storage("get", key)
        if stored is None or self._deserialize(key, stored) is not ABSENT:
            return False
        # The stored value counts as absent, for example because a retired secret signed it.
        return bool(self._storage("replace", key, stored, packed)) and self.touch(key, ttl)

    def touch(self, key: str, ttl: float | None) -> bool:
        """Reset the TTL of `key` to `ttl` seconds, and return whether the key exists."""
        touched: bool = self._storage("touch", key, ttl)
        return touched

    def begin(self, key: str, by: int, ttl: float | None) -> bool:
        """Create a counter at 0 and add `by`. Return False if `key` already exists."""
        begun: bool = self._storage("begin", key, by, ttl)
        return begun

    def increase(self, key: str, by: Any) -> Any:
        """Add `by` to the value of `key` and return the sum. The expiry time is unchanged.

        Raises:
            KeyError: The key does not exist.
        """
        total = self._storage("increase", key, by) if type(by) is int and by in INTEGERS else None
        while total is None:
            stored = self._storage("get", key)
            value = self._deserialize(key, stored)
            if value is ABSENT:
                raise KeyError(key)
            if self._storage("replace", key, stored, self._serialize(key, value + by)):
                total = value + by
        return total

    def delete(self, key: str) -> bool:
        """Delete `key` and return whether it existed."""
        deleted: bool = self._storage("delete", key)
        return deleted

    def clear(self) -> None:
        """Delete all values that this replica has seen."""
        self._storage("clear")

    def pass_on(self) -> None:
        """Wait until the other members have received the writes made so far."""
        self._storage("pass_on")

    def _serialize(self, key: str, value: Any) -> bytes | int:
        if type(value) is int and value in INTEGERS:
            return value
        return self._serializer.pack(key, value)

    def _deserialize(self, key: str, stored: Any) -> Any:
        if stored is None:
            return ABSENT
        return stored if type(stored) is int else self._serializer.unpack(key, stored)


class _LocalStorage:
    """Storage in this process's own node."""

    def __init__(self, name: str, size: int, cull: int) -> None:
        from coterie.node.coordination.replicated_cache import ReplicatedCache

        self._values = ReplicatedCache(shared_node, name, size, cull)
        # Start the node now, so that even a worker with no requests holds a replica.
        shared_node()

    def __call__(self, method: str, *arguments: Any) -> Any:
        return (
            wait_for_replication()
            if method == "pass_on"
            else getattr(self._values, method)(*arguments)
        )


class _Client(Client):
    """A client that closes itself when collected, because its thread may exit at any time."""

    def __del__(self) -> None:
        # The constructor may have failed on an invalid address.
        with suppress(AttributeError):
            self.close()


class _AgentStorage:
    """Storage in an agent. Each thread of each process has its own connection."""

    def __init__(self, agent: str, name: str, size: int, cull: int) -> None:
        self._agent, self._name, self._options = agent, name, (size, cull)
        self._threads = threading.local()
        # Create a client now to report an invalid address early.
        self._client()

    def _client(self) -> _Client:
        process, client = getattr(self._threads, "client", (0, None))
        if client is None or process != os.getpid():
            client = _Client(self._agent, token=os.environ.get("COTERIE_TOKEN", "").strip() or None)
            self._threads.client = os.getpid(), client
        return client

    def __call__(self, method: str, *arguments: Any) -> Any:
        request = msgpack.packb([method, *self._options, *arguments])
        return msgpack.unpackb(self._client().exchange(request, "v1", "caches", self._name))
