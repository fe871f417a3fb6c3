"""Rate limit storage for `limits`, Flask-Limiter and slowapi, kept in the workers' memory.

    from coterie.adapters.limits import STORAGE
    Limiter(get_remote_address, app=app, storage_uri=STORAGE)

All workers share their counters without a server. Once this module has been imported, the literal
URI `"coterie://"` works too. The `EXACT` storage never exceeds a limit, and contacts other workers
when it needs more quota.
"""

from __future__ import annotations

import time
from functools import lru_cache
from hashlib import blake2b
from math import ceil, floor
from typing import Any, NamedTuple

from limits.errors import ConfigurationError
from limits.limits import GRANULARITIES
from limits.storage import SlidingWindowCounterSupport, Storage

from coterie.adapters.shared_node import SharedNode, given_node, shared_node
from coterie.crdt import PNCounter
from coterie.node import BlockingNode, Limiter, NodeError, internal_api
from coterie.node.coordination.rate_limiters import (
    MAX_LIMITER_KEY_BYTES,
    MAX_RATE,
    MAX_WINDOW_SECONDS,
)
from coterie.node.threaded.blocking import BlockingExactLimiter

STORAGE = "coterie://"
EXACT = "coterie+exact://"

RESETS = "limits resets"
"""Name of the reset counter. Its value prefixes every key, so an increment clears all limits."""

ASSUMED_RATE = 100
"""The rate by which a key is ranked if the key does not contain its limit."""

MAX_CACHED_KEYS = 4096
"""Maximum number of keys whose window length a process caches."""


class SharedStorage(Storage):
    """Base class of the storages that keep their counters in the workers."""

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **_: Any) -> None:
        scheme, _separator, address = (uri or "").partition("://")
        # Reject an address or name, as used by server-based storages, instead of ignoring it.
        if address:
            raise ConfigurationError(
                f"invalid storage URI {uri!r}: an in-process storage takes no address, got"
                f" {address!r}; try: use {scheme}:// alone, and configure the node with"
                " coterie.adapters.use(node)"
            )
        super().__init__(uri, wrap_exceptions=wrap_exceptions)

    @property
    def base_exceptions(self) -> type[Exception]:
        """The base class of the exceptions that a node raises."""
        return NodeError

    def check(self) -> bool:
        """Return whether the node is running."""
        return shared_node().phase == "running"


