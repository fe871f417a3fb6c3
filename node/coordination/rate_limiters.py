"""Cluster-wide rate limiters with fixed windows: `node.limiter(name, rate=5, per=60.0)`."""

from collections.abc import Callable
from datetime import timedelta
from hashlib import blake2b
from typing import Any

import trio

from coterie.crdt.core.mutation_lock import REJECT_IF_REENTRANT, mutator
from coterie.crdt.core.values import element_to_key, pack
from coterie.gossip.wire.messages import KEY_BYTES
from coterie.node.concurrency.node_lock import reads, uninterrupted
from coterie.node.configuration.durations import NS, check_timeout, to_seconds
from coterie.node.coordination.handles import CLOSED_POLL_SECONDS, Handle, HandleRuntime
from coterie.node.coordination.limiter_stats import LimiterId
from coterie.node.coordination.quota_warnings import require_possible_quota
from coterie.node.peer_clock import clock

MIN_WINDOW_SECONDS = 0.1
"""The shortest window. Counts take a few tens of milliseconds to reach the other members."""

MAX_WINDOW_SECONDS = 5 * 366 * 24 * 3600
"""The longest window. A count is retained for two windows, and for at most ten years."""

MAX_LIMITER_KEY_BYTES = 64 * 1024
"""Maximum size of a key in bytes. Only its hash is stored, so a long key costs only the hashing."""

MAX_RATE = 10**12
"""The maximum rate. Anything higher is effectively unlimited."""


def check_count(n: object) -> None:
    """Raise `TypeError` or `ValueError` unless `n` is a positive integer."""
    if type(n) is not int:
        raise TypeError(f"n must be an integer, got {n!r}")
    if n < 1:
        raise ValueError(f"n must be at least 1, got {n}")


@uninterrupted
class LimiterBase(Handle):
    """The arguments, key hashing and window arithmetic common to both kinds of limiter."""

    _is_exact = False

    def __init__(
        self, runtime: Callable[[], HandleRuntime], name: str, rate: int, per: float | timedelta
    ) -> None:
        if type(name) is not str:
            raise TypeError(f"the name of a limiter must be a str, got {type(name).__name__}")
        if type(rate) is not int:
            raise TypeError(f"rate must be an integer, got {rate!r}")
        if not 1 <= rate <= MAX_RATE:
            raise ValueError(f"rate must be from 1 to {MAX_RATE}, got {rate}")
        per = to_seconds(per)
        if type(per) not in (int, float):
            raise TypeError(f"per must be a number of seconds, got {per!r}")
        # This form of the comparison also rejects NaN.
        if not MIN_WINDOW_SECONDS <= per <= MAX_WINDOW_SECONDS:
            raise ValueError(
                f"per must be from {MIN_WINDOW_SECONDS} to {MAX_WINDOW_SECONDS} seconds, got {per}"
            )
        super().__init__(runtime)
        self._name = name
        self._rate = rate
        self._window_ns = round(per * NS)
        self._stats_key = LimiterId(name, rate, self._window_ns, self._is_exact)
        self._hash = blake2b(pack([name, self._window_ns]), digest_size=KEY_BYTES)
        self._description = f"{name!r}: {rate} in {per} s"

    @property
    def rate(self) -> int:
        """The number of hits that a key may make in a window."""
        return self._rate

    @property
    def per(self) -> float:
        """The length of the window, in seconds."""
        return self._window_ns / NS

    def _record(self, n: int, *, admitted: bool) -> None:
        self._runtime().limiter_stats.record(self._stats_key, n, admitted=admitted)

    def _hash_key(self, key: Any) -> bytes:
        """Return the hash under which the hits for `key` are counted."""
        hashed = self._hash.copy()
        try:
            hashed.update(element_to_key(key, MAX_LIMITER_KEY_BYTES))
        except UnicodeEncodeError:
            # Keys come from clients and may contain lone surrogates. MessagePack never uses the
            # byte 0xC1, so this encoding cannot collide with a valid key.
            hashed.update(b"\xc1" + ascii(key).encode())
        return hashed.digest()

    @reads
    def reset_at(self, key: Any = "") -> float:  # noqa: ARG002  # all keys share the windows
        """Return the start of the next window, on the scale of `time.time()`."""
        now = self._peer().store.clock.wall()
        return (now // self._window_ns + 1) * self._window_ns / NS

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._description}>"


