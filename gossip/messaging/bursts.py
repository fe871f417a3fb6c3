"""Sends what a user says in a burst, or at length: packed, at a limited pace, and only to some.

A single event is passed on from member to member, which is fastest and survives loss. Many events a
second, or the parts of a large one, would cost each member several copies of each. So their origin
sends them itself: as many in a datagram as fit, to all members, or in a large cluster to `DIRECT`
of them. Nobody passes them on; members that lack some learn of them by `Heads`, and ask.

A burst never fills the receive buffer of a member, where probes arrive as well. Its receivers tell
what they have (`Taken`). So a member that gets little processor time slows the origin down, for
`PATIENCE` at most, and loses nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from coterie.gossip.member import Claim
from coterie.gossip.outbox import FRAME_BYTES
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import MILLISECOND, SECOND

from .event_stream import EventStream

PAUSE = 5 * MILLISECOND
"""The time from one step to the next: as that from one push of data to the next. Events within it
travel together."""

DIRECT = 12
"""The most members that a burst is sent to; others get it from these."""

TO_ONE = 24
"""The most datagrams to one member in a step: a quarter of what the receive buffer of a socket
usually holds on Linux."""

TO_ALL = 96
"""The most datagrams to all members in a step, which take some milliseconds to seal."""

MADE_UP = 3
"""The most steps that are made up for when one comes late, as on a busy machine."""

MAX_AHEAD = 128
"""The most datagrams that a receiver has not told to have taken: so that the usual receive buffer
holds them all, and probes besides."""

PATIENCE = 5 * SECOND
"""How long to wait for a member that takes nothing: longer than it usually takes until a dead one
is known to have failed. What it misses later may be lost to it."""


class Bursts:
    """Sends the events of this member that were not sent yet; `own` gives its stream."""

    def __init__(self, shared: Shared, own: Callable[[], EventStream]) -> None:
        self._membership = shared.membership
        self._timers = shared.timers.scope(Bursts)
        self._random = shared.random.stream("bursts")
        self._outbox = shared.outbox
        self._own = own
        self._receivers: dict[str, None] = {}
        self._taken: dict[str, tuple[int, int]] = {}
        """The greatest number up to which each receiver has everything, and when that grew."""
        self._due = 0
        """When the next step should come."""
        self._ahead: deque[int] = deque()
        """The last number in each datagram that not all receivers have taken."""
        self.sent = 0
        """The greatest number that was sent."""

    @property
    def idle(self) -> bool:
        """Whether all events were sent."""
        return self.sent >= self._own().greatest

    def taken(self, now: int) -> int:
        """The greatest number up to which all receivers have everything, but for those that have
        taken nothing for long.
        """
        late = now - PATIENCE
        return min((number for number, at in self._taken.values() if at > late), default=self.sent)

    def on_taken(self, name: str, number: int, now: int) -> None:
        """A receiver has all events up to this one."""
        if name in self._taken and number > self._taken[name][0]:
            self._taken[name] = (number, now)

    def sent_alone(self, number: int) -> None:
        """An event was not sent in a burst: receivers that have all before it do not tell."""
        for name, (taken, at) in self._taken.items():
            if taken == number - 1:
                self._taken[name] = (number, at)
        self.sent = number

    def send(self, now: int) -> None:
        """Send what was not sent yet: now, or with the next step."""
        if "burst" not in self._timers:
            self._receivers = {}
            self._due = now
            self._step(now)

    def _step(self, now: int) -> None:
        if self.idle:
            return
        receivers = self._choose()
        behind = {name: had for name, had in self._taken.items() if had[0] < self.sent}
        self._taken = {each.name: behind.get(each.name, (self.sent, now)) for each in receivers}
        if not receivers:
            self.sent = self._own().greatest
            return
        taken = self.taken(now)
        while self._ahead and self._ahead[0] <= taken:
            self._ahead.popleft()
        steps = 1 + min(MADE_UP, (now - self._due) // PAUSE)
        room = min(steps * min(TO_ONE, TO_ALL // len(receivers)), MAX_AHEAD - len(self._ahead))
        for _ in range(room):
            batch = self._next_batch()
            if not batch:
                break
            self._ahead.append(self.sent)
            for receiver in receivers:
                self._outbox.send(receiver, *batch)
        self._due = now + PAUSE
        self._timers.set("burst", self._due, self._step)

    def _choose(self) -> list[Claim]:
        """All other members; in a large cluster the same ones as in the last step, so that these
        have everything.
        """
        others = self._membership.others()
        if len(others) <= DIRECT:
            return others
        chosen = [other for other in others if other.name in self._receivers]
        if len(chosen) <= DIRECT // 2:
            chosen = self._random.sample(others, DIRECT)
            self._receivers = dict.fromkeys(other.name for other in chosen)
        return chosen

    def _next_batch(self) -> list[bytes]:
        """The next frames that fit into a datagram."""
        own, room = self._own(), self._outbox.room + FRAME_BYTES
        batch: list[bytes] = []
        while not self.idle:
            frame = own.kept[self.sent + 1]
            room -= len(frame)
            if room < 0:
                break
            batch.append(frame)
            self.sent += 1
        return batch

    def check(self) -> None:
        assert self.idle or "burst" in self._timers, "no timer sends the rest of a burst"
