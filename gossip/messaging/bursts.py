"""Paced, batched delivery for large events and high event rates.

A single event is gossiped from member to member, which is fast and tolerates loss. For a rapid
series of events, or the parts of a large event, gossip would send each member several copies of
everything. The origin therefore sends such a burst directly, with as many events per datagram as
fit. The burst goes to all members, or to `MAX_BURST_RECEIVERS` members in a large cluster.
Receivers do not forward bursts. The remaining members discover the events through `HighWaterMarks`
and request them.

The transport paces a burst for each link. In addition, receivers send cumulative acks for the
events that they have delivered (`BurstAck`), and the origin limits the number of unacknowledged
datagrams. A slow receiver thus slows down the origin, for up to `BURST_ACK_TIMEOUT_NS`, instead of
losing events.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from coterie.gossip.member import Claim
from coterie.gossip.outbox import FRAME_OVERHEAD
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import MILLISECOND, SECOND

from .event_stream import EventStream

STEP_INTERVAL_NS = 5 * MILLISECOND
"""Time between send steps, equal to the default `Timing.push_delay`. Events published within a step
are batched.
"""

MAX_BURST_RECEIVERS = 12
"""Maximum number of members that receive a burst directly. The rest fetch the events from them."""

MAX_DATAGRAMS_PER_STEP = 96
"""Maximum total number of datagrams per step. Encrypting this many takes a few milliseconds."""

MAX_CATCH_UP_STEPS = 3
"""Maximum number of missed steps to make up for when the timer fires late on a busy host."""

MAX_UNACKED_DATAGRAMS = 128
"""Maximum number of unacknowledged datagrams. A typical receive buffer holds this many and still
has space for probes.
"""

BURST_ACK_TIMEOUT_NS = 5 * SECOND
"""How long to wait for a receiver that makes no progress. This exceeds the usual time to detect a
failed member. After the timeout, the receiver may lose events.
"""


class ReceiverAck(NamedTuple):
    """The highest sequence number that a receiver has acknowledged."""

    sequence: int
    advanced_at: int


class Bursts:
    """Sends the unsent events of the local stream, which is returned by `own`."""

    def __init__(self, shared: PeerContext, own: Callable[[], EventStream]) -> None:
        self._membership = shared.membership
        self._timers = shared.timers.scope(Bursts)
        self._random = shared.random.stream("bursts")
        self._outbox = shared.outbox
        self._own = own
        self._receivers: dict[str, None] = {}
        self._receiver_acks: dict[str, ReceiverAck] = {}
        self._due = 0
        """Scheduled time of the next step."""
        self._unacked_datagrams: deque[int] = deque()
        """The last sequence number in each datagram that some receiver has not acknowledged."""
        self.sent = 0
        """The highest sequence number sent so far. The local stream retains all later events."""

    @property
    def is_idle(self) -> bool:
        """Whether all events have been sent."""
        return self.sent >= self._own().highest

    def acked_through(self, now: int) -> int:
        """Return the highest sequence number that all responsive receivers have acknowledged."""
        cutoff = now - BURST_ACK_TIMEOUT_NS
        acks = self._receiver_acks.values()
        return min((ack.sequence for ack in acks if ack.advanced_at > cutoff), default=self.sent)

    def awaits_ack(self, sequence: int, now: int) -> bool:
        """Return whether a live, responsive receiver has yet to acknowledge event `sequence`."""
        cutoff = now - BURST_ACK_TIMEOUT_NS
        acks = (self._receiver_acks.get(other.name) for other in self._membership.others())
        return any(ack and ack.sequence < sequence and ack.advanced_at > cutoff for ack in acks)

    def skipped_members(self) -> list[Claim]:
        """Return the members of a large cluster to which the latest burst was not sent."""
        others = self._membership.others()
        if len(others) <= MAX_BURST_RECEIVERS:
            return []
        return [other for other in others if other.name not in self._receiver_acks]

    def on_burst_ack(self, name: str, sequence: int, now: int) -> None:
        """Record that receiver `name` has all events up to and including `sequence`."""
        if name in self._receiver_acks and sequence > self._receiver_acks[name].sequence:
            self._receiver_acks[name] = ReceiverAck(sequence, now)

    def on_sent_individually(self, sequence: int) -> None:
        """Record that event `sequence` was gossiped instead of being sent in a burst.

        Such events are never acknowledged, so up-to-date receivers are assumed to have the event.
        """
        for name, ack in self._receiver_acks.items():
            if ack.sequence == sequence - 1:
                self._receiver_acks[name] = ack._replace(sequence=sequence)
        self.sent = sequence

    def send(self, now: int) -> None:
        """Start sending the unsent events, unless a step is already scheduled."""
        if "burst" not in self._timers:
            self._receivers = {}
            self._due = now
            self._step(now)

    def _step(self, now: int) -> None:
        if self.is_idle:
            return
        receivers = self._choose_receivers()
        lagging = {n: ack for n, ack in self._receiver_acks.items() if ack.sequence < self.sent}
        up_to_date = ReceiverAck(self.sent, now)
        self._receiver_acks = {c.name: lagging.get(c.name, up_to_date) for c in receivers}
        if not receivers:
            self.sent = self._own().highest
            return
        acked = self.acked_through(now)
        while self._unacked_datagrams and self._unacked_datagrams[0] <= acked:
            self._unacked_datagrams.popleft()
        steps = 1 + min(MAX_CATCH_UP_STEPS, (now - self._due) // STEP_INTERVAL_NS)
        budget = min(
            steps * (MAX_DATAGRAMS_PER_STEP // len(receivers)),
            MAX_UNACKED_DATAGRAMS - len(self._unacked_datagrams),
        )
        for _ in range(budget):
            batch = self._next_batch()
            if not batch:
                break
            self._unacked_datagrams.append(self.sent)
            for receiver in receivers:
                self._outbox.transport.send(receiver, *batch)
        self._due = now + STEP_INTERVAL_NS
        self._timers.set("burst", self._due, self._step)

    def _choose_receivers(self) -> list[Claim]:
        """Return all live peers, or a subset in a large cluster.

        The subset stays the same from step to step, so that its members receive the complete burst.
        """
        others = self._membership.others()
        if len(others) <= MAX_BURST_RECEIVERS:
            return others
        chosen = [other for other in others if other.name in self._receivers]
        if len(chosen) <= MAX_BURST_RECEIVERS // 2:
            chosen = self._random.sample(others, MAX_BURST_RECEIVERS)
            self._receivers = dict.fromkeys(other.name for other in chosen)
        return chosen

    def _next_batch(self) -> list[bytes]:
        """Return as many unsent frames as fit in a datagram, and mark them as sent."""
        own = self._own()
        capacity = self._outbox.max_fragment_bytes + FRAME_OVERHEAD
        batch: list[bytes] = []
        while not self.is_idle:
            frame = own.retained[self.sent + 1]
            capacity -= len(frame)
            if capacity < 0 and batch:
                break
            batch.append(frame)
            self.sent += 1
        return batch

    def check(self) -> None:
        assert self.is_idle or "burst" in self._timers, "unfinished burst has no timer"