@uninterrupted
class Limiter(LimiterBase):
    """An approximate rate limiter, shared by all members and counted per key.

    Typical keys are a client's address for requests, or a user name for logins. A key is any value
    that a replicated set can hold, up to 64 KiB.

    Windows are aligned to the wall clock: with `per=60.0`, a new window starts every minute.
    Limiters with the same name and `per` share their counts.
    """

    _is_sliding = False
    """Whether the caller also applies the previous window's count to the limit, so that the node
    must keep that count. `internal_api.as_sliding` sets this.
    """

    # The `_predict_*` methods supply the result of a call that a signal handler makes while the
    # node is locked, and that therefore has to be deferred.

    def _predict_hit(self, key: Any = "", n: int = 1) -> bool:
        return self._predict_count(key, n) <= self._rate

    @mutator(if_reentrant=_predict_hit)
    def hit(self, key: Any = "", n: int = 1) -> bool:
        """Try to consume `n` units of the quota for `key`.

        Returns:
            True if the hits were counted, or False if they would exceed the rate in the current
            window. Rejected hits are not counted.
        """
        if type(n) is not int or n < 1:
            check_count(n)
        total = self._peer().components.rate_counters.add(
            self._hash_key(key), self._window_ns, n, self._rate, is_sliding=self._is_sliding
        )
        admitted = total is not None
        self._record(n, admitted=admitted)
        return admitted

    def _predict_count(self, key: Any = "", n: int = 1) -> int:
        current, _previous = self._peer().components.rate_counters.counted(
            self._hash_key(key), self._window_ns
        )
        return current + n

    @mutator(if_reentrant=_predict_count)
    def count(self, key: Any = "", n: int = 1) -> int:
        """Count `n` hits regardless of the rate, and return the total for the current window.

        The total that the members keep saturates at 2**63 - 1.
        """
        check_count(n)
        counted = self._peer().components.rate_counters.add(
            self._hash_key(key), self._window_ns, n, rate=self._rate
        )
        assert counted is not None, "an unlimited add cannot be rejected"
        self._record(n, admitted=True)
        return counted

    @reads
    def counted(self, key: Any = "") -> tuple[int, int]:
        """Return the number of hits for `key` in the current window and in the previous window."""
        return self._peer().components.rate_counters.counted(self._hash_key(key), self._window_ns)

    def remaining(self, key: Any = "") -> int:
        """Return how many more hits `key` is allowed in the current window."""
        current, _previous = self.counted(key)
        return max(0, self._rate - current)

    @mutator(if_reentrant=None)
    def reset(self, key: Any = "") -> None:
        """Reset the count for `key`, for example after a successful login."""
        rate_counters = self._peer().components.rate_counters
        rate_counters.reset(self._hash_key(key), self._window_ns, self._rate)


@uninterrupted
class ExactLimiterBase(LimiterBase):
    """The parts that the exact limiters for trio, asyncio and blocking code share."""

    _is_exact = True

    def __init__(
        self, runtime: Callable[[], HandleRuntime], name: str, rate: int, per: float | timedelta
    ) -> None:
        expected = runtime().config.expected
        if expected is None or isinstance(expected, int):
            raise ValueError(
                "an exact limit needs the names of all members in the setting `expected`: each has"
                " a share of the quota, and a majority reassigns the shares of failed members"
            )
        super().__init__(runtime, name, rate, per)

    @mutator(if_reentrant=REJECT_IF_REENTRANT)
    def _take_local(self, key: Any, n: int) -> bool | None:
        """Try to use this member's own share. Returns None if quota must be borrowed."""
        check_count(n)
        admitted = self._peer().components.exact_limits.take(
            self._hash_key(key), self._window_ns, self._rate, n
        )
        if admitted is not None:
            self._record(n, admitted=admitted)
        return admitted

    async def _borrow(self, key: Any, n: int, timeout: float | timedelta | None) -> bool:
        """Try to borrow quota from other members. This must run in the node's thread."""
        timeout = check_timeout(timeout)
        runtime = self._runtime()
        decided = trio.Event()
        peer = self._peer()
        shares = peer.components.exact_limits
        key = self._hash_key(key)
        hit = runtime.apply(shares.hit, key, self._window_ns, self._rate, n, clock(), decided.set)
        try:
            with trio.move_on_after(timeout):
                while True:
                    with trio.move_on_after(CLOSED_POLL_SECONDS):
                        await decided.wait()
                    # A node that has left runs no timers, so it would never decide the hit.
                    if decided.is_set() or peer.phase == "left":
                        break
        finally:
            shares.cancel(hit)
        self._record(n, admitted=hit.admitted is True)
        if not hit.admitted:
            # A pool worker starts as an observer, and takes an expected name when it needs one.
            if not runtime.config.observer:
                require_possible_quota(peer, self._name)
            runtime.quota_warnings.on_rejected(peer, self._name, self._window_ns, clock())
        return hit.admitted is True

    @reads
    def remaining(self, key: Any = "") -> int:
        """Return what is left of this member's own share. Other members may have more."""
        exact_limits = self._peer().components.exact_limits
        return exact_limits.left(self._hash_key(key), self._window_ns, self._rate)


@uninterrupted
class ExactLimiter(ExactLimiterBase):
    """A rate limiter that never exceeds its rate, even during partitions and crashes.

    Each member has a share of the quota, and borrows from other members when its share runs out.
    """

    async def hit(
        self, key: Any = "", n: int = 1, *, timeout: float | timedelta | None = 1.0
    ) -> bool:
        """Try to consume `n` units of the quota for `key`.

        Returns:
            True if the hits are allowed, or False if no member that responded within `timeout`
            seconds had enough quota left.

        Raises:
            NodeError: This member is not in `expected`, and no majority of `expected` is running.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        admitted = self._take_local(key, n)
        if admitted is None:
            return await self._borrow(key, n, timeout)
        await trio.lowlevel.cancel_shielded_checkpoint()
        return admitted
