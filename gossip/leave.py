"""Graceful leave: the other members hold the data, and take the leave for no failure.

First the member finds a successor, and waits until another member holds its data. Then it passes
its counter lanes and rights on, stops accepting writes, and waits until these last updates are held
too. Finally it announces the leave, and notifies some members directly until enough of them have
responded. Every step has a timeout, so a member that reaches no other member still leaves.

The answer of a member that is leaving as well does not count, and says so: when most of a cluster
leave at once, the members that stay might otherwise never learn of it.
"""

from __future__ import annotations

from collections.abc import Callable

from coterie.crdt import Store

from .member import Claim, State
from .members.reconnect import Reconnect
from .messaging.broadcasts import Broadcasts
from .peer_context import Shared
from .probing.prober import Prober
from .replication.push_pull import Replication
from .replication.succession import Succession
from .timing import MILLISECOND
from .wire.claims import encode_claim
from .wire.messages import encode_claims

GOODBYES = 8
"""The most members that are told directly at a time."""

PAUSE = 20 * MILLISECOND
"""The least time before others are told in place of members that are leaving as well, and between
two looks at a broadcast that is being sent."""

ENOUGH = 4
"""The answers needed from members that stay: a member that has just crashed must not delay the
leave, and what four know is soon known to all.
"""


class Leave:
    """The steps of a leave."""

    def __init__(
        self,
        shared: Shared,
        *,
        store: Store,
        replication: Replication,
        reconnect: Reconnect,
        prober: Prober,
        broadcasts: Broadcasts,
        succession: Succession,
        pass_on: Callable[[int], bool],
    ) -> None:
        """`pass_on` makes the last writes, and returns whether a handoff record is among them."""
        self._succession = succession
        self._pass_on = pass_on
        self._has_handoff_record = False
        self._is_sealed = False
        """Whether the member has made its last writes."""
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
        self._troubles = shared.troubles
        self._done = shared.listener.we_have_left
        self._sealed_pause = PAUSE // 4
        """The wait for an acknowledgement of the last writes. It doubles with each attempt."""
        self._handover_until = 0
        self._unanswered: dict[int, str] = {}
        self._acknowledged: dict[str, None] = {}

    def begin(self, now: int, handover: int = 0) -> None:
        """Start to leave; wait up to `handover` for a member that holds all of our data."""
        timeout = self._timing.leave_timeout
        self._handover_until = now + handover
        announced = now + max(handover, timeout // 2)
        self._timers.set("left", announced + timeout - timeout // 2, lambda _: self._done())
        self._timers.set("handed over", announced, self._announce)
        self._hand_over(now)

    def on_ack(self, sequence: int, now: int) -> None:
        """Count an `Ack`, if it answers a probe that told of the leave."""
        name = self._unanswered.get(sequence)
        if name is None:
            return
        self._unanswered = {s: n for s, n in self._unanswered.items() if n != name}
        known = self._membership.get(name)
        if known is not None and known.state.running:
            self._acknowledged[name] = None
        if len(self._acknowledged) >= ENOUGH or not self._untold():
            self._done()
        elif not self._unanswered:
            self._timers.set("farewell", now + PAUSE, self._announce)

    def _untold(self) -> list[Claim]:
        """The members that stay, as far as is known here, and have not answered."""
        others = self._membership.others()
        return [other for other in others if other.name not in self._acknowledged]

    def _hand_over(self, now: int) -> None:
        if not self._broadcasts.all_sent:
            self._timers.set("farewell", now + PAUSE, self._hand_over)
            return
        alone = not self._membership.others()
        if not alone and not self._succession.find(now, then=self._hand_over):
            return
        held = self._is_held()
        expects_others = self._reconnect.expecting(now) or (not held and now < self._handover_until)
        if (held or alone) and not (alone and expects_others):
            self._seal(now)
            if alone or self._is_held():
                self._announce(now)
                return
        self._replication.solicit(now)
        pause = self._timing.pull_delay
        if self._is_sealed:
            pause, self._sealed_pause = self._sealed_pause, min(pause, 2 * self._sealed_pause)
        self._timers.set("farewell", now + pause, self._hand_over)

    def _seal(self, now: int) -> None:
        """Make the last writes, and reject all later ones: no other member would get them."""
        if self._is_sealed:
            return
        self._is_sealed = True
        if not self._is_held():
            self._troubles.tell("last holder", now)
        self._succession.stop()
        self._store.abandon_batch()
        self._has_handoff_record = self._pass_on(now)
        self._store.frozen = True
        if self._replication.has_to_push:
            self._replication.flush(now)

    def _is_held(self) -> bool:
        """Whether another member holds all of our data."""
        context = self._store.context
        return not context or bool(self._replication.held_by(context))

    def _announce(self, now: int) -> None:
        self._timers.stop("handed over")
        if self._membership.me.state is State.ALIVE:
            self._seal(now)
            has_unsent = self._has_handoff_record and not self._replication.is_held_by_all(now)
            self._membership.leave(has_unsent=has_unsent)
        others = self._untold()
        staying = {other.name: None for other in others}
        self._unanswered = {s: n for s, n in self._unanswered.items() if n in staying}
        waiting = dict.fromkeys(self._unanswered.values())
        told = [other for other in others if other.name in waiting]
        fresh = [other for other in others if other.name not in waiting]
        told += self._random.sample(fresh, min(max(0, GOODBYES - len(told)), len(fresh)))
        goodbye = encode_claims([encode_claim(self._membership.me)])
        self._unanswered |= {self._prober.probe(other, goodbye): other.name for other in told}
        self._timers.set("farewell", now + self._timing.gossip_interval, self._announce)
        if not told:
            self._done()
