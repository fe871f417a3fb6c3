"""A storage for `limits`, and so for Flask-Limiter and slowapi, in the memory of the workers.

    from coterie.adapters.limits import STORAGE

    Limiter(get_remote_address, app=app, storage_uri=STORAGE)

All workers count together, without a server. The text `"coterie://"` does the same once this module
was imported. `EXACT` never lets more through, and asks other workers when it has to.
"""

from __future__ import annotations

import time
from functools import lru_cache
from hashlib import blake2b
from math import ceil, floor
from typing import Any

from limits.errors import ConfigurationError
from limits.limits import GRANULARITIES
from limits.storage import SlidingWindowCounterSupport, Storage

from coterie.adapters.shared_node import SharedNode, given_node, shared_node
from coterie.crdt import PNCounter
from coterie.node import BlockingNode, Limiter, NodeError
from coterie.node.coordination.rate_limiters import KEY_MAX, PER_MAX, RATE_MAX
from coterie.node.threaded.blocking import BlockingExactLimiter

STORAGE = "coterie://"
EXACT = "coterie+exact://"

RESETS = "limits resets"
"""The counter of the resets: each sets all counts back to zero."""

EXPIRIES = 4096
"""The keys of which a process remembers how long they last, where they do not say it themselves."""


class SharedStorage(Storage):
    """What the storages have in common: the counts are in the workers themselves."""

    def __init__(
        self, uri: str | None = None, wrap_exceptions: bool = False, **_: Any
    ) -> None:  # as `limits` calls it
        scheme, _sign, rest = (uri or "").partition("://")
        if rest:  # an address or a name, as storages with a server have it: nothing would follow it
            what = f"{uri!r} names {rest!r}, and this storage is in the workers themselves"
            remedy = f"{scheme}:// alone, and coterie.adapters.use(node) for a node with settings"
            raise ConfigurationError(f"{what}; try: {remedy}")
        super().__init__(uri, wrap_exceptions=wrap_exceptions)

    @property
    def base_exceptions(self) -> type[Exception]:
        """What a node raises."""
        return NodeError

    def check(self) -> bool:
        """Whether the node runs."""
        return shared_node().phase == "running"


class CoterieStorage(SharedStorage, SlidingWindowCounterSupport):
    """Counts of all workers together, for the strategies fixed-window and sliding-window-counter.

    Windows are parts of the wall clock, at all workers the same ones.
    """

    STORAGE_SCHEME = ["coterie"]  # noqa: RUF012  # as `limits` declares it

    def __init__(
        self, uri: str | None = None, wrap_exceptions: bool = False, **_: Any
    ) -> None:  # as `limits` calls it
        super().__init__(uri, wrap_exceptions)
        self._expiries: dict[str, int] = {}

    # The fixed window.

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Count a use, admitted or not, and return the count of all workers."""
        if limit_of(key) is None:
            self._expiries[key] = expiry
            if len(self._expiries) > EXPIRIES:
                del self._expiries[next(iter(self._expiries))]
        limiter, uses = _limiter("fixed", expiry), _uses(amount)
        return limiter.count(_name(key), uses) if uses else limiter.counted(_name(key))[0]

    def get(self, key: str) -> int:
        """The count of all workers."""
        expiry = self._expiry(key)
        return _limiter("fixed", expiry).counted(_name(key))[0] if expiry else 0

    def get_expiry(self, key: str) -> float:
        """When the count starts again, in seconds since 1970; now, if nothing is counted."""
        expiry = self._expiry(key)
        return _limiter("fixed", expiry).reset_at() if expiry and self.get(key) else time.time()

    def clear(self, key: str) -> None:
        """Reset the count of a key, at all workers."""
        expiry = self._expiry(key)
        if expiry:
            _limiter("fixed", expiry).reset(_name(key))

    def reset(self) -> None:
        """Reset all counts, at all workers."""
        _resets(shared_node()).increment()

    def _expiry(self, key: str) -> int:
        """The length of the windows of a key; 0 when it is not known."""
        limit = limit_of(key)
        return self._expiries.get(key, 0) if limit is None else limit[1]

    # The sliding window: what is left of the last window counts in part.

    def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        """Whether there is room for one more use; then it is counted."""
        before, left, count, _ = self.get_sliding_window(key, expiry)
        per, uses = _window(expiry), _uses(amount)
        room = min(RATE_MAX, limit - floor(before * left / per))
        if not uses:
            return count <= room
        if room < uses:
            return False
        return shared_node().limiter("limits sliding", rate=room, per=per).hit(_name(key), uses)

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """The count of the last window and how long it still matters, and the same of this one."""
        limiter = _limiter("sliding", expiry)
        count, before = limiter.counted(_name(key))
        left = max(0.0, limiter.reset_at() - time.time())
        return before, left, count, left + expiry

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Reset the count of a key, at all workers."""
        _limiter("sliding", expiry).reset(_name(key))


