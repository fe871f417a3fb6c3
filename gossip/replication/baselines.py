"""Baselines: the events that all messages would otherwise tell of, told once.

Every message with data has the causal context under which it was read, and every boot of a node
that ever wrote is a replica in it. So the members agree on a *baseline*, which has what they have
all seen of the replicas so far, and a context tells only what is beyond it. A baseline is known by
the hash of its events: who receives a message that stands on an unknown one asks its sender, and
handles the message when the answer has come.

One member makes a new baseline when contexts have become long again, and the others take it over as
soon as they have seen its events. If several make one, the baseline with more events wins.
"""

from __future__ import annotations

from collections.abc import Callable

from coterie.crdt import CausalContext, CrdtError, Store
from coterie.crdt.codec import baseline_of, encode
from coterie.crdt.fragment import Fragment
from coterie.crdt.store import WIDE
from coterie.crdt.store_format import STORE, decode_fragment
from coterie.gossip.member import Claim
from coterie.gossip.peer_context import Shared
from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.messages import BaselineOf, BaselineWanted

WAITING = 256
"""The most messages that wait for a baseline. What is lost with others is pulled."""


class Baselines:
    """Knows and renews the baseline of one member's store."""

    def __init__(self, shared: Shared, store: Store) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Baselines)
        self._outbox = shared.outbox
        self._store = store
        self._waiting: list[tuple[bytes, str, Callable[[int], None]]] = []
        """The messages that wait: the baseline, the sender, and how the message is handled."""

    def holds_back(
        self, data: bytes, sender: Claim | None, handle: Callable[[int], None], now: int
    ) -> bool:
        """Whether a message has to wait for its baseline; `handle` is called when that is there.
        That of an unknown sender is given up: what it had is pulled.
        """
        wanted = baseline_of(data)
        if not wanted or wanted in self._store.baselines:
            return False
        if sender is None:
            return True
        self._waiting = [*self._waiting[-WAITING + 1 :], (wanted, sender.name, handle)]
        if ("baseline", sender.name) not in self._timers:
            self._ask(sender, wanted, now)
        return True

    def _ask(self, sender: Claim, wanted: bytes, now: int) -> None:
        self._outbox.send_message(sender, BaselineWanted(wanted, self._store.context.baseline.id))
        again = now + self._timing.pull_timeout
        self._timers.set(("baseline", sender.name), again, lambda _: None)

    def on_wanted(self, message: BaselineWanted, sender: Claim) -> None:
        """Tell a member what is in a baseline, beyond the one that it has."""
        known = self._store.baselines
        if message.id not in known:
            return
        events, since = CausalContext(baseline=known[message.id]), b""
        if message.known in known:
            held = CausalContext(baseline=known[message.known])
            if events.covers(held):
                events, since = CausalContext(events.beyond(held)), message.known
        data = encode(STORE, Fragment({}, events))
        self._outbox.send_message(sender, BaselineOf(message.id, since, data))

    def on_baseline(self, message: BaselineOf, sender: str, now: int) -> None:
        """Learn a baseline, and handle the messages that waited for it."""
        known = self._store.baselines
        if message.since and message.since not in known:
            return
        self._timers.stop(("baseline", sender))
        if message.id not in known:
            events = CausalContext()
            if message.since:
                events = CausalContext(baseline=known[message.since])
            try:
                events.merge(decode_fragment(message.events).known)
            except CrdtError:
                raise Dropped("malformed") from None
            baseline = events.as_baseline()
            if baseline.id != message.id:
                raise Dropped("malformed")
            self._store.learn_baseline(baseline)
        waiting, self._waiting = self._waiting, []
        for wanted, name, handle in waiting:
            if wanted == message.id:
                handle(now)
            else:
                self._waiting.append((wanted, name, handle))
        self.look()

    def look(self) -> None:
        """Take over a baseline with more events, or make one if contexts have become long."""
        store = self._store
        latest = max(
            (store.context.baseline, *store.baselines.values()),
            key=lambda baseline: (baseline.events, baseline.id),
        )
        if latest is not store.context.baseline:
            store.stand_on(latest)
        running = [other.name for other in self._membership.others()]
        # The others make one only where the first member does not: else there would be several.
        least = WIDE if self._membership.me.name < min(running, default="\U0010ffff") else 2 * WIDE
        if store.context.width > least + len(running) + 1:
            store.stand_on(store.context.as_baseline())

    def forget(self, name: str) -> None:
        """A member is gone or runs anew."""
        self._waiting = [waiting for waiting in self._waiting if waiting[1] != name]
        self._timers.stop(("baseline", name))
