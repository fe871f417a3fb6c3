"""Rate limit storage for `limits`, Flask-Limiter and slowapi, without a server.

    from coterie.adapters.limits import STORAGE
    Limiter(get_remote_address, app=app, storage_uri=STORAGE)

Once this module has been imported, the literal URI `"coterie://"` works too, and so does
`"async+coterie://"` for the strategies of `limits.aio`. The `EXACT` storage never exceeds a limit,
and contacts other members when it needs more quota.

The counts are kept by a node, which runs in this process or in the host agent. `run` calls an
operation on that node by name. If the agent exits during a call, `run` repeats the call. Calls that
count hits pass `may_retry=False`, so they are repeated only if the agent is known not to have
applied them.

These operations take a key, followed by its rate and its window length in seconds. `limits.window`
also takes the kind of window, "fixed" or "sliding", before the key.

    limits.count         adds hits to a fixed window, and returns the total; 0 hits only reads it
    limits.hit_sliding   adds hits to a sliding window if they fit, and returns whether they did
    limits.hit_exact     consumes quota, and returns the count and the reset time; 0 hits only reads
    limits.window        returns the count, the count of the previous window, and the reset time
"""

import time
from collections.abc import Sequence
from functools import lru_cache
from math import ceil, inf
from typing import Any, NamedTuple

from limits.aio import storage as aio
from limits.errors import ConfigurationError
from limits.limits import GRANULARITIES
from limits.storage import SlidingWindowCounterSupport, Storage

from coterie.adapters.dispatch import run, run_async
from coterie.adapters.shared_node import given_agent
from coterie.node.errors import NodeError

STORAGE = "coterie://"
EXACT = "coterie+exact://"

ASSUMED_RATE = 100
"""The rate of a key that does not contain its limit. It is not enforced: the node only uses it to
choose which counts to share if it cannot share them all.
"""

INFINITE_COST = 2**64
"""The number of hits for a cost that is not finite."""

MAX_CACHED_KEYS = 4096
"""Maximum number of keys whose window length a process caches."""

STORAGE_ERRORS = (NodeError, OSError, ImportError)
"""The failures of the storage. Connecting to an agent, or starting one, can raise the last two."""


class SharedStorage(Storage):
    """Base class of the synchronous storages."""

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **_: Any) -> None:
        _open(uri)
        super().__init__(uri, wrap_exceptions=wrap_exceptions)

    @property
    def base_exceptions(self) -> tuple[type[Exception], ...]:
        """The exceptions that `wrap_exceptions` converts to `StorageError`."""
        return STORAGE_ERRORS

    def check(self) -> bool:
        """Return whether the node is running."""
        try:
            return bool(run("limits.is_running"))
        except STORAGE_ERRORS:
            return False


class CoterieStorage(SharedStorage, SlidingWindowCounterSupport):
    """Shared counters for the fixed-window and sliding-window-counter strategies.

    Windows are aligned to the wall clock, so all workers use the same windows.
    """

    STORAGE_SCHEME = ["coterie"]  # noqa: RUF012

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **_: Any) -> None:
        super().__init__(uri, wrap_exceptions)
        self._limits = _KnownLimits()

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Count `amount` hits, whether admitted or not, and return the total across all workers."""
        limit = self._limits.remember(key, expiry)
        return int(run("limits.count", key, *limit, _hit_count(amount), may_retry=False))

    def get(self, key: str) -> int:
        """Return the count for `key` across all workers."""
        limit = self._limits.get(key)
        return int(run("limits.count", key, *limit, 0)) if limit else 0

    def get_expiry(self, key: str) -> float:
        """Return the Unix time at which the count resets, or the current time if the count is 0."""
        limit = self._limits.get(key)
        return _reset_time(run("limits.window", "fixed", key, *limit)) if limit else time.time()

    def clear(self, key: str) -> None:
        """Reset the count for `key` on all workers."""
        if limit := self._limits.get(key):
            run("limits.clear", "fixed", key, *limit)

    def reset(self) -> None:
        """Reset all counts on all workers."""
        run("limits.reset")

    def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        """Count `amount` hits if they fit within `limit`, and return whether they were admitted."""
        hits = _hit_count(amount)
        return bool(run("limits.hit_sliding", key, limit, expiry, hits, may_retry=False))

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the count and TTL of the previous window, and then of the current window."""
        return _sliding_window(run("limits.window", "sliding", key, _rate(key), expiry), expiry)

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Reset the sliding-window count for `key` on all workers."""
        run("limits.clear", "sliding", key, _rate(key), expiry)


class AsyncCoterieStorage(aio.Storage, aio.SlidingWindowCounterSupport):
    """The counters of `CoterieStorage`, for the strategies of `limits.aio`."""

    STORAGE_SCHEME = ["async+coterie"]  # noqa: RUF012

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **_: Any) -> None:
        _open(uri)
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._limits = _KnownLimits()

    @property
    def base_exceptions(self) -> tuple[type[Exception], ...]:
        """The exceptions that `wrap_exceptions` converts to `StorageError`."""
        return STORAGE_ERRORS

    async def check(self) -> bool:
        """Return whether the node is running."""
        try:
            return bool(await run_async("limits.is_running"))
        except STORAGE_ERRORS:
            return False

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Count `amount` hits, whether admitted or not, and return the total across all workers."""
        limit = self._limits.remember(key, expiry)
        hits = _hit_count(amount)
        return int(await run_async("limits.count", key, *limit, hits, may_retry=False))

    async def get(self, key: str) -> int:
        """Return the count for `key` across all workers."""
        limit = self._limits.get(key)
        return int(await run_async("limits.count", key, *limit, 0)) if limit else 0

    async def get_expiry(self, key: str) -> float:
        """Return the Unix time at which the count resets, or the current time if the count is 0."""
        if limit := self._limits.get(key):
            return _reset_time(await run_async("limits.window", "fixed", key, *limit))
        return time.time()

    async def clear(self, key: str) -> None:
        """Reset the count for `key` on all workers."""
        if limit := self._limits.get(key):
            await run_async("limits.clear", "fixed", key, *limit)

    async def reset(self) -> None:
        """Reset all counts on all workers."""
        await run_async("limits.reset")

    async def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        """Count `amount` hits if they fit within `limit`, and return whether they were admitted."""
        arguments = key, limit, expiry, _hit_count(amount)
        return bool(await run_async("limits.hit_sliding", *arguments, may_retry=False))

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the count and TTL of the previous window, and then of the current window."""
        window = await run_async("limits.window", "sliding", key, _rate(key), expiry)
        return _sliding_window(window, expiry)

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Reset the sliding-window count for `key` on all workers."""
        await run_async("limits.clear", "sliding", key, _rate(key), expiry)


