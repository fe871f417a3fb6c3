"""The values of a cache at a few of a program's processes: more than one process could hold.

There is no limit on their number, and two processes that add to a number at the same moment may
count once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coterie.adapters.shared_node import shared_node

if TYPE_CHECKING:
    from coterie.node.threaded.blocking import BlockingShardedMap

TTL_MAX = 10 * 366 * 24 * 3600
"""That of `coterie.crdt.expiry`."""


class ShardedValues:
    """The values of one cache: see `ReplicatedCache`."""

    def __init__(self, name: str) -> None:
        self._name = name
        shared_node()

    def __call__(self, method: str, *arguments: Any) -> Any:
        """Carry out one of the methods below."""
        return getattr(self, method)(*arguments)

    @property
    def _map(self) -> BlockingShardedMap:
        from coterie.node import BlockingNode

        node = shared_node()
        if not isinstance(node, BlockingNode):
            raise TypeError(f"a sharded cache needs a BlockingNode, not an {type(node).__name__}")
        return node.sharded(self._name)

    def get(self, key: str) -> Any:
        """The value of a key; None also where no member that would know it answers."""
        return self._held(key)[0]

    def _held(self, key: str) -> tuple[Any, float | None]:
        from coterie.node.errors import CopiesUnreachable

        ends = dict[Any, float]()
        try:
            return self._map.get(key, ends=ends), ends.get(key)
        except CopiesUnreachable:
            return None, None

    def put(self, key: str, value: Any, ttl: float | None) -> None:
        """Set the value of a key, for that many seconds; none if that is not more than 0."""
        if ttl is not None and ttl <= 0:
            self._map.delete(key)
        else:
            self._map.put(key, value, None if ttl is None else min(ttl, TTL_MAX))

    def add(self, key: str, value: Any, ttl: float | None) -> bool:
        """Set the value of a key that has none; whether it had none."""
        if self.get(key) is not None:
            return False
        self.put(key, value, ttl)
        return True

    begin = add
    """Of a number."""

    def replace(self, key: str, former: Any, value: Any) -> bool:
        """Set the value of a key that has this `former` one; whether it had that."""
        held, ttl = self._held(key)
        if held != former:
            return False
        self.put(key, value, ttl)
        return True

    def touch(self, key: str, ttl: float | None) -> bool:
        """Let a value live for that many seconds from now; False when there is none."""
        held = self.get(key)
        if held is not None:
            self.put(key, held, ttl)
        return held is not None

    def increase(self, key: str, by: int) -> int | None:
        """Add to a number, and return the sum; None when the key has no number."""
        held, ttl = self._held(key)
        if type(held) is not int:
            return None
        self.put(key, held + by, ttl)
        return held + by

    def delete(self, key: str) -> bool:
        """Delete the value of a key; whether it had one."""
        had = self.get(key) is not None
        self._map.delete(key)
        return had

    def clear(self) -> None:
        """Delete all values."""
        for entry in self._map.items():
            self._map.delete(entry[0])

    def pass_on(self) -> None:
        """Each write returns when enough processes have it."""
