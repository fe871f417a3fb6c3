"""The cache of a Django site in the memory of its processes, which all hold the same values.

    CACHES = {"default": {"BACKEND": "coterie.adapters.django.CoterieCache"}}

It takes the settings that Django's own back ends have: `LOCATION` is the name of the cache, so two
sites or two caches of a site can have one each. `MAX_ENTRIES` is 10,000 unless it is set.

With `"OPTIONS": {"WAIT": True}`, a write returns when the other processes have it. Django's own
session engine `cache` needs that, because the next request may go to another process.

With `"OPTIONS": {"AGENT": "unix:/run/coterie/agent.sock"}`, the agent of the machine has the values
for all processes, and these start no node. What they pickle is signed with `SECRET_KEY`.

With `"OPTIONS": {"SHARDED": True}`, a few processes have each value, and not all. Then
`MAX_ENTRIES` is no limit.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from coterie.adapters.serialization import SignedPickles
from coterie.adapters.shared_values import VALUES_MAX, SharedValues
from coterie.node.pickle_policy import DJANGO


class CoterieCache(BaseCache):
    """A cache back end of Django."""

    def __init__(self, location: str, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        options, name = params.get("OPTIONS", {}), f"{DJANGO} {location}".strip()
        agent = options.get("AGENT")
        self._wait = bool(options.get("WAIT", False))
        chosen = "MAX_ENTRIES" in options or "max_entries" in params
        self._values = SharedValues(
            name,
            size=self._max_entries if chosen else VALUES_MAX,
            cull=self._cull_frequency,
            agent=agent,
            objects=None if agent is None else SignedPickles(name, _secrets),
            sharded=bool(options.get("SHARDED", False)),
        )

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """The value of a key."""
        return self._values.get(self.make_and_validate_key(key, version), default)

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Whether a key has a value."""
        return self._values.has(self.make_and_validate_key(key, version))

    def set(
        self,
        key: Any,
        value: Any,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> None:
        """Set the value of a key."""
        self._values.put(self.make_and_validate_key(key, version), value, self._ttl(timeout))
        self._pass_on()

    def add(
        self,
        key: Any,
        value: Any,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> bool:
        """Set the value of a key that has none here; whether it had none."""
        key = self.make_and_validate_key(key, version)
        added = self._values.add(key, value, self._ttl(timeout))
        self._pass_on()
        return added

    def touch(
        self, key: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Let a value live for that many seconds from now; False when there is none."""
        touched = self._values.touch(self.make_and_validate_key(key, version), self._ttl(timeout))
        self._pass_on()
        return touched

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        """Add to a number. `ValueError` when there is none."""
        try:
            total = self._values.increase(self.make_and_validate_key(key, version), delta)
        except KeyError:
            raise ValueError(f"Key {key!r} not found") from None
        self._pass_on()
        return total

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Delete a value; whether there was one."""
        deleted = self._values.delete(self.make_and_validate_key(key, version))
        self._pass_on()
        return deleted

    def clear(self) -> None:
        """Delete all values, of all versions and prefixes."""
        self._values.clear()
        self._pass_on()

    def _pass_on(self) -> None:
        if self._wait:
            self._values.pass_on()

    def _ttl(self, timeout: float | None) -> float | None:
        """The seconds that a value lives; None for ever."""
        return self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout


def _secrets() -> list[str | bytes]:
    return [settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS]