class ExactStorage(SharedStorage):
    """A limit that no partition and no crash makes the workers exceed, for fixed windows.

    The node needs the names of all workers in `Config.expected`; one without them is refused here,
    if it was given to `use` before. A hit may have to ask other workers. `test` and the remaining
    number know the part of this worker alone.
    """

    STORAGE_SCHEME = ["coterie+exact"]  # noqa: RUF012  # as `limits` declares it

    def __init__(
        self, uri: str | None = None, wrap_exceptions: bool = False, **_: Any
    ) -> None:  # as `limits` calls it
        super().__init__(uri, wrap_exceptions)
        if (node := given_node()) is not None:
            try:
                _blocking(node).exact_limiter("limits", rate=1, per=1)
            except (NodeError, ValueError) as error:
                raise ConfigurationError(str(error)) from None

    def check(self) -> bool:
        """Whether the node runs."""
        return _blocking(shared_node()).phase == "running"

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:  # noqa: ARG002  # as `limits` calls it
        """Use the limit, and return a number above it when it is reached."""
        rate, uses = _item(key)[0], _uses(amount)
        admitted = not uses or (rate > 0 and _exact(key).hit(_short(key), uses))
        return self.get(key) if admitted else rate + 1

    def get(self, key: str) -> int:
        """How much of the limit this worker cannot use without asking others."""
        rate = _item(key)[0]
        return rate and rate - _exact(key).remaining(_short(key))

    def get_expiry(self, key: str) -> float:
        """When the next window begins, in seconds since 1970."""
        return _exact(key).reset_at()

    def reset(self) -> None:
        """Refused: what was used stays so."""
        raise NotImplementedError("an exact limit is not reset before its window ends")

    def clear(self, key: str) -> None:
        """Refused: what was used stays so."""
        raise NotImplementedError("an exact limit is not reset before its window ends")


@lru_cache(EXPIRIES)
def limit_of(key: str) -> tuple[int, int] | None:
    """How often, and in how many seconds: a key that `limits` made for an item ends with it."""
    _, *numbers, granularity = f"///{key}".rsplit("/", 3)
    if granularity not in GRANULARITIES or not all(map(str.isdecimal, numbers)):
        return None
    rate, multiples = map(int, numbers)
    return rate, multiples * GRANULARITIES[granularity].GRANULARITY.seconds


def _uses(cost: float) -> int:
    """What a request costs; programs compute that. 0 counts nothing."""
    return max(0, ceil(cost))


def _window(expiry: int) -> int:
    """The seconds of a window. A longer one than the longest begins anew after that."""
    return min(expiry, PER_MAX)


def _limiter(kind: str, expiry: int) -> Limiter:
    return _limiter_of(shared_node(), kind, _window(expiry))


@lru_cache
def _limiter_of(node: SharedNode, kind: str, expiry: int) -> Limiter:
    return node.limiter(f"limits {kind}", rate=1, per=expiry)


def _name(key: str) -> str:
    """The key since the last reset."""
    return f"{_resets(shared_node()).value} {_short(key)}"


def _short(key: str) -> str:
    """The key, or its hash if it is longer than a node takes it: clients choose keys."""
    if len(key) <= KEY_MAX // 8:
        return key
    return blake2b(key.encode(errors="surrogatepass"), digest_size=32).hexdigest()


@lru_cache
def _resets(node: SharedNode) -> PNCounter:
    return node.counter(RESETS)


def _item(key: str) -> tuple[int, int]:
    """The limit of an item."""
    limit = limit_of(key)
    if limit is None:
        raise ValueError(f"an exact limit is for the items of `limits`, and {key!r} is of none")
    return limit


def _exact(key: str) -> BlockingExactLimiter:
    """What keeps the limit of an item."""
    rate, expiry = _item(key)
    rate = min(max(1, rate), RATE_MAX)
    return _blocking(shared_node()).exact_limiter("limits", rate=rate, per=_window(expiry))


def _blocking(node: SharedNode) -> BlockingNode:
    if isinstance(node, BlockingNode):
        return node
    raise NodeError(
        "an exact limit of this storage blocks, and an AsyncioNode does not",
        remedy="its own `exact_limiter`, or coterie.adapters.use(BlockingNode(config))",
    )
