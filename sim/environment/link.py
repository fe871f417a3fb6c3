"""A one-way link between two hosts, which decides the outcome of each datagram.

Faults are applied in this order: NAT rebinding, send error, MTU, queue overflow, loss, corruption,
latency, reordering and duplication. The outcome of the k-th datagram on a link depends only on
(seed, link, k), except for the stateful faults: bursts, the queue and crosswiring. Each fault reads
separate bytes of the random draw, so disabling a fault does not change the remaining faults.

Do not add fields to `FaultDraw`, `ExtraFaultDraw` or `IcmpDraw`. BLAKE2b produces different bytes
for a different digest size, so every saved run with random faults would change. Give a new fault a
separate draw, as `Link.draw_rebind` does.

A draw is a uniform integer, so `draw < p * _RANGE_32` holds with the probability p. The names of
the random streams and the keys of `fault_counts` are released formats; "refusal" means an ICMP
error.
"""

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
DEFAULT_SLOW_DELAY_NS = SECOND  # Exceeds the probe timeout.
DEFAULT_QUEUE_BYTES = 64 << 10
"""These apply if the corresponding field of `Faults` is zero."""

MICROSECOND = 1000

MIN_REPLAY_DELAY_MS = 10
MAX_REPLAY_DELAY_MS = 120_000

REPLAY_REDIRECT_PROBABILITY = 0.4
"""The fraction of replays sent to a random host instead of the original recipient."""

Direction = tuple[int, int]
"""The indices of the source host and the destination host."""


class Arrival(NamedTuple):
    """An arrival of a datagram: the delay in nanoseconds, and the bytes that arrive."""

    delay: int
    datagram: bytes
    is_altered: bool = False
    """Whether no member sent these bytes. Crosswiring alone does not alter a datagram."""


class Replay(NamedTuple):
    """An attacker's replay of a datagram: the delay in nanoseconds, and the host index."""

    delay: int
    recipient: int


class FaultDraw(NamedTuple):
    """The 64-bit random numbers for the basic faults. The field order must not change."""

    loss: int
    corrupt: int
    corruption_seed: int
    reorder: int
    reorder_delay: int
    duplicate: int
    duplicate_delay: int


class ExtraFaultDraw(NamedTuple):
    """The 32-bit random numbers for the remaining faults. The field order must not change."""

    send_error: int
    burst: int
    flip: int
    truncate: int
    crosswire: int
    corruption_seed: int
    jitter: int
    tail: int
    slow: int


class IcmpDraw(NamedTuple):
    """The 32-bit random numbers for an ICMP error. The field order must not change."""

    silent: int
    loss: int
    jitter: int
    tail: int
    slow: int


# Every datagram needs these tuples, so bypass the constructor that NamedTuple defines in Python.
make_arrival: Callable[[tuple[int, bytes, bool]], Arrival] = partial(tuple.__new__, Arrival)
_make_draw: Callable[[tuple[int, ...]], FaultDraw] = partial(tuple.__new__, FaultDraw)
_make_extra_draw: Callable[[tuple[int, ...]], ExtraFaultDraw] = partial(
    tuple.__new__, ExtraFaultDraw
)

