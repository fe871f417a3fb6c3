"""A Django cache backend that replicates values in memory across the site's processes.

    CACHES = {"default": {"BACKEND": "coterie.adapters.django.CoterieCache"}}

The backend accepts the same settings as Django's built-in backends. `LOCATION` names the cache,
which keeps different sites or caches separate. `MAX_ENTRIES` defaults to 10,000. Three more
`OPTIONS` are available:

* `"WAIT": True` blocks each write until the other processes have received it. Django's `cache`
  session engine needs this, because the next request may go to another process.
* `"AGENT": "unix:/run/coterie/agent.sock"` stores the values in the host's agent, so the workers
  start no node. Pickles are signed with `SECRET_KEY`.
* `"SHARDED": True` stores each value on a few processes instead of on all of them. `MAX_ENTRIES`
  does not apply to a sharded cache.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from coterie.adapters.serialization import SignedPickles
from coterie.adapters.shared_values import DEFAULT_MAX_VALUES, SharedValues
from coterie.node.pickle_policy import DJANGO


class CoterieCache(BaseCache):
    """A replicated cache backend for Django."""

    def __init__(self, location: str, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        options, name = params.get("OPTIONS", {}), f"{DJANGO} {location}".strip()
        agent = options.get("AGENT")
        self._wait = bool(options.get("WAIT", False))
        has_max_entries = "MAX_ENTRIES" in options or "max_entries" in params
        self._values = SharedValues(
            name,
            size=self._max_entries if has_max_entries else DEFAULT_MAX_VALUES,
            cull=self._cull_frequency,
            agent=agent,
            serializer=None if agent is None else SignedPickles(name, _secrets),
            sharded=bool(options.get("SHARDED", False)),
        )

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return the value of `key`, or `default` if it is missing."""
        return self._values.get(self.make_and_validate_key(key, version), default)

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Return whether `key` has a value."""
        return self._values.has(self.make_and_validate_key(key, version))

    def set(
        self,
        key: Any,
        value: Any,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> None:
        """Store `value` under `key` for `timeout` seconds."""
        self._values.put(self.make_and_validate_key(key, version), value, self._ttl(timeout))
        self._wait_if_configured()

    def add(
        self,
        key: Any,
        value: Any,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> bool:
        """Store `value` unless `key` exists locally, and return whether it was stored."""
        key = self.make_and_validate_key(key, version)
        added = self._values.add(key, value, self._ttl(timeout))
        self._wait_if_configured()
        return added

    def touch(
        self, key: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Reset the TTL of `key` to `timeout` seconds, and return whether the key exists."""
        touched = self._values.touch(self.make_and_validate_key(key, version), self._ttl(timeout))
        self._wait_if_configured()
        return touched

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        """Add `delta` to the value of `key` and return the new value.

        Raises:
            ValueError: The key does not exist.
        """
        try:
            total = self._values.increase(self.make_and_validate_key(key, version), delta)
        except KeyError:
            raise ValueError(f"Key {key!r} not found") from None
        self._wait_if_configured()
        return total

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Delete `key` and return whether it existed."""
        deleted = self._values.delete(self.make_and_validate_key(key, version))
        self._wait_if_configured()
        return deleted

    def clear(self) -> None:
        """Delete all values, regardless of version and key prefix."""
        self._values.clear()
        self._wait_if_configured()

    def _wait_if_configured(self) -> None:
        if self._wait:
            self._values.pass_on()

    def _ttl(self, timeout: float | None) -> float | None:
        """Convert a Django timeout to a TTL in seconds. None means no expiry."""
        return self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout


def _secrets() -> list[str | bytes]:
    return [settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS]
