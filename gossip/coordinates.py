"""Network coordinates (Vivaldi): they estimate the round trips that no member has measured.

Every member has a place in a space, and the distance of two places is the round trip between them.
A member that measured a round trip moves a little: away from the other where it took longer than
the distance, towards it where it took less. So the places settle where they explain the measured
round trips, and then they also estimate others: between members that never exchanged a datagram.

Beside its place in eight dimensions, a coordinate has a *height*, the way from the member to the
network, which is part of its every round trip; an *adjustment*, the mean error of its latest
estimates; and an *error*, from which its weight follows: a member with a small error moves less,
and others move more towards it.

The constants are those that Serf (`coordinate/config.go`) has run with for years. References:
[1] Dabek, Cox, Kaashoek, Morris, "Vivaldi: A Decentralized Network Coordinate System" (2004).
[2] Ledlie, Gardner, Seltzer, "Network Coordinates in the Wild" (2007).
[3] Lee, Zhang, Sahu, Saha, "On Suitability of Euclidean Embedding for Host-based Network
Coordinate Systems" (2010).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import dist, isfinite
from operator import sub
from random import Random
from struct import Struct

DIMENSIONS = 8
"""The dimensions of a place; [2] finds no gain in accuracy beyond seven."""

ERROR_MAX = 1.5
"""The greatest error, and that of a member that has measured nothing yet."""

CE = 0.25
"""The most that one round trip changes the error ([1], section 3.4: c_e)."""

CC = 0.25
"""The most that one round trip moves the place, as a share of the difference between measurement
and estimate ([1], 3.4: c_c).
"""

ADJUSTMENT_WINDOW = 20
"""The round trips of which the adjustment is the mean ([3])."""

LATENCY_SAMPLES = 3
"""The round trips to one member of which the median counts: one late answer moves no place ([2]).
"""

HEIGHT_MIN = 10e-6
"""The least height, in seconds; it has to be positive ([1], 5.4), and small next to real ones."""

GRAVITY_RHO = 150.0
"""The weakness of the pull to the origin, in seconds; it keeps the whole cluster from drifting away
([2], 5.2: ρ)."""

ZERO = 1e-6
"""The least distance of two places, in seconds; closer ones count as one. Chosen by Serf."""

RTT_MAX = 10.0
"""The longest round trip that counts as a measurement, in seconds; chosen by Serf."""

FAR = 10.0
"""The greatest distance from the origin, and the greatest height, in seconds: the longest round
trip."""

MAX_FILTERED = 8192
"""The most members whose last round trips are kept: as many as a table can hold."""

_LAYOUT = Struct(f">B{DIMENSIONS}hHhB")
_UNIT = 1e-6
_EXPONENT_MAX = 9  # 2**9 µs * 32,767 is more than `FAR`
_ORIGIN = (0.0,) * DIMENSIONS

PACKED_BYTES = _LAYOUT.size


@dataclass(frozen=True, slots=True)
class Coordinate:
    """The coordinate of a member, in seconds; only the error is a share."""

    place: tuple[float, ...] = _ORIGIN
    height: float = HEIGHT_MIN
    adjustment: float = 0.0
    error: float = ERROR_MAX

    @property
    def sound(self) -> bool:
        """Whether every part is a number within its bounds."""
        return (
            len(self.place) == DIMENSIONS
            and dist(self.place, _ORIGIN) <= FAR  # False, too, where a part is not a number
            and 0 < self.height <= FAR
            and -FAR <= self.adjustment <= FAR
            and 0 < self.error <= ERROR_MAX
        )

    def packed(self) -> bytes:
        """The coordinate in bytes: one exponent for all parts, so that a LAN keeps its
        microseconds, and the longest round trips still fit.
        """
        most = max(*map(abs, self.place), self.height / 2, abs(self.adjustment))
        exponent = 0
        while exponent < _EXPONENT_MAX and most > _UNIT * 2**exponent * 32767:
            exponent += 1
        unit = _UNIT * 2**exponent
        return _LAYOUT.pack(
            exponent,
            *(round(part / unit) for part in self.place),
            max(1, round(self.height / unit)),
            round(self.adjustment / unit),
            max(1, round(self.error / ERROR_MAX * 255)),
        )

    @classmethod
    def unpacked(cls, data: bytes) -> Coordinate:
        """The coordinate behind these bytes, which is sound; `ValueError` when it is not."""
        if len(data) != PACKED_BYTES:
            raise ValueError
        exponent, *place, height, adjustment, error = _LAYOUT.unpack(data)
        if exponent > _EXPONENT_MAX:
            raise ValueError
        unit = _UNIT * 2**exponent
        parts = tuple([part * unit for part in place])
        found = cls(parts, height * unit, adjustment * unit, error / 255 * ERROR_MAX)
        if not found.sound:
            raise ValueError
        return found


def distance(a: Coordinate, b: Coordinate) -> float:
    """The round trip between two places, in seconds, as far as the coordinates tell."""
    raw = dist(a.place, b.place) + (a.height + b.height)
    adjusted = raw + (a.adjustment + b.adjustment)
    return adjusted if adjusted > 0 else raw


@dataclass(slots=True)
class Vivaldi:
    """The coordinate of this member, and the rules by which it moves."""

    random: Random
    """Draws the direction in which to move away from a member in the same place."""

    coordinate: Coordinate = field(default_factory=Coordinate)
    ignored: int = 0
    """The number of impossible measurements, and of moves that led out of bounds."""

    others: dict[str, Coordinate] = field(default_factory=dict)
    """The last coordinate of each running member."""

    _latest: dict[str, tuple[float, ...]] = field(default_factory=dict)
    _misses: deque[float] = field(
        default_factory=lambda: deque([0.0] * ADJUSTMENT_WINDOW, ADJUSTMENT_WINDOW)
    )

    def update(self, other: Coordinate, rtt_seconds: float, name: str) -> None:
        """Move by a round trip that was measured to a member with this name and coordinate."""
        if not (isfinite(rtt_seconds) and 0 <= rtt_seconds <= RTT_MAX and other.sound):
            self.ignored += 1
            return
        moved = self._moved(other, max(ZERO, self._filtered(name, rtt_seconds)))
        if not moved.sound:
            self.ignored += 1
            moved = Coordinate()
        self.coordinate = moved

    def estimate(self, name: str) -> float | None:
        """The round trip between this member and another in seconds, as coordinates tell."""
        other = self.others.get(name)
        return None if other is None else distance(self.coordinate, other)

    def forget(self, name: str) -> None:
        """Drop the coordinate of a member, and the round trips to it."""
        self.others.pop(name, None)
        self._latest.pop(name, None)

    def _filtered(self, name: str, rtt: float) -> float:
        samples = self._latest[name] = (*self._latest.get(name, ()), rtt)[-LATENCY_SAMPLES:]
        if len(self._latest) > MAX_FILTERED:
            del self._latest[next(iter(self._latest))]
        return sorted(samples)[len(samples) // 2]

    def _moved(self, other: Coordinate, rtt: float) -> Coordinate:
        """Where the spring between the two moves us ([1], figure 3), gravity after it, and what
        estimates miss by then.
        """
        me = self.coordinate
        expected = distance(me, other)
        weight = me.error / (me.error + other.error)
        error = me.error + CE * weight * (abs(expected - rtt) / rtt - me.error)
        force = CC * weight * (rtt - expected)
        away, apart = self._away(me.place, other.place)
        height = me.height
        if apart > ZERO:
            height = max(HEIGHT_MIN, height + force * (height + other.height) / apart)
        step = force / dist(away, _ORIGIN)
        place = [part + step * way for part, way in zip(me.place, away, strict=True)]
        out = dist(place, _ORIGIN)
        pull = max(0.0, 1 - out / GRAVITY_RHO**2)  # a force of (out / ρ)², along the way there
        place = [part * pull for part in place]
        # Half of what is missed, for the other has an adjustment too; the old one does not count.
        self._misses.append(rtt - dist(place, other.place) - height - other.height)
        adjustment = sum(self._misses) / (2 * ADJUSTMENT_WINDOW)
        return Coordinate(
            tuple(place), height, max(-FAR, min(FAR, adjustment)), max(ZERO, min(ERROR_MAX, error))
        )

    def _away(
        self, mine: tuple[float, ...], theirs: tuple[float, ...]
    ) -> tuple[Sequence[float], float]:
        """Which way leads away from there, and how far apart the two are."""
        apart = dist(mine, theirs)
        if apart > ZERO:
            return list(map(sub, mine, theirs)), apart
        chance = [self.random.random() - 0.5 for _ in range(DIMENSIONS)]
        return chance if any(chance) else [1.0, *_ORIGIN[1:]], 0.0