_DRAW_FORMAT = Struct("<7Q")
_EXTRA_FORMAT = Struct("<9I")
_ICMP_FORMAT = Struct("<5I")
_REBIND_FORMAT = Struct("<Q")
_REPLAY_FORMAT = Struct("<4I")
_RANGE_64 = float(1 << 64)
_RANGE_32 = float(1 << 32)
_ZERO_DRAW = FaultDraw(*[0] * 7)
_ZERO_EXTRA_DRAW = ExtraFaultDraw(*[0] * 9)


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
        self.has_faults = faults.has_faults
        self._in_burst = self._in_burst and faults.burst > 0
        self._needs_draw = any((faults.loss, faults.corrupt, faults.reorder, faults.duplicate))
        corruption = (faults.flip, faults.truncate, faults.crosswire)
        extra_delay = (faults.jitter, faults.tail, faults.slow)
        self._needs_extra_draw = any((faults.send_error, faults.burst, *corruption, *extra_delay))
        self._can_corrupt = faults.can_corrupt

    def skip(self) -> None:
        """Count a datagram whose outcome was decided elsewhere, by a cut or a `fate` step."""
        if self.faults.burst:
            _, extra = self._draw()
            self._update_burst(extra)
        else:
            self._datagram_count += 1

    def draw_rebind(self) -> bool:
        """Return whether the sender's NAT mapping changes just before the next datagram."""
        (rebind,) = self._unpack(_REBIND_FORMAT, "nat", self._datagram_count)
        return rebind < self.faults.rebind * _RANGE_64

    def draw_replay(self, host_count: int) -> Replay | None:
        """Return the replay of the last datagram, or None if the datagram is not replayed."""
        replay, delay, redirect, host = self._unpack(_REPLAY_FORMAT, "replay", self._datagram_count)
        if replay >= self.faults.replay * _RANGE_32:
            return None
        # The delay is log-uniform, rounded to whole milliseconds.
        ratio = MAX_REPLAY_DELAY_MS / MIN_REPLAY_DELAY_MS
        delay_ms = round(MIN_REPLAY_DELAY_MS * ratio ** (delay / _RANGE_32))
        _, recipient = self._direction
        if redirect < REPLAY_REDIRECT_PROBABILITY * _RANGE_32:
            recipient = host % host_count
        return Replay(delay_ms * 1000 * MICROSECOND, recipient)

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
        if extra.send_error < faults.send_error * _RANGE_32:
            fault_counts["unsent"] += 1
            return ()
        if 0 < faults.mtu < len(datagram):
            fault_counts["too large"] += 1
            return ()
        queue_delay = self._enqueue(len(datagram), now) if faults.bandwidth else 0
        if queue_delay is None:
            fault_counts["queue full"] += 1
            return ()
        if self._in_burst or draw.loss < faults.loss * _RANGE_64:
            fault_counts["burst" if self._in_burst else "lost"] += 1
            return ()
        is_altered = False
        if self._can_corrupt:
            datagram, is_altered = self._corrupt(datagram, draw, extra, recent, fault_counts)
        latency = self.delay + queue_delay
        if self._needs_extra_draw:
            latency += self._extra_delay(extra, fault_counts)
        return self._arrivals(make_arrival((latency, datagram, is_altered)), draw, fault_counts)

    def draw_icmp_delay(self, fault_counts: Counter[str]) -> int | None:
        """Return the latency of the next ICMP error in nanoseconds, or None if the error is lost.

        ICMP errors have their own random sequence, so a crash does not affect other datagrams.
        """
        draw = IcmpDraw._make(self._unpack(_ICMP_FORMAT, "refusal", self._icmp_count))
        self._icmp_count += 1
        if draw.silent < self.faults.silent * _RANGE_32:
            fault_counts["silent"] += 1
            return None
        if self._in_burst or draw.loss < self.faults.loss * _RANGE_32:
            fault_counts["refusal lost"] += 1
            return None
        return self.delay + self._extra_delay(draw, fault_counts)

    def _draw(self) -> tuple[FaultDraw, ExtraFaultDraw]:
        """Return the random numbers for the next datagram, skipping draws that no fault needs."""
        draw = _ZERO_DRAW
        extra = _ZERO_EXTRA_DRAW
        if self._needs_draw:
            draw = _make_draw(self._unpack(_DRAW_FORMAT, "link", self._datagram_count))
        if self._needs_extra_draw:
            extra = _make_extra_draw(self._unpack(_EXTRA_FORMAT, "link too", self._datagram_count))
        self._datagram_count += 1
        return draw, extra

    def _unpack(self, layout: Struct, stream: str, position: int) -> tuple[int, ...]:
        """Return the random numbers at `position` in the link's random stream called `stream`."""
        data = derive_bytes(self._seed, stream, *self._direction, position, size=layout.size)
        return layout.unpack(data)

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
            mean_length = faults.burst_length or DEFAULT_BURST_LENGTH
            self._in_burst = extra.burst * mean_length >= _RANGE_32
        else:
            self._in_burst = extra.burst < faults.burst * _RANGE_32

    def _corrupt(
        self,
        datagram: bytes,
        draw: FaultDraw,
        extra: ExtraFaultDraw,
        recent: deque[tuple[Direction, bytes]],
        fault_counts: Counter[str],
    ) -> tuple[bytes, bool]:
        """Apply the corruption faults. Return the bytes that arrive and `Arrival.is_altered`."""
        faults = self.faults
        is_altered = False
        if draw.corrupt < faults.corrupt * _RANGE_64:
            fault_counts["corrupted"] += 1
            datagram = corrupted(datagram, Random(draw.corruption_seed))
            is_altered = True
        if extra.crosswire < faults.crosswire * _RANGE_32:
            others = [other for direction, other in recent if direction != self._direction]
            if others:
                fault_counts["crosswired"] += 1
                datagram = others[extra.corruption_seed % len(others)]
                is_altered = False
        if extra.truncate < faults.truncate * _RANGE_32 and datagram:
            fault_counts["truncated"] += 1
            datagram = truncated(datagram, Random(extra.corruption_seed))
            is_altered = True
        if extra.flip < faults.flip * _RANGE_32 and datagram:
            fault_counts["flipped"] += 1
            datagram = flipped(datagram, Random(extra.corruption_seed))
            is_altered = True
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
        max_delay = max(REORDER_WINDOW_NS, 10 * self.delay)
        if draw.reorder < self.faults.reorder * _RANGE_64:
            fault_counts["held back"] += 1
            first = first._replace(delay=first.delay + (draw.reorder_delay * max_delay >> 64))
        if draw.duplicate < self.faults.duplicate * _RANGE_64:
            fault_counts["duplicated"] += 1
            duplicate = first._replace(delay=first.delay + (draw.duplicate_delay * max_delay >> 64))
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
