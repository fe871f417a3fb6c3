"""Exchanges Vivaldi network coordinates with peers.

The local coordinate is piggybacked on acks, because the prober takes a round-trip sample when the
ack arrives. A coordinate makes an ack about a third larger. It is therefore sent only to members
that have not received it since the last significant change, and on at most a quarter of all acks.
Acks can be lost, so the coordinate is periodically resent to every member.
"""

from math import dist, hypot

from coterie.gossip.clock.cluster_clock import Reading
from coterie.gossip.latency.coordinates import Coordinate, distance
from coterie.gossip.members.membership import Membership
from coterie.gossip.wire.messages import Position, encode_position

ACKS_PER_COORDINATE = 4
"""Minimum average number of acks per coordinate sent. A coordinate adds 26 bytes to an 85-byte ack.
A higher value saves bandwidth but slows convergence.
"""

MAX_COORDINATE_BURST = 8
"""Size of the token bucket, which lets a new member send its coordinate to the first probers."""

CONVERGED_ERROR = 0.1
"""The error estimate below which the local coordinate counts as converged."""

CONVERGED_SAMPLE_PERIOD = 4
"""A converged coordinate uses only every Nth sample, which is enough to track network changes."""

RESEND_ACKS_PER_MEMBER = 16
"""Number of acks, per member that was sent the coordinate, after which it is resent to all."""

MIN_MOVE_SECONDS = 20e-6
"""Minimum absolute movement that counts as significant."""

MIN_RELATIVE_CHANGE = 0.1
"""Minimum significant movement, as a fraction of the distance from the origin. This is also the
minimum significant change in the error estimate.
"""


class CoordinateClient:
    """Stores the coordinates of live peers, and updates the local coordinate from RTT samples."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._vivaldi = membership.vivaldi
        self._known = self._vivaldi.others
        self._sent_revisions: dict[str, int] = {}
        """The revision of the published coordinate that each member was last sent."""
        self._published = self._vivaldi.coordinate
        self._frame = encode_position(self._published)
        self._revision = 0
        self._acks = 0
        self._measurements = 0
        self._next_allowed_ack = -MAX_COORDINATE_BURST * ACKS_PER_COORDINATE
        """Index of the first ack that may carry the coordinate. This implements a token bucket, in
        which the distance to `_acks` is the unused budget.
        """
        self._resend_at = 0
        """The value of `_acks` at which the unchanged coordinate is published again."""

    @property
    def ignored(self) -> int:
        """The number of samples rejected as unusable."""
        return self._vivaldi.ignored

    def piggyback(self, name: str) -> bytes | None:
        """Return a coordinate frame to piggyback on an ack to `name`, or None most of the time."""
        self._acks += 1
        if self._sent_revisions.get(name) != self._revision:
            return self._frame_for(name)
        if self._acks >= self._resend_at:
            # Republish the unchanged coordinate, in case an ack was lost.
            self._publish()
        return None

    def with_clock(self, reading: Reading) -> bytes:
        """Return a coordinate frame that carries the clock `reading`, bypassing the rate limit."""
        return encode_position(self._published, *reading)

    def _frame_for(self, name: str) -> bytes | None:
        # Only live members are sent the coordinate, so the member table bounds `_sent_revisions`.
        other = self._membership.get(name)
        if self._next_allowed_ack > self._acks or other is None or not other.state.running:
            return None
        earliest = self._acks - (MAX_COORDINATE_BURST - 1) * ACKS_PER_COORDINATE
        self._next_allowed_ack = max(self._next_allowed_ack, earliest) + ACKS_PER_COORDINATE
        self._sent_revisions[name] = self._revision
        self._resend_at += RESEND_ACKS_PER_MEMBER
        return self._frame

    def on_position(self, message: Position, name: str) -> None:
        """Store the coordinate received from member `name`."""
        listed = self._membership.get(name)
        if listed is not None and listed.state.running:
            self._known[name] = message.coordinate

    def on_rtt_sample(self, name: str, rtt: float) -> None:
        """Update the local coordinate from a round trip of `rtt` seconds to member `name`."""
        other = self._known.get(name)
        self._measurements += 1
        is_converged = self._vivaldi.coordinate.error < CONVERGED_ERROR
        is_sampled = not is_converged or self._measurements % CONVERGED_SAMPLE_PERIOD == 0
        if other is not None and is_sampled:
            self._vivaldi.update(other, rtt, name)
            if _moved_significantly(self._published, self._vivaldi.coordinate):
                self._publish()

    def rtt(self, a: str, b: str) -> float | None:
        """Return the round-trip time between members `a` and `b` in seconds, or None if unknown.

        A measurement is preferred if either member is local. Otherwise the time is estimated from
        the coordinates.
        """
        me = self._membership.me.name
        if b == me:
            a, b = b, a
        if a == b:
            return 0.0 if self._membership.get(a) is not None else None
        measured = self._membership.rtt.seconds(b) if a == me else None
        if measured is not None:
            return measured
        first = self._vivaldi.coordinate if a == me else self._known.get(a)
        second = self._known.get(b)
        return None if first is None or second is None else distance(first, second)

    def known(self) -> dict[str, Coordinate]:
        """Return the coordinates of the local member and of live peers, by name."""
        return {self._membership.me.name: self._vivaldi.coordinate, **self._known}

    def forget(self, name: str) -> None:
        """Discard the state of a member that has failed, left or restarted.

        A restarted member may have moved, and no longer has the local coordinate.
        """
        self._sent_revisions.pop(name, None)
        self._vivaldi.forget(name)

    def _publish(self) -> None:
        self._published = self._vivaldi.coordinate
        self._frame = encode_position(self._published)
        self._revision += 1
        self._resend_at = self._acks

    def check(self) -> None:
        assert self._vivaldi.coordinate.is_valid, f"{self._vivaldi.coordinate} is out of bounds"
        for names in (self._known, self._sent_revisions):
            assert all(map(self._membership.get, names)), "coordinate state for an unknown member"


def _moved_significantly(old: Coordinate, new: Coordinate) -> bool:
    """Return whether the change from `old` to `new` is large enough to publish."""
    move = (
        dist(old.position, new.position)
        + abs(old.height - new.height)
        + abs(old.adjustment - new.adjustment)
    )
    from_origin = hypot(*new.position) + new.height
    return (
        move > max(MIN_MOVE_SECONDS, MIN_RELATIVE_CHANGE * from_origin)
        or abs(old.error - new.error) > MIN_RELATIVE_CHANGE
    )
