"""`node.limiter(name, rate=5, per=60.0)`: how often something may happen at all members."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from typing import Any

import trio

from coterie.crdt.mutation_lock import REFUSED, changes
from coterie.crdt.values import element_to_key, pack
from coterie.gossip.wire.messages import KEY_BYTES
from coterie.node.coordination.handles import Handle, HandleRuntime
from coterie.node.driver import clock
from coterie.node.durations import NS
from coterie.node.node_lock import reads, uninterrupted

PER_MIN = 0.1
"""The shortest window, in seconds: members hear of each other's counts in some hundredths."""

PER_MAX = 5 * 366 * 24 * 3600
"""The longest window, in seconds. Members keep a count for two windows, and ten years at most."""

KEY_MAX = 64 * 1024
"""The most bytes of a key. It is hashed, so a long one costs only that."""

RATE_MAX = 10**12
"""The greatest rate; a greater one is no limit."""


def check_times(n: object) -> None:
    """`TypeError` or `ValueError` unless something can happen `n` times at once."""
    if type(n) is not int:
        raise TypeError(f"n is how often, a whole number, not {n!r}")
    if n < 1:
        raise ValueError(f"n is how often, from 1, not {n}")


@uninterrupted
class Limit(Handle):
    """What both kinds of limits have: the windows of one name, for each key."""

    def __init__(
        self, runtime: Callable[[], HandleRuntime], name: str, rate: int, per: float
    ) -> None:
        if type(name) is not str:
            raise TypeError(f"the name of a limiter is a text, not {type(name).__name__}")
        if type(rate) is not int:
            raise TypeError(f"rate is how often, a whole number, not {rate!r}")
        if not 1 <= rate <= RATE_MAX:
            raise ValueError(f"rate is from 1 to {RATE_MAX}, not {rate}")
        if type(per) not in (int, float):
            raise TypeError(f"per is a number of seconds, not {per!r}")
        if not PER_MIN <= per <= PER_MAX:  # so NaN is refused too
            raise ValueError(f"per is from {PER_MIN} to {PER_MAX} seconds, not {per}")
        super().__init__(runtime)
        self._rate = rate
        self._what = name, rate, per
        self._length = round(per * NS)
        self._hash = blake2b(pack([name, self._length]), digest_size=KEY_BYTES)
        self._text = f"{name!r}: {rate} in {per} s"

    def _note(self, n: int, *, admitted: bool) -> None:
        """Count what this limit has said."""
        self._runtime().limiter_stats.note(self._what, n, admitted=admitted)

    def _key(self, key: Any) -> bytes:
        """The hash under which a key is counted."""
        hashed = self._hash.copy()
        try:
            hashed.update(element_to_key(key, KEY_MAX))
        except UnicodeEncodeError:  # half a character: clients choose such keys
            hashed.update(b"\xc1" + ascii(key).encode())  # no other encoding begins like this
        return hashed.digest()

    @reads
    def reset_at(self, key: Any = "") -> float:  # noqa: ARG002  # windows end for all keys at once
        """When the next window begins, as `time.time()` tells it."""
        now = self._peer().store.clock.wall()
        return (now // self._length + 1) * self._length / NS

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._text}>"


@uninterrupted
class Limiter(Limit):
    """Limits how often something happens at all members together, for each key: requests by the
    address of the client, logins by the user.

    Windows are parts of the wall clock: with `per=60.0`, one begins with each minute. A key is
    whatever a set can hold, of up to 64 KiB. Limiters of the same name and `per` share their
    counts.
    """

    def _has_room(self, key: Any = "", n: int = 1) -> bool:
        return self._count_meanwhile(key, n) <= self._rate

    @changes(answer=_has_room)
    def hit(self, key: Any = "", n: int = 1) -> bool:
        """Whether this may happen now, `n` times; then it is counted. False, and nothing is
        counted, when the window of this key has no room for that.
        """
        if type(n) is not int or n < 1:
            check_times(n)
        add = self._peer().counts.add
        admitted = add(self._key(key), self._length, n, self._rate) is not None
        self._note(n, admitted=admitted)
        return admitted

    def _count_meanwhile(self, key: Any = "", n: int = 1) -> int:
        return self._peer().counts.counted(self._key(key), self._length)[0] + n

    @changes(answer=_count_meanwhile)
    def count(self, key: Any = "", n: int = 1) -> int:
        """Count `n` uses without a limit, and return how many there are in this window."""
        check_times(n)
        counted = self._peer().counts.add(self._key(key), self._length, n)
        assert counted is not None, "there is no limit"
        self._note(n, admitted=True)
        return counted

    @reads
    def counted(self, key: Any = "") -> tuple[int, int]:
        """How many uses are counted in this window, and how many were in the one before."""
        return self._peer().counts.counted(self._key(key), self._length)

    def remaining(self, key: Any = "") -> int:
        """How often this may still happen in this window."""
        return max(0, self._rate - self.counted(key)[0])

    @changes(answer=None)
    def reset(self, key: Any = "") -> None:
        """Begin the count of a key anew, as after a login that succeeded."""
        self._peer().counts.reset(self._key(key), self._length)


@uninterrupted
class ExactShare(Limit):
    """What all kinds of nodes share of an exact limiter: the part that does not wait."""

    def __init__(
        self, runtime: Callable[[], HandleRuntime], name: str, rate: int, per: float
    ) -> None:
        expected = runtime().config.expected
        if expected is None or isinstance(expected, int):
            raise ValueError(
                "an exact limit needs the names of all members in the setting `expected`: each has"
                " a part of it, and a majority passes on the parts of those that have failed"
            )
        super().__init__(runtime, name, rate, per)

    @changes(answer=REFUSED)
    def _take(self, key: Any, n: int) -> bool | None:
        """Use this member's own share; None when others have to be asked."""
        check_times(n)
        taken = self._peer().shares.take(self._key(key), self._length, self._rate, n)
        if taken is not None:
            self._note(n, admitted=taken)
        return taken

    async def _ask(self, key: Any, n: int, timeout: float) -> bool:
        """Use the shares of others, too, in the node's thread."""
        runtime, decided = self._runtime(), trio.Event()
        shares = self._peer().shares
        key = self._key(key)
        hit = runtime.apply(shares.hit, key, self._length, self._rate, n, clock(), decided.set)
        try:
            with trio.move_on_after(timeout):
                await decided.wait()
        finally:
            shares.give_up(hit)
        self._note(n, admitted=hit.admitted is True)
        return hit.admitted is True

    @reads
    def remaining(self, key: Any = "") -> int:
        """What is left of this member's own share: others may have more."""
        return self._peer().shares.left(self._key(key), self._length, self._rate)


@uninterrupted
class ExactLimiter(ExactShare):
    """Limits how often something happens, and never lets more through: in no partition, and
    whatever crashes. Each member has a share, and asks others when that is used up.
    """

    async def hit(self, key: Any = "", n: int = 1, *, timeout: float = 1.0) -> bool:
        """Whether this may happen now, `n` times. False when no member that answers within
        `timeout` seconds has anything left.
        """
        taken = self._take(key, n)
        await trio.lowlevel.checkpoint_if_cancelled()
        if taken is None:
            return await self._ask(key, n, timeout)
        await trio.lowlevel.cancel_shielded_checkpoint()
        return taken
