"""Coordinate client: sends our network coordinate, and keeps those of other members.

Our coordinate rides on answers to probes, since the prober measures a round trip at that moment. It
would make each answer a third larger, so it is sent only to a member that has not had it since it
last moved noticeably, and on one answer in four at most. Answers get lost, so after a while it is
sent to all again.
"""

from __future__ import annotations

from math import dist, hypot

from coterie.gossip.cluster_clock import Reading
from coterie.gossip.coordinates import Coordinate, distance
from coterie.gossip.members.membership import Membership
from coterie.gossip.wire.messages import Position, encode_position

COST = 4
"""The least number of answers for each coordinate sent, which takes 26 bytes beside an answer's 85.
More would be cheaper, and coordinates would settle later."""

BURST = 8
"""The most answers in a row that carry it, so the first members to probe a new one soon have it."""

SETTLED = 0.1
"""The error below which our own coordinate counts as settled."""

FOLLOW = 4
"""The measurements of which a settled coordinate takes in one, to follow changes."""

RETELL = 16
"""The answers, per member that has our coordinate, after which it is sent to all again."""

MOVE_SECONDS = 20e-6
"""The least move that is worth sending."""

SHARE = 0.1
"""The least such move as a share of our distance from the origin, and the least change of error."""


class CoordinateClient:
    """Keeps the last coordinate of each running member, and moves our own by round trips."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._vivaldi = membership.vivaldi
        self._known = self._vivaldi.others
        self._told: dict[str, int] = {}
        self._published = self._vivaldi.coordinate
        self._frame = encode_position(self._published)
        self._revision = 0
        self._answers = self._measurements = 0
        self._next = -BURST * COST
        """The first answer that may carry our coordinate. This is a token bucket: the distance to
        `_answers` is the unused budget."""
        self._retell_at = 0

    @property
    def ignored(self) -> int:
        """The number of measurements that could not be used."""
        return self._vivaldi.ignored

    def piggyback(self, name: str) -> bytes | None:
        """The frame to send beside an answer to this member: our coordinate, or mostly None."""
        self._answers += 1
        if self._told.get(name) != self._revision:
            return self._frame_for(name)
        if self._answers >= self._retell_at:
            self._publish()  # the same one again, since answers get lost
        return None

    def with_clock(self, reading: Reading) -> bytes:
        """A frame with our coordinate that has to be sent because of our clock."""
        return encode_position(self._published, *reading)

    def _frame_for(self, name: str) -> bytes | None:
        # Only running members get it, so the table of members bounds `_told`.
        other = self._membership.get(name)
        if self._next > self._answers or other is None or not other.state.running:
            return None
        self._next = max(self._next, self._answers - (BURST - 1) * COST) + COST
        self._told[name] = self._revision
        self._retell_at += RETELL
        return self._frame

    def on_position(self, message: Position, name: str) -> None:
        """Keep the coordinate that a member sent."""
        known = self._membership.get(name)
        if known is not None and known.state.running:
            self._known[name] = message.coordinate

    def measured(self, name: str, rtt: float) -> None:
        """Move our coordinate by a round trip to a member, in seconds."""
        other = self._known.get(name)
        self._measurements += 1
        settled = self._vivaldi.coordinate.error < SETTLED
        if other is not None and not (settled and self._measurements % FOLLOW):
            self._vivaldi.update(other, rtt, name)
            if _moved(self._published, self._vivaldi.coordinate):
                self._publish()

    def rtt(self, a: str, b: str) -> float | None:
        """The round trip between two members in seconds: measured if one of them is this member,
        else estimated from coordinates; None if neither is known.
        """
        me = self._membership.me.name
        if b == me:
            a, b = b, a
        if a == b:
            return 0.0 if self._membership.get(a) is not None else None
        measured = self._membership.rtt.seconds(b) if a == me else None
        if measured is not None:
            return measured
        one = self._vivaldi.coordinate if a == me else self._known.get(a)
        other = self._known.get(b)
        return None if one is None or other is None else distance(one, other)

    def known(self) -> dict[str, Coordinate]:
        """Our coordinate and those of other running members, by name."""
        return {self._membership.me.name: self._vivaldi.coordinate, **self._known}

    def forget(self, name: str) -> None:
        """A member is gone or restarted: it may be elsewhere, and has not got our coordinate."""
        self._told.pop(name, None)
        self._vivaldi.forget(name)

    def _publish(self) -> None:
        self._published = self._vivaldi.coordinate
        self._frame = encode_position(self._published)
        self._revision += 1
        self._retell_at = self._answers

    def check(self) -> None:
        assert self._vivaldi.coordinate.sound, f"{self._vivaldi.coordinate} is out of bounds"
        for kept in (self._known, self._told):
            assert all(map(self._membership.get, kept)), "coordinates of unknown members"


def _moved(old: Coordinate, new: Coordinate) -> bool:
    """Whether the move from `old` to `new` is worth sending."""
    move = (
        dist(old.place, new.place)
        + abs(old.height - new.height)
        + abs(old.adjustment - new.adjustment)
    )
    from_origin = hypot(*new.place) + new.height
    return move > max(MOVE_SECONDS, SHARE * from_origin) or abs(old.error - new.error) > SHARE
