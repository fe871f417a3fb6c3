"""Python objects under text keys, which all members of a cluster hold: for caches.

They are in a `ReplicatedCache` of this process, or of the agent of this machine. There, one copy
serves all workers, and these start no node.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgpack

from coterie.adapters.serialization import ABSENT, Objects, Pickles
from coterie.adapters.sharded_values import ShardedValues
from coterie.adapters.shared_node import pass_on, shared_node
from coterie.agent.client import Client

VALUES_MAX = 10_000
"""The most values of a cache, unless it is told another number."""

INTEGERS = range(-(2**63), 2**63)
"""The numbers that are kept as such."""


class SharedValues:
    """The values of one cache."""

    def __init__(
        self,
        name: str,
        size: int = VALUES_MAX,
        cull: int = 3,
        *,
        agent: str | None = None,
        objects: Objects | None = None,
        sharded: bool = False,
    ) -> None:
        """`agent` is the address of the agent that has them, if one does, and `objects` then says
        how they become bytes. With `sharded`, each value is at a few processes. `size` and `cull`
        are those of `ReplicatedCache`.
        """
        if sharded and agent is not None:
            raise ValueError("a cache is either in the agent of the machine, or sharded")
        self._do: Callable[..., Any] = (
            ShardedValues(name)
            if sharded
            else _Here(name, size, cull)
            if agent is None
            else _AtAgent(agent, name, size, cull)
        )
        self._objects = objects or Pickles(name)

    def get(self, key: str, default: Any = None) -> Any:
        """The value of a key."""
        found = self._unpacked(key, self._do("get", key))
        return default if found is ABSENT else found

    def has(self, key: str) -> bool:
        """Whether a key has a value."""
        return self._unpacked(key, self._do("get", key)) is not ABSENT

    def put(self, key: str, value: Any, ttl: float | None) -> None:
        """Set the value of a key, for that many seconds; none if that is not more than 0."""
        self._do("put", key, self._packed(key, value), ttl)

    def add(self, key: str, value: Any, ttl: float | None) -> bool:
        """Set the value of a key that has none; whether it had none."""
        packed = self._packed(key, value)
        if self._do("add", key, packed, ttl):
            return True
        held = None if type(self._objects) is Pickles else self._do("get", key)
        if held is None or self._unpacked(key, held) is not ABSENT:
            return False
        # What is there counts as absent: it has the signature of a former secret.
        return bool(self._do("replace", key, held, packed)) and self.touch(key, ttl)

    def touch(self, key: str, ttl: float | None) -> bool:
        """Let a value live for that many seconds from now; False when there is none."""
        touched: bool = self._do("touch", key, ttl)
        return touched

    def begin(self, key: str, by: int, ttl: float | None) -> bool:
        """Begin a number with 0, and add to it; False when the key has a value."""
        begun: bool = self._do("begin", key, by, ttl)
        return begun

    def increase(self, key: str, by: Any) -> Any:
        """Add to a value, and return the sum; the value ends when it would have. `KeyError` when
        there is none.
        """
        total = self._do("increase", key, by) if type(by) is int and by in INTEGERS else None
        while total is None:
            held = self._do("get", key)
            value = self._unpacked(key, held)
            if value is ABSENT:
                raise KeyError(key)
            if self._do("replace", key, held, self._packed(key, value + by)):
                total = value + by
        return total

    def delete(self, key: str) -> bool:
        """Delete the value of a key; whether it had one."""
        deleted: bool = self._do("delete", key)
        return deleted

    def clear(self) -> None:
        """Delete all values that are known here."""
        self._do("clear")

    def pass_on(self) -> None:
        """Return when the other members have what was written."""
        self._do("pass_on")

    def _packed(self, key: str, value: Any) -> bytes | int:
        if type(value) is int and value in INTEGERS:
            return value
        return self._objects.pack(key, value)

    def _unpacked(self, key: str, held: Any) -> Any:
        if held is None:
            return ABSENT
        return held if type(held) is int else self._objects.unpack(key, held)


class _Here:
    """The values in this process."""

    def __init__(self, name: str, size: int, cull: int) -> None:
        from coterie.node.coordination.replicated_cache import ReplicatedCache

        self._values = ReplicatedCache(shared_node, name, size, cull)
        shared_node()  # not only with the first request: each worker has to hold the data

    def __call__(self, method: str, *arguments: Any) -> Any:
        return pass_on() if method == "pass_on" else getattr(self._values, method)(*arguments)


class _Client(Client):
    """One whose thread may end at any time."""

    def __del__(self) -> None:
        with suppress(AttributeError):  # its address was refused
            self.close()


class _AtAgent:
    """The values in an agent. Each thread of each process has a connection of its own."""

    def __init__(self, agent: str, name: str, size: int, cull: int) -> None:
        self._agent, self._name, self._options = agent, name, (size, cull)
        self._threads = threading.local()
        self._client()  # an address that cannot be one is an error now

    def _client(self) -> _Client:
        process, client = getattr(self._threads, "client", (0, None))
        if client is None or process != os.getpid():
            client = _Client(self._agent, token=os.environ.get("COTERIE_TOKEN", "").strip() or None)
            self._threads.client = os.getpid(), client
        return client

    def __call__(self, method: str, *arguments: Any) -> Any:
        asked = msgpack.packb([method, *self._options, *arguments])
        return msgpack.unpackb(self._client().exchange(asked, "v1", "caches", self._name))
