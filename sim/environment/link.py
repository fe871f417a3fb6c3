"""One direction between two hosts, and what becomes of each datagram on it.

A link asks the same questions of every datagram, in this order: does the NAT forget its sender, can
it be sent, is it too large, does the queue have room for it, is it lost, are its bytes changed, how
long does it take, is it held back, does it come twice? The fate of the k-th datagram of a link is a
function of (seed, link, k) and nothing else, but for the faults that have a memory: bursts, the
queue, and the datagrams whose bytes it may get. Each question has bytes of its own in that draw, so
a fault that is switched off leaves the others as they were.

To add a fault, do not add a field to `Luck`, `MoreLuck` or `WayBack`: the hash that they are drawn
from gives other bytes for another length, so every saved run with chance in it would be another
run. A new fault has a draw of its own, as `Link.forgotten` does.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from math import log
from random import Random
from struct import Struct
from typing import NamedTuple

from coterie.sim.environment.event_queue import SECOND, nanoseconds
from coterie.sim.environment.faults import Faults
from coterie.sim.environment.random_streams import derived

HOLD_MIN = SECOND // 10
"""The longest time that a reordered datagram is held back, or ten times the delay if that is more:
long enough for several round trips to overtake it."""

BURST_LENGTH = 10
"""Datagrams in a burst, on average, unless `Faults.burst_length` is set."""

SLOW_DELAY = SECOND
"""Delay of the slow way, unless `Faults.slow_delay` is set: longer than probes wait."""

QUEUE = 64 << 10
"""Bytes in the queue of a link with a bandwidth, unless `Faults.queue` is set."""

MICROSECOND = 1000

REPLAY_MIN_MS, REPLAY_MAX_MS = 10, 120_000
"""After how many milliseconds a recorded datagram is repeated."""

ELSEWHERE = 0.4
"""How much of what is repeated goes to any host, and not to its receiver."""

Way = tuple[int, int]
"""Source and destination, as the indices of hosts."""


class Copy(NamedTuple):
    """One arrival of a datagram: how many nanoseconds after it was sent, and with which bytes."""

    delay: int
    datagram: bytes
    bent: bool = False
    """Whether no member sent these bytes. False when they are those of another datagram."""


class Luck(NamedTuple):
    """The draw of one datagram for loss, corruption, reordering and duplication: numbers below
    2**64. Its fields are a format: see the top of this file.
    """

    lost: int
    bent: int
    bend: int
    held: int
    hold: int
    twice: int
    again: int


class MoreLuck(NamedTuple):
    """The draw of one datagram for the other faults: numbers below 2**32. Its fields are a format,
    as those of `Luck`.
    """

    unsent: int
    burst: int
    flipped: int
    truncated: int
    crossed: int
    bend: int
    jitter: int
    tail: int
    slow: int


class WayBack(NamedTuple):
    """The draw of one refusal: numbers below 2**32. Its fields are a format, as those of `Luck`."""

    silent: int
    lost: int
    jitter: int
    tail: int
    slow: int


# The constructors of these tuples without a call in Python around them: every datagram needs one of
# each.
copy_of: Callable[[tuple[int, bytes, bool]], Copy] = partial(tuple.__new__, Copy)
_luck: Callable[[tuple[int, ...]], Luck] = partial(tuple.__new__, Luck)
_more_luck: Callable[[tuple[int, ...]], MoreLuck] = partial(tuple.__new__, MoreLuck)

_LUCK, _MORE, _WAY_BACK = Struct("<7Q"), Struct("<9I"), Struct("<5I")
_REPLAY = Struct("<4I")
_CERTAIN, _CERTAIN_TOO = float(1 << 64), float(1 << 32)
_NO_LUCK_NEEDED, _NO_MORE_NEEDED = Luck(*[0] * 7), MoreLuck(*[0] * 9)


class Link:
    """One direction, with its memory: how many datagrams it carried, its burst, and its queue."""

    def __init__(self, seed: int, way: Way, faults: Faults) -> None:
        self._seed = seed
        self._way = way
        self._carried = 0
        self._refusals = 0
        self._bad = False
        self._busy_until = 0
        self.set(faults)

    def set(self, faults: Faults) -> None:
        """Set the faults from now on."""
        self.faults = faults
        self.delay = nanoseconds(faults.delay, "delay")
        self.chancy = faults.chancy
        self._bad = self._bad and faults.burst > 0
        self._ask = any((faults.loss, faults.corrupt, faults.reorder, faults.duplicate))
        bent = (faults.flip, faults.truncate, faults.crosswire)
        late = (faults.jitter, faults.tail, faults.slow)
        self._ask_more = any((faults.send_error, faults.burst, *bent, *late))
        self._bends = faults.bending

    def skip(self) -> None:
        """Count a datagram whose fate was decided elsewhere, by a cut or a `fate` step."""
        if self.faults.burst:
            self._go_on(self._draw()[1])
        else:
            self._carried += 1

    def forgotten(self) -> bool:
        """Whether the NAT before the sender forgets it just before the next datagram."""
        drawn = derived(self._seed, "nat", *self._way, self._carried, size=8)
        return int.from_bytes(drawn, "little") < self.faults.rebind * _CERTAIN

    def repeated(self, hosts: int) -> tuple[int, int] | None:
        """Whether somebody repeats the latest datagram: after how many nanoseconds, and to which of
        the hosts.
        """
        drawn = derived(self._seed, "replay", *self._way, self._carried, size=_REPLAY.size)
        chosen, late, elsewhere, host = _REPLAY.unpack(drawn)
        if chosen >= self.faults.replay * _CERTAIN_TOO:
            return None
        # Each length is as likely as one ten times as long, in whole milliseconds.
        delay = round(REPLAY_MIN_MS * (REPLAY_MAX_MS / REPLAY_MIN_MS) ** (late / _CERTAIN_TOO))
        to_any = elsewhere < ELSEWHERE * _CERTAIN_TOO
        return delay * 1000 * MICROSECOND, host % hosts if to_any else self._way[1]

    def carry(
        self, datagram: bytes, now: int, recent: deque[tuple[Way, bytes]], befell: Counter[str]
    ) -> tuple[Copy, ...]:
        """What arrives of the next datagram. The faults that it met are counted in `befell`."""
        luck, more = self._draw()
        if self.faults.burst:
            self._go_on(more)
        faults = self.faults
        if more.unsent < faults.send_error * _CERTAIN_TOO:
            befell["unsent"] += 1
            return ()
        if 0 < faults.mtu < len(datagram):
            befell["too large"] += 1
            return ()
        waits = self._queued(len(datagram), now) if faults.bandwidth else 0
        if waits is None:
            befell["queue full"] += 1
            return ()
        if self._bad or luck.lost < faults.loss * _CERTAIN:
            befell["burst" if self._bad else "lost"] += 1
            return ()
        bent = False
        if self._bends:
            datagram, bent = self._bent(datagram, luck, more, recent, befell)
        takes = self.delay + waits + (self._late(more, befell) if self._ask_more else 0)
        return self._arrivals(copy_of((takes, datagram, bent)), luck, befell)

    def refuse(self, befell: Counter[str]) -> int | None:
        """How many nanoseconds the next refusal is on this way; None when it never arrives.

        Refusals draw from a random sequence of their own, so a crash does not change the fate of
        datagrams.
        """
        count, (source, destination) = self._refusals, self._way
        self._refusals = count + 1
        drawn = derived(self._seed, "refusal", source, destination, count, size=_WAY_BACK.size)
        luck = WayBack._make(_WAY_BACK.unpack(drawn))
        if luck.silent < self.faults.silent * _CERTAIN_TOO:
            befell["silent"] += 1
            return None
        if self._bad or luck.lost < self.faults.loss * _CERTAIN_TOO:
            befell["refusal lost"] += 1
            return None
        return self.delay + self._late(luck, befell)

    def _draw(self) -> tuple[Luck, MoreLuck]:
        """The draw of the next datagram; numbers that no fault asks for are not drawn."""
        count, (source, destination) = self._carried, self._way
        self._carried = count + 1
        luck, more = _NO_LUCK_NEEDED, _NO_MORE_NEEDED
        if self._ask:
            drawn = derived(self._seed, "link", source, destination, count, size=_LUCK.size)
            luck = _luck(_LUCK.unpack(drawn))
        if self._ask_more:
            drawn = derived(self._seed, "link too", source, destination, count, size=_MORE.size)
            more = _more_luck(_MORE.unpack(drawn))
        return luck, more

    def _queued(self, size: int, now: int) -> int | None:
        """Nanoseconds until the last byte is through; None when the queue has no room."""
        bandwidth = self.faults.bandwidth
        waits = max(0, self._busy_until - now)
        if waits * bandwidth / SECOND + size > (self.faults.queue or QUEUE):
            return None
        waits += round(size * SECOND / bandwidth)
        self._busy_until = now + waits
        return waits

    def _go_on(self, more: MoreLuck) -> None:
        """Begin or end a burst with the next datagram, whatever else happens to that one."""
        faults = self.faults
        if self._bad:
            self._bad = more.burst * (faults.burst_length or BURST_LENGTH) >= _CERTAIN_TOO
        else:
            self._bad = more.burst < faults.burst * _CERTAIN_TOO

    def _bent(
        self,
        datagram: bytes,
        luck: Luck,
        more: MoreLuck,
        recent: deque[tuple[Way, bytes]],
        befell: Counter[str],
    ) -> tuple[bytes, bool]:
        """The bytes that arrive, and whether no member sent them."""
        faults = self.faults
        bent = False
        if luck.bent < faults.corrupt * _CERTAIN:
            befell["corrupted"] += 1
            datagram, bent = corrupted(datagram, Random(luck.bend)), True
        if more.crossed < faults.crosswire * _CERTAIN_TOO:
            others = [other for way, other in recent if way != self._way]
            if others:
                befell["crosswired"] += 1
                datagram, bent = others[more.bend % len(others)], False
        if more.truncated < faults.truncate * _CERTAIN_TOO and datagram:
            befell["truncated"] += 1
            datagram, bent = truncated(datagram, Random(more.bend)), True
        if more.flipped < faults.flip * _CERTAIN_TOO and datagram:
            befell["flipped"] += 1
            datagram, bent = flipped(datagram, Random(more.bend)), True
        return datagram, bent

    def _late(self, more: MoreLuck | WayBack, befell: Counter[str]) -> int:
        """Nanoseconds that this one takes longer than the delay of the link."""
        faults = self.faults
        late = more.jitter * round(faults.jitter * SECOND) >> 32
        if faults.tail:
            # Whole microseconds: the last digit of a logarithm differs from machine to machine.
            exponential = -log((more.tail + 1) / _CERTAIN_TOO)
            late += int(exponential * faults.tail * (SECOND // MICROSECOND)) * MICROSECOND
        if more.slow < faults.slow * _CERTAIN_TOO:
            befell["slow"] += 1
            late += round(faults.slow_delay * SECOND) or SLOW_DELAY
        return late

    def _arrivals(self, first: Copy, luck: Luck, befell: Counter[str]) -> tuple[Copy, ...]:
        longest = max(HOLD_MIN, 10 * self.delay)
        if luck.held < self.faults.reorder * _CERTAIN:
            befell["held back"] += 1
            first = first._replace(delay=first.delay + (luck.hold * longest >> 64))
        if luck.twice < self.faults.duplicate * _CERTAIN:
            befell["duplicated"] += 1
            again = first._replace(delay=first.delay + (luck.again * longest >> 64))
            return (first, again)
        return (first,)


def corrupted(datagram: bytes, random: Random) -> bytes:
    """`datagram` cut short, or with one to eight bits flipped. An empty one stays as it is."""
    if not datagram:
        return datagram
    return truncated(datagram, random) if random.random() < 0.5 else flipped(datagram, random)


def truncated(datagram: bytes, random: Random) -> bytes:
    """The beginning of `datagram`, at least one byte short."""
    return datagram[: random.randrange(len(datagram))]


def flipped(datagram: bytes, random: Random) -> bytes:
    """`datagram` with one to eight bits flipped."""
    bits = random.sample(range(8 * len(datagram)), random.randint(1, 8))
    bent = bytearray(datagram)
    for bit in bits:
        bent[bit // 8] ^= 1 << bit % 8
    return bytes(bent)
