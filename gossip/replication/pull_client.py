"""The requesting side of a pull: chooses a member that is ahead, and requests what is missing.

One pull runs at a time. `Replication` merges every response, however late it arrives, so this
module only decides when to send the next request.
"""

from __future__ import annotations

from collections.abc import Callable

from coterie.crdt import CausalContext, Store
from coterie.gossip.member import Claim
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.transport.transport import has_transport
from coterie.gossip.wire.messages import Delta, DeltaEnd, Pull

from .flow_control import next_window
from .range_sync_client import RangeSyncClient
from .source_survey import SourceSurvey

MIN_UPDATES_FOR_SURVEY = 64
"""Number of missing updates from which it is worth a round trip to look for the nearest source. The
first pull of a process always looks.
"""


class PullClient:
    """Pulls from the members that have updates which are missing here.

    Args:
        session: Returns the next session number.
        on_complete: Called with the time when a source has sent all of its updates.
    """

    def __init__(
        self,
        shared: PeerContext,
        store: Store,
        range_sync: RangeSyncClient,
        session: Callable[[], int],
        on_complete: Callable[[int], None],
    ) -> None:
        self._membership = shared.membership
        self._rtt = shared.membership.rtt
        self._timing = shared.timing
        self._timers = shared.timers.scope(PullClient)
        self._outbox = shared.outbox
        self._transport = shared.outbox.transport
        self._store = store
        self._range_sync = range_sync
        self._next_session = session
        self._on_complete = on_complete
        self._survey = SourceSurvey(shared, store, self._pull_from)
        self._candidates: dict[str, CausalContext | None] = {}
        """Members that may have updates missing here, each with its causal context if known."""
        self._source: str | None = None
        self._sessions = range(0)
        """The sessions of the requests since the last complete response."""
        self._sent_at = 0
        self._timeouts = 0
        """Number of consecutive requests without any response."""
        self._made_progress = False
        self._is_catching_up = True
        """Whether the missing updates are too old to arrive by push, as they are after startup. If
        so, the next pull starts without a delay.
        """

    def forget(self, name: str) -> None:
        """Stop considering a member that is gone or has restarted."""
        self._candidates.pop(name, None)

    def schedule(
        self, name: str, context: CausalContext | None, now: int, *, immediately: bool = False
    ) -> None:
        """Schedule a pull, because the member `name` may have updates that are missing here."""
        self._candidates[name] = context
        self._is_catching_up |= immediately
        if self._source is None and "pull" not in self._timers and not self._survey.is_running:
            delay = 0 if self._is_catching_up else self._timing.pull_delay
            self._timers.set("pull", now + delay, self._choose_source)

    def _choose_source(self, now: int) -> None:
        """Pull the updates of the first candidate that is still ahead."""
        for name, context in [*self._candidates.items()]:
            member = self._membership.get(name)
            is_ahead = context is None or not self._store.context.covers(context)
            if member is None or not member.state.running or not is_ahead:
                del self._candidates[name]
                continue
            # The data that is arriving may contain everything that is missing.
            senders = (name, self._range_sync.server or name)
            if any(self._transport.is_arriving(sender, now) for sender in senders):
                self._timers.set("pull", now + self._timing.pull_delay, self._choose_source)
                return
            missing = 0 if context is None else self._survey.count_missing(context)
            is_large = missing >= MIN_UPDATES_FOR_SURVEY or not self._sessions.stop
            if not is_large or not self._survey.start(member, missing, now):
                self._pull_from(name, now)
            return

    def _pull_from(self, name: str, now: int, *, lossless: bool = False) -> None:
        self._candidates.pop(name, None)
        # A member with an unknown context becomes a candidate again if its next hash still differs.
        self._candidates = {
            other: context for other, context in self._candidates.items() if context is not None
        }
        member = self._membership.get(name)
        if member is None or not member.state.running:
            self._choose_source(now)
            return
        session = self._next_session()
        self._sessions = range(self._sessions.start if self._sessions else session, session + 1)
        self._source, self._sent_at = name, now
        self._made_progress = self._is_catching_up = False
        window = next_window(member, lossless=lossless)
        self._outbox.send_message(member, Pull(session, window, self._store.summary()))
        self._timers.set("pull", now + self._rtt.timeout(name, self._timeouts), self._on_timeout)

    def _on_timeout(self, now: int) -> None:
        """Pull again, unless the response is still arriving.

        Without any response, the next candidate gets its turn. The next probe makes the
        unresponsive member a candidate again.
        """
        name = self._source
        assert name is not None, "a pull has timed out, but none is running"
        if self._transport.is_arriving(name, now):
            self._timers.set("pull", now + self._rtt.timeout(name), self._on_timeout)
            return
        self._source = None
        if self._made_progress:
            self._pull_from(name, now)
            return
        self._timeouts += 1
        if self._timeouts == 1 and not self._candidates:
            self._candidates[name] = None
        self._choose_source(now)

    def on_delta(self, delta: Delta, sender: Claim, context: CausalContext, now: int) -> None:
        """Continue after `delta` has been merged. `context` is the causal context of `sender`."""
        if not delta.session:
            self._survey.on_context(sender.name, context, now)
            return
        if delta.session not in self._sessions or self._source not in (None, sender.name):
            return
        if self._survey.is_running:
            return
        if delta.session == self._sessions[-1] and self._rtt.smoothed(sender.name) is None:
            self._rtt.record_exchange(sender.name, now - self._sent_at)
        self._made_progress, self._timeouts = True, 0
        if delta.end == DeltaEnd.PARTIAL:
            # The transport retransmits the rest of a stream, so allow time for its backoff.
            timeout = self._rtt.max_timeout if has_transport(sender) else self._rtt.timeout
            self._source = sender.name
            self._timers.set("pull", now + timeout(sender.name), self._on_timeout)
            return
        self._source, self._sessions = None, range(self._sessions.stop, self._sessions.stop)
        self._timers.stop("pull")
        if delta.end == DeltaEnd.NEEDS_RANGE_SYNC:
            self._range_sync.begin(sender, now)
        elif delta.end == DeltaEnd.MORE_AVAILABLE and not has_transport(sender):
            self._pull_from(sender.name, now, lossless=True)
        else:
            if delta.end == DeltaEnd.DONE:
                self._on_complete(now)
            self._choose_source(now)