class CoterieStorage(SharedStorage, SlidingWindowCounterSupport):
    """Shared counters for the fixed-window and sliding-window-counter strategies.

    Windows are aligned to the wall clock, so all workers use the same windows.
    """

    STORAGE_SCHEME = ["coterie"]  # noqa: RUF012

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **_: Any) -> None:
        super().__init__(uri, wrap_exceptions)
        self._expiries: dict[str, int] = {}
        """The window lengths of the most recent keys that do not contain their limit."""

    # Fixed-window strategy.

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Count `amount` hits, whether admitted or not, and return the total across all workers."""
        if limit_of(key) is None:
            self._expiries[key] = expiry
            if len(self._expiries) > MAX_CACHED_KEYS:
                del self._expiries[next(iter(self._expiries))]
        if hits := _hit_count(amount):
            return _limiter("fixed", key, expiry).count(_limiter_key(key), hits)
        return _fixed_window_count(key, expiry)

    def get(self, key: str) -> int:
        """Return the count for `key` across all workers."""
        expiry = self._expiry(key)
        return _fixed_window_count(key, expiry) if expiry else 0

    def get_expiry(self, key: str) -> float:
        """Return the Unix time at which the count resets, or the current time if the count is 0."""
        expiry = self._expiry(key)
        return (
            _limiter("fixed", key, expiry).reset_at() if expiry and self.get(key) else time.time()
        )

    def clear(self, key: str) -> None:
        """Reset the count for `key` on all workers."""
        expiry = self._expiry(key)
        if expiry:
            _limiter("fixed", key, expiry).reset(_limiter_key(key))

    def reset(self) -> None:
        """Reset all counts on all workers."""
        node = shared_node()
        internal_api.write_unlimited(node, _resets(node).increment)

    def _expiry(self, key: str) -> int:
        """Return the window length for `key` in seconds, or 0 if it is unknown."""
        limit = limit_of(key)
        return self._expiries.get(key, 0) if limit is None else limit.seconds

    # Sliding-window strategy. The previous window is weighted by how much of it still overlaps.

    def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        """Count `amount` hits if they fit within `limit`, and return whether they were admitted."""
        previous_count, overlap, count, _ = self.get_sliding_window(key, expiry)
        window = _window(expiry)
        capacity = min(MAX_RATE, limit - floor(previous_count * overlap / window))
        hits = _hit_count(amount)
        if not hits:
            return count <= capacity
        if capacity < hits:
            return False
        limiter = shared_node().limiter("limits sliding", rate=capacity, per=window)
        return internal_api.as_sliding(limiter).hit(_limiter_key(key), hits)

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the count and TTL of the previous window, and then of the current window."""
        limiter = _limiter("sliding", key, expiry)
        count, previous_count = limiter.counted(_limiter_key(key))
        remaining = max(0.0, limiter.reset_at() - time.time())
        return previous_count, remaining, count, remaining + expiry

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Reset the sliding-window count for `key` on all workers."""
        _limiter("sliding", key, expiry).reset(_limiter_key(key))


class ExactStorage(SharedStorage):
    """Fixed-window limits that are never exceeded, even during partitions and crashes.

    The node must list all workers in `Config.expected`. If a node without that setting was already
    passed to `use`, the constructor raises `ConfigurationError`. A hit may block while it requests
    quota from other workers. `test` and the remaining count reflect only this worker's quota.
    """

    STORAGE_SCHEME = ["coterie+exact"]  # noqa: RUF012

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **_: Any) -> None:
        super().__init__(uri, wrap_exceptions)
        if (node := given_node()) is not None:
            try:
                _blocking(node).exact_limiter("limits", rate=1, per=1)
            except (NodeError, ValueError) as error:
                raise ConfigurationError(str(error)) from None

    def check(self) -> bool:
        """Return whether the node is running."""
        return _blocking(shared_node()).phase == "running"

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:  # noqa: ARG002
        """Consume `amount` of the quota. Return a count above the limit if the hit is rejected."""
        rate = _require_limit(key).rate
        hits = _hit_count(amount)
        admitted = not hits or (rate > 0 and _exact_limiter(key).hit(_shorten(key), hits))
        return self.get(key) if admitted else rate + 1

    def get(self, key: str) -> int:
        """Return the limit minus the quota that this worker can use without contacting others."""
        rate = _require_limit(key).rate
        return rate - _exact_limiter(key).remaining(_shorten(key)) if rate else 0

    def get_expiry(self, key: str) -> float:
        """Return the Unix time at which the next window begins."""
        return _exact_limiter(key).reset_at()

    def reset(self) -> None:
        """Raise `NotImplementedError`, because consumed quota cannot be returned."""
        raise NotImplementedError("cannot reset an exact limit before its window ends")

    def clear(self, key: str) -> None:
        """Raise `NotImplementedError`, because consumed quota cannot be returned."""
        raise NotImplementedError("cannot reset an exact limit before its window ends")


class _Limit(NamedTuple):
    rate: int
    seconds: int


@lru_cache(MAX_CACHED_KEYS)
def limit_of(key: str) -> _Limit | None:
    """Parse a `limits` key, `…/RATE/MULTIPLES/GRANULARITY`. Return None for any other key."""
    _, *numbers, granularity = f"///{key}".rsplit("/", 3)
    if granularity not in GRANULARITIES or not all(map(str.isdecimal, numbers)):
        return None
    rate, multiples = map(int, numbers)
    return _Limit(rate, multiples * GRANULARITIES[granularity].GRANULARITY.seconds)


def _fixed_window_count(key: str, expiry: int) -> int:
    count, _ = _limiter("fixed", key, expiry).counted(_limiter_key(key))
    return count


def _hit_count(cost: float) -> int:
    """Round an application-supplied cost up to a non-negative number of hits."""
    return max(0, ceil(cost))


def _window(expiry: int) -> int:
    """Clamp a window length to the maximum that a limiter supports. Longer windows reset early."""
    return min(expiry, MAX_WINDOW_SECONDS)


def _limiter(kind: str, key: str, expiry: int) -> Limiter:
    """Return a limiter for `key`. The node ranks keys by their rate when it cannot share all."""
    limit = limit_of(key)
    rate = ASSUMED_RATE if limit is None else min(max(1, limit.rate), MAX_RATE)
    return _limiter_of(shared_node(), kind, rate, _window(expiry))


@lru_cache
def _limiter_of(node: SharedNode, kind: str, rate: int, expiry: int) -> Limiter:
    return node.limiter(f"limits {kind}", rate=rate, per=expiry)


def _limiter_key(key: str) -> str:
    """Return the limiter key for `key`, prefixed with the number of resets so far."""
    return f"{_resets(shared_node()).value} {_shorten(key)}"


def _shorten(key: str) -> str:
    """Return `key`, or its hash if it may be too long for the node. Clients control the keys."""
    if len(key) <= MAX_LIMITER_KEY_BYTES // 8:
        return key
    return blake2b(key.encode(errors="surrogatepass"), digest_size=32).hexdigest()


@lru_cache
def _resets(node: SharedNode) -> PNCounter:
    return node.counter(RESETS)


def _require_limit(key: str) -> _Limit:
    limit = limit_of(key)
    if limit is None:
        raise ValueError(f"invalid key {key!r}: an exact limit needs the key of a `limits` item")
    return limit


def _exact_limiter(key: str) -> BlockingExactLimiter:
    """Return the exact limiter that enforces the limit encoded in `key`."""
    rate, expiry = _require_limit(key)
    rate = min(max(1, rate), MAX_RATE)
    return _blocking(shared_node()).exact_limiter("limits", rate=rate, per=_window(expiry))


def _blocking(node: SharedNode) -> BlockingNode:
    if isinstance(node, BlockingNode):
        return node
    raise NodeError(
        "the exact storage makes blocking calls and cannot use an AsyncioNode",
        remedy="call the node's `exact_limiter`, or coterie.adapters.use(BlockingNode(config))",
    )
