"""Graceful leave: hands off the member's data, and announces the leave so that it is not a failure.

First the member finds a successor, and waits until another member has its data. Then it transfers
its counter lanes and rights, stops accepting writes, and waits until these final updates have been
replicated too. Finally it announces the leave, and notifies members directly until enough of them
have acknowledged it. Every step has a timeout, so an isolated member still leaves.

An ack from a member that is also leaving does not count. Otherwise, when most of a cluster leaves
at the same time, the remaining members might never be notified.
"""

from __future__ import annotations

from collections.abc import Callable

from coterie.crdt import Store

from .member import Claim, State
from .members.reconnect import Reconnect
from .messaging.broadcasts import Broadcasts
from .peer_context import PeerContext
from .probing.prober import Prober
from .replication.push_pull import Replication
from .replication.succession import Succession
from .timing import MILLISECOND
from .wire.claims import encode_claim
from .wire.messages import encode_claims

NOTIFY_FANOUT = 8
"""Maximum number of members that are notified directly in one round."""

RETRY_INTERVAL_NS = 20 * MILLISECOND
"""Minimum delay before notifying further members when the previous ones are leaving too. Also the
polling interval while a broadcast is still being sent.
"""

REQUIRED_ACKS = 4
"""Number of acks needed from members that stay. Waiting for all would let a crashed member delay
the leave, and gossip spreads quickly from four.
"""


class Leave:
    """Runs the steps of a graceful leave."""

    def __init__(
        self,
        shared: PeerContext,
        *,
        store: Store,
        replication: Replication,
        reconnect: Reconnect,
        prober: Prober,
        broadcasts: Broadcasts,
        succession: Succession,
        make_final_writes: Callable[[int], bool],
    ) -> None:
        """Store the components. `make_final_writes` returns whether it wrote a handoff record."""
        self._succession = succession
        self._make_final_writes = make_final_writes
        self._has_handoff_record = False
        self._is_frozen = False
        """Whether the member has made its final writes."""
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Leave)
        self._random = shared.random.stream("leave")
        self._outbox = shared.outbox
        self._store = store
        self._replication = replication
        self._reconnect = reconnect
        self._prober = prober
        self._broadcasts = broadcasts
        self._warnings = shared.warnings
        self._done = shared.hooks.on_leave_complete
        self._backoff = RETRY_INTERVAL_NS // 4
        """How long to wait for an acknowledgement of the final writes. It doubles with each
        attempt.
        """
        self._handover_until = 0
        self._pending_probes: dict[int, str] = {}
        self._acknowledged: dict[str, None] = {}

    def begin(self, now: int, handover: int = 0) -> None:
        """Start the leave, waiting up to `handover` ns for another member to have all the data."""
        timeout = self._timing.leave_timeout
        self._handover_until = now + handover
        announce_by = now + max(handover, timeout // 2)
        self._timers.set("left", announce_by + timeout - timeout // 2, lambda _: self._done())
        self._timers.set("handed over", announce_by, self._announce)
        self._hand_off(now)

    def on_ack(self, sequence: int, now: int) -> None:
        """Count an `Ack` if it responds to a probe that announced the leave."""
        name = self._pending_probes.get(sequence)
        if name is None:
            return
        self._pending_probes = {s: n for s, n in self._pending_probes.items() if n != name}
        known = self._membership.get(name)
        if known is not None and known.state.running:
            self._acknowledged[name] = None
        if len(self._acknowledged) >= REQUIRED_ACKS or not self._unacknowledged():
            self._done()
        elif not self._pending_probes:
            self._timers.set("retry", now + RETRY_INTERVAL_NS, self._announce)

    def _unacknowledged(self) -> list[Claim]:
        """Return the running members that have not acknowledged the leave."""
        others = self._membership.others()
        return [other for other in others if other.name not in self._acknowledged]

    def _hand_off(self, now: int) -> None:
        """Advance the handoff, and announce the leave or schedule another attempt."""
        if not self._broadcasts.all_sent:
            self._timers.set("retry", now + RETRY_INTERVAL_NS, self._hand_off)
            return
        alone = not self._membership.others()
        if not alone and not self._succession.find(now, on_progress=self._hand_off):
            return
        replicated = self._is_replicated()
        expects_others = self._reconnect.expects_responses(now) or (
            not replicated and now < self._handover_until
        )
        if (replicated or alone) and not (alone and expects_others):
            self._freeze(now)
            if alone or self._is_replicated():
                self._announce(now)
                return
        self._replication.request_acks(now)
        delay = self._timing.pull_delay
        if self._is_frozen:
            delay, self._backoff = self._backoff, min(delay, 2 * self._backoff)
        self._timers.set("retry", now + delay, self._hand_off)

    def _freeze(self, now: int) -> None:
        """Make the final writes and reject all later writes, which would never be replicated."""
        if self._is_frozen:
            return
        self._is_frozen = True
        if not self._is_replicated():
            self._warnings.warn("last holder", now)
        self._succession.stop()
        self._store.abandon_batch()
        self._has_handoff_record = self._make_final_writes(now)
        self._store.frozen = True
        if self._replication.has_unpushed_writes:
            self._replication.flush(now)

    def _is_replicated(self) -> bool:
        """Return whether another member has all of this member's data."""
        context = self._store.context
        return not context or bool(self._replication.held_by(context))

    def _announce(self, now: int) -> None:
        """Mark this member as left, and send the claim to members that have not acknowledged it."""
        self._timers.stop("handed over")
        if self._membership.me.state is State.ALIVE:
            self._freeze(now)
            has_unsent = self._has_handoff_record and not self._replication.is_held_by_all(now)
            self._membership.leave(has_unsent=has_unsent)
        others = self._unacknowledged()
        staying = {other.name: None for other in others}
        self._pending_probes = {s: n for s, n in self._pending_probes.items() if n in staying}
        waiting = dict.fromkeys(self._pending_probes.values())
        targets = [other for other in others if other.name in waiting]
        fresh = [other for other in others if other.name not in waiting]
        targets += self._random.sample(fresh, min(max(0, NOTIFY_FANOUT - len(targets)), len(fresh)))
        leave_claim = encode_claims([encode_claim(self._membership.me)])
        self._pending_probes |= {
            self._prober.probe(other, leave_claim): other.name for other in targets
        }
        self._timers.set("retry", now + self._timing.gossip_interval, self._announce)
        if not targets:
            self._done()
