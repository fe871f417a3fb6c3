"""A one-way link between two hosts, which decides the outcome of each datagram.

Faults are applied in this order: NAT rebinding, send error, MTU, queue overflow, loss, corruption,
latency, reordering and duplication. The outcome of the k-th datagram on a link depends only on
(seed, link, k), except for the stateful faults: bursts, the queue and crosswiring. Each fault reads
separate bytes of the random draw, so disabling a fault does not change the remaining faults.

Do not add fields to `FaultDraw`, `ExtraFaultDraw` or `IcmpDraw`. BLAKE2b produces different bytes
for a different digest size, so every saved run with random faults would change. Give a new fault a
separate draw, as `Link.draw_rebind` does.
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
from coterie.sim.environment.random_streams import derive_bytes

REORDER_WINDOW_NS = SECOND // 10
"""The maximum extra delay of a reordered datagram, unless ten times the base delay is longer.

This is long enough for several round trips to overtake the datagram.
"""

DEFAULT_BURST_LENGTH = 10
"""The mean number of datagrams in a burst, unless `Faults.burst_length` is set."""

DEFAULT_SLOW_DELAY_NS = SECOND
"""The delay of the slow path, unless `Faults.slow_delay` is set. Exceeds the probe timeout."""

DEFAULT_QUEUE_BYTES = 64 << 10
"""The queue capacity of a link with limited bandwidth, unless `Faults.queue` is set."""

MICROSECOND = 1000

MIN_REPLAY_DELAY_MS, MAX_REPLAY_DELAY_MS = 10, 120_000

REPLAY_REDIRECT_PROBABILITY = 0.4
"""The fraction of replays sent to a random host instead of the original recipient."""

Direction = tuple[int, int]
"""The indices of the source host and the destination host."""


class Arrival(NamedTuple):
    """An arrival of a datagram: the delay in nanoseconds, and the bytes that arrive."""

    delay: int
    datagram: bytes
    is_altered: bool = False
    """Whether no member sent these bytes. False for a crosswired datagram that is otherwise
    intact.
    """


class FaultDraw(NamedTuple):
    """The 64-bit random numbers that decide loss, corruption, reordering and duplication.

    The fields must not change. See the module docstring.
    """

    lost: int
    bent: int
    bend: int
    held: int
    hold: int
    twice: int
    again: int


class ExtraFaultDraw(NamedTuple):
    """The 32-bit random numbers for the remaining datagram faults. The fields must not change."""

    unsent: int
    burst: int
    flipped: int
    truncated: int
    crossed: int
    bend: int
    jitter: int
    tail: int
    slow: int


class IcmpDraw(NamedTuple):
    """The 32-bit random numbers for an ICMP error. The fields must not change."""

    silent: int
    lost: int
    jitter: int
    tail: int
    slow: int


# Every datagram needs these tuples, so bypass the constructor that NamedTuple defines in Python.
make_arrival: Callable[[tuple[int, bytes, bool]], Arrival] = partial(tuple.__new__, Arrival)
_make_draw: Callable[[tuple[int, ...]], FaultDraw] = partial(tuple.__new__, FaultDraw)
_make_extra_draw: Callable[[tuple[int, ...]], ExtraFaultDraw] = partial(
    tuple.__new__, ExtraFaultDraw
)

_DRAW_FORMAT, _EXTRA_FORMAT, _ICMP_FORMAT = Struct("<7Q"), Struct("<9I"), Struct("<5I")
_REPLAY_FORMAT = Struct("<4I")
_RANGE_64, _RANGE_32 = float(1 << 64), float(1 << 32)
_ZERO_DRAW, _ZERO_EXTRA_DRAW = FaultDraw(*[0] * 7), ExtraFaultDraw(*[0] * 9)


class Link:
    """A one-way link, with its datagram count, burst state and queue."""

    def __init__(self, seed: int, direction: Direction, faults: Faults) -> None:
        self._seed = seed
        self._direction = direction
        self._datagram_count = 0
        self._icmp_count = 0
        self._in_burst = False
        self._busy_until = 0
        self.set(faults)

    def set(self, faults: Faults) -> None:
        """Apply `faults` to all future datagrams."""
        self.faults = faults
        self.delay = nanoseconds(faults.delay, "delay")
        self.has_faults = faults.chancy
        self._in_burst = self._in_burst and faults.burst > 0
        self._needs_draw = any((faults.loss, faults.corrupt, faults.reorder, faults.duplicate))
        corruption = (faults.flip, faults.truncate, faults.crosswire)
        extra_delay = (faults.jitter, faults.tail, faults.slow)
        self._needs_extra_draw = any((faults.send_error, faults.burst, *corruption, *extra_delay))
        self._can_alter = faults.bending

    def skip(self) -> None:
        """Count a datagram whose outcome was decided elsewhere, by a cut or a `fate` step."""
        if self.faults.burst:
            self._update_burst(self._draw()[1])
        else:
            self._datagram_count += 1

    def draw_rebind(self) -> bool:
        """Return whether the sender's NAT mapping changes just before the next datagram."""
        drawn = derive_bytes(self._seed, "nat", *self._direction, self._datagram_count, size=8)
        return int.from_bytes(drawn, "little") < self.faults.rebind * _RANGE_64

    def draw_replay(self, hosts: int) -> tuple[int, int] | None:
        """Return (delay in nanoseconds, host index) if the last datagram is replayed, or None."""
        drawn = derive_bytes(
            self._seed, "replay", *self._direction, self._datagram_count, size=_REPLAY_FORMAT.size
        )
        chosen, delay_draw, elsewhere, host = _REPLAY_FORMAT.unpack(drawn)
        if chosen >= self.faults.replay * _RANGE_32:
            return None
        # The delay is log-uniform, rounded to whole milliseconds.
        delay = round(
            MIN_REPLAY_DELAY_MS
            * (MAX_REPLAY_DELAY_MS / MIN_REPLAY_DELAY_MS) ** (delay_draw / _RANGE_32)
        )
        is_redirected = elsewhere < REPLAY_REDIRECT_PROBABILITY * _RANGE_32
        return delay * 1000 * MICROSECOND, host % hosts if is_redirected else self._direction[1]

    def carry(
        self,
        datagram: bytes,
        now: int,
        recent: deque[tuple[Direction, bytes]],
        fault_counts: Counter[str],
    ) -> tuple[Arrival, ...]:
        """Return the arrivals of the next datagram, and count its faults in `fault_counts`."""
        draw, extra = self._draw()
        if self.faults.burst:
            self._update_burst(extra)
        faults = self.faults
        if extra.unsent < faults.send_error * _RANGE_32:
            fault_counts["unsent"] += 1
            return ()
        if 0 < faults.mtu < len(datagram):
            fault_counts["too large"] += 1
            return ()
        queue_delay = self._enqueue(len(datagram), now) if faults.bandwidth else 0
        if queue_delay is None:
            fault_counts["queue full"] += 1
            return ()
        if self._in_burst or draw.lost < faults.loss * _RANGE_64:
            fault_counts["burst" if self._in_burst else "lost"] += 1
            return ()
        is_altered = False
        if self._can_alter:
            datagram, is_altered = self._alter(datagram, draw, extra, recent, fault_counts)
        latency = (
            self.delay
            + queue_delay
            + (self._extra_delay(extra, fault_counts) if self._needs_extra_draw else 0)
        )
        return self._arrivals(make_arrival((latency, datagram, is_altered)), draw, fault_counts)

    def draw_icmp_delay(self, fault_counts: Counter[str]) -> int | None:
        """Return the latency of the next ICMP error in nanoseconds, or None if the error is lost.

        ICMP errors use a separate random sequence, so a crash does not change the outcomes of
        datagrams.
        """
        count, (source, destination) = self._icmp_count, self._direction
        self._icmp_count = count + 1
        drawn = derive_bytes(
            self._seed, "refusal", source, destination, count, size=_ICMP_FORMAT.size
        )
        draw = IcmpDraw._make(_ICMP_FORMAT.unpack(drawn))
        if draw.silent < self.faults.silent * _RANGE_32:
            fault_counts["silent"] += 1
            return None
        if self._in_burst or draw.lost < self.faults.loss * _RANGE_32:
            fault_counts["refusal lost"] += 1
            return None
        return self.delay + self._extra_delay(draw, fault_counts)

    def _draw(self) -> tuple[FaultDraw, ExtraFaultDraw]:
        """Return the random numbers for the next datagram, skipping draws that no fault needs."""
        count, (source, destination) = self._datagram_count, self._direction
        self._datagram_count = count + 1
        draw, extra = _ZERO_DRAW, _ZERO_EXTRA_DRAW
        if self._needs_draw:
            drawn = derive_bytes(
                self._seed, "link", source, destination, count, size=_DRAW_FORMAT.size
            )
            draw = _make_draw(_DRAW_FORMAT.unpack(drawn))
        if self._needs_extra_draw:
            drawn = derive_bytes(
                self._seed, "link too", source, destination, count, size=_EXTRA_FORMAT.size
            )
            extra = _make_extra_draw(_EXTRA_FORMAT.unpack(drawn))
        return draw, extra

    def _enqueue(self, size: int, now: int) -> int | None:
        """Return the nanoseconds until the last byte is sent, or None if the queue is full."""
        bandwidth = self.faults.bandwidth
        queue_delay = max(0, self._busy_until - now)
        if queue_delay * bandwidth / SECOND + size > (self.faults.queue or DEFAULT_QUEUE_BYTES):
            return None
        queue_delay += round(size * SECOND / bandwidth)
        self._busy_until = now + queue_delay
        return queue_delay

    def _update_burst(self, extra: ExtraFaultDraw) -> None:
        """Start or end a burst. Called for every datagram, regardless of its outcome."""
        faults = self.faults
        if self._in_burst:
            self._in_burst = (
                extra.burst * (faults.burst_length or DEFAULT_BURST_LENGTH) >= _RANGE_32
            )
        else:
            self._in_burst = extra.burst < faults.burst * _RANGE_32

    def _alter(
        self,
        datagram: bytes,
        draw: FaultDraw,
        extra: ExtraFaultDraw,
        recent: deque[tuple[Direction, bytes]],
        fault_counts: Counter[str],
    ) -> tuple[bytes, bool]:
        """Apply corruption faults.

        Return the bytes that arrive and their `Arrival.is_altered` flag.
        """
        faults = self.faults
        is_altered = False
        if draw.bent < faults.corrupt * _RANGE_64:
            fault_counts["corrupted"] += 1
            datagram, is_altered = corrupted(datagram, Random(draw.bend)), True
        if extra.crossed < faults.crosswire * _RANGE_32:
            others = [other for direction, other in recent if direction != self._direction]
            if others:
                fault_counts["crosswired"] += 1
                datagram, is_altered = others[extra.bend % len(others)], False
        if extra.truncated < faults.truncate * _RANGE_32 and datagram:
            fault_counts["truncated"] += 1
            datagram, is_altered = truncated(datagram, Random(extra.bend)), True
        if extra.flipped < faults.flip * _RANGE_32 and datagram:
            fault_counts["flipped"] += 1
            datagram, is_altered = flipped(datagram, Random(extra.bend)), True
        return datagram, is_altered

    def _extra_delay(self, extra: ExtraFaultDraw | IcmpDraw, fault_counts: Counter[str]) -> int:
        """Return the latency in addition to the base delay, in nanoseconds."""
        faults = self.faults
        delay = extra.jitter * round(faults.jitter * SECOND) >> 32
        if faults.tail:
            # Truncate to microseconds, because the last digit of a logarithm varies by platform.
            exponential = -log((extra.tail + 1) / _RANGE_32)
            delay += int(exponential * faults.tail * (SECOND // MICROSECOND)) * MICROSECOND
        if extra.slow < faults.slow * _RANGE_32:
            fault_counts["slow"] += 1
            delay += round(faults.slow_delay * SECOND) or DEFAULT_SLOW_DELAY_NS
        return delay

    def _arrivals(
        self, first: Arrival, draw: FaultDraw, fault_counts: Counter[str]
    ) -> tuple[Arrival, ...]:
        max_hold = max(REORDER_WINDOW_NS, 10 * self.delay)
        if draw.held < self.faults.reorder * _RANGE_64:
            fault_counts["held back"] += 1
            first = first._replace(delay=first.delay + (draw.hold * max_hold >> 64))
        if draw.twice < self.faults.duplicate * _RANGE_64:
            fault_counts["duplicated"] += 1
            duplicate = first._replace(delay=first.delay + (draw.again * max_hold >> 64))
            return (first, duplicate)
        return (first,)


def corrupted(datagram: bytes, random: Random) -> bytes:
    """Return `datagram` truncated or with bits flipped. An empty datagram is returned unchanged."""
    if not datagram:
        return datagram
    return truncated(datagram, random) if random.random() < 0.5 else flipped(datagram, random)


def truncated(datagram: bytes, random: Random) -> bytes:
    """Return a random prefix of `datagram` that is at least one byte shorter."""
    return datagram[: random.randrange(len(datagram))]


def flipped(datagram: bytes, random: Random) -> bytes:
    """Return `datagram` with one to eight bits flipped."""
    bits = random.sample(range(8 * len(datagram)), random.randint(1, 8))
    altered = bytearray(datagram)
    for bit in bits:
        altered[bit // 8] ^= 1 << bit % 8
    return bytes(altered)
