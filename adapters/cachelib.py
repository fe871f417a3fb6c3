"""A cache for `cachelib` in the memory of a program's processes, which all hold the same values.

    app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=CoterieCache("sessions", wait=True))

With these settings Flask-Session keeps its sessions there, without a server.
"""

from __future__ import annotations

import datetime as dt
from typing import Any

from cachelib.base import BaseCache

from coterie.adapters.serialization import Objects, PlainData, SignedPickles
from coterie.adapters.shared_values import VALUES_MAX, SharedValues
from coterie.node.pickle_policy import CACHELIB


class CoterieCache(BaseCache):
    """A cache back end of `cachelib`."""

    def __init__(
        self,
        name: str = "",
        *,
        threshold: int = VALUES_MAX,
        wait: bool = False,
        agent: str | None = None,
        secret: str | bytes | None = None,
        sharded: bool = False,
        default_timeout: int | dt.timedelta = 300,
        ignore_delete_many_errors: bool = True,
    ) -> None:
        """Caches of one name have the same values, in all processes. Beyond `threshold` of them, a
        third makes room: those that were written longest ago.

        With `wait`, a write returns when the other processes have it. Sessions need that, because
        the next request may go to another process.

        With `agent`, an address like ``unix:/run/coterie/agent.sock``, the agent of the machine has
        the values, and this process starts no node. `secret` is a text that all workers have: it
        signs what they pickle. Without one, the values have to be plain data.

        With `sharded`, a few processes have each value, and not all. Then `threshold` is no limit.
        """
        super().__init__(default_timeout, ignore_delete_many_errors)
        name = f"{CACHELIB} {name}".strip()
        objects: Objects | None = None
        if agent is not None:
            objects = SignedPickles(name, lambda: [secret]) if secret else PlainData()
        self._values = SharedValues(name, threshold, agent=agent, objects=objects, sharded=sharded)
        self._wait = wait

    def get(self, key: str) -> Any:
        """The value of a key, or None."""
        return self._values.get(key)

    def has(self, key: str) -> bool:
        """Whether a key has a value."""
        return self._values.has(key)

    def set(self, key: str, value: Any, timeout: int | dt.timedelta | None = None) -> bool:
        """Set the value of a key."""
        self._values.put(key, value, self._ttl(timeout))
        self._pass_on()
        return True

    def add(self, key: str, value: Any, timeout: int | dt.timedelta | None = None) -> bool:
        """Set the value of a key that has none here; whether it had none."""
        added = self._values.add(key, value, self._ttl(timeout))
        self._pass_on()
        return added

    def delete(self, key: str) -> bool:
        """Delete a value; whether there was one."""
        deleted = self._values.delete(key)
        self._pass_on()
        return deleted

    def clear(self) -> bool:
        """Delete all values."""
        self._values.clear()
        self._pass_on()
        return True

    def inc(self, key: str, delta: int = 1) -> int:
        """Add to a number, which begins with 0. No addition of another process is lost."""
        total: int | None = None
        while total is None:
            try:
                total = self._values.increase(key, delta)
            except KeyError:
                if self._values.begin(key, delta, self._ttl(None)):  # else another thread has
                    total = delta
        self._pass_on()
        return total

    def dec(self, key: str, delta: int = 1) -> int:
        """Subtract from a number, which begins with 0."""
        return self.inc(key, -delta)

    def _pass_on(self) -> None:
        if self._wait:
            self._values.pass_on()

    def _ttl(self, timeout: float | dt.timedelta | None) -> float | None:
        """The seconds that a value lives. 0 means for ever."""
        if isinstance(timeout, dt.timedelta):
            return timeout.total_seconds() or None
        return float(self.default_timeout if timeout is None else timeout) or None