class ExactStorage(SharedStorage):
    """Fixed-window limits that are never exceeded, even during partitions and crashes.

    The node must list all members in `Config.expected`. If a node without that setting was already
    passed to `use`, the constructor raises `ConfigurationError`. A hit may block while it requests
    quota from other members. `test` and the remaining count reflect only this member's quota.
    """

    STORAGE_SCHEME = ["coterie+exact"]  # noqa: RUF012

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **_: Any) -> None:
        super().__init__(uri, wrap_exceptions)
        try:
            run("limits.check_exact")
        except (*STORAGE_ERRORS, ValueError) as error:
            # The application must start during an outage of its agent. Each hit repeats the check.
            if isinstance(error, ValueError) or given_agent() is None:
                raise ConfigurationError(str(error)) from None

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:  # noqa: ARG002
        """Consume `amount` of the quota. Return a count above the limit if the hit is rejected."""
        count, _reset_at = _hit_exact(key, _hit_count(amount))
        return count

    def get(self, key: str) -> int:
        """Return the limit minus the quota that this member can use without contacting others."""
        count, _reset_at = _hit_exact(key, 0)
        return count

    def get_expiry(self, key: str) -> float:
        """Return the Unix time at which the next window begins."""
        _count, reset_at = _hit_exact(key, 0)
        return reset_at

    def reset(self) -> None:
        """Raise `NotImplementedError`, because consumed quota cannot be returned."""
        raise NotImplementedError("cannot reset an exact limit before its window ends")

    def clear(self, key: str) -> None:
        """Raise `NotImplementedError`, because consumed quota cannot be returned."""
        raise NotImplementedError("cannot reset an exact limit before its window ends")


def _open(uri: str | None) -> None:
    """Check the URI of a storage, and start the host's agent if the process uses an agent."""
    scheme, _separator, address = (uri or "").partition("://")
    # Reject an address or name, as used by server-based storages, instead of ignoring it.
    if address:
        raise ConfigurationError(
            f"invalid storage URI {uri!r}: an in-process storage takes no address, got"
            f" {address!r}; try: use {scheme}:// alone, and configure the node with"
            " coterie.adapters.use(node)"
        )
    if (agent := given_agent()) is not None:
        agent.start()


class _Limit(NamedTuple):
    rate: int
    seconds: int


class _KnownLimits:
    """Finds the limit of a key, for the methods to which `limits` does not pass the window."""

    def __init__(self) -> None:
        self._recent: dict[str, _Limit] = {}
        """The most recent keys that do not contain their limit."""

    def remember(self, key: str, expiry: int) -> _Limit:
        limit = _Limit(_rate(key), expiry)
        if limit_of(key) is None:
            self._recent[key] = limit
            if len(self._recent) > MAX_CACHED_KEYS:
                self._recent.pop(next(iter(self._recent)), None)
        return limit

    def get(self, key: str) -> _Limit | None:
        return limit_of(key) or self._recent.get(key)


@lru_cache(MAX_CACHED_KEYS)
def limit_of(key: str) -> _Limit | None:
    """Parse a `limits` key, `…/RATE/MULTIPLES/GRANULARITY`. Return None for any other key."""
    # The padding gives every key at least four parts.
    _, *numbers, granularity = f"///{key}".rsplit("/", 3)
    if granularity not in GRANULARITIES or not all(map(str.isdecimal, numbers)):
        return None
    rate, multiples = map(int, numbers)
    return _Limit(rate, multiples * GRANULARITIES[granularity].GRANULARITY.seconds)


def _rate(key: str) -> int:
    limit = limit_of(key)
    return ASSUMED_RATE if limit is None else limit.rate


def _hit_count(cost: float) -> int:
    """Round an application-supplied cost up to a non-negative number of hits."""
    # This form of the comparison also selects NaN, which exceeds every limit of `memory://` too.
    return ceil(max(0, cost)) if cost < inf else INFINITE_COST


def _reset_time(window: Sequence[Any]) -> float:
    count, _previous_count, reset_at = window
    return float(reset_at) if count else time.time()


def _sliding_window(window: Sequence[Any], expiry: int) -> tuple[int, float, int, float]:
    count, previous_count, reset_at = window
    remaining = max(0.0, reset_at - time.time())
    return previous_count, remaining, count, remaining + expiry


def _hit_exact(key: str, hits: int) -> tuple[int, float]:
    limit = limit_of(key)
    if limit is None:
        raise ValueError(f"invalid key {key!r}: an exact limit needs the key of a `limits` item")
    count, reset_at = run("limits.hit_exact", key, *limit, hits, may_retry=not hits)
    return count, reset_at
