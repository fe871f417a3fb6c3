"""Tells lost updates from updates that are still on their way, so that only the former are pulled.

While members write, some member is always ahead of this member. Pulling the difference would fetch
it twice, and would add most to the load of a member that is already slow.

Each push states the counter up to which the writer has finished pushing (`sent_through`), and
whether further pushes are queued (`has_more`). Suppose that a push has `sent_through` 7, and that
this member lacks the writer's updates 5 and 9. Update 5 will not come by push, and is pulled.
Update 9 is expected for a limited time, and `PullClient` postpones a pull that would fetch only
expected updates.
"""

from typing import NamedTuple

from coterie.crdt import CausalContext, Store
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.wire.messages import Push

from .lag import LagMonitor
from .pull_client import PullClient

STREAM_TIMEOUT_PULL_DELAYS = 20
"""How long to wait for a push that its sender has announced, in units of `Timing.pull_delay`."""


class Stream(NamedTuple):
    """The state of one writer's pushes, as of its latest push."""

    sender: str
    sent_through: int
    """The writer's later updates are expected by push. A missing earlier update was lost."""
    expires_at: int
    """When this member stops expecting the later updates, unless another push arrives."""


class ExpectedPushes:
    """Schedules a pull from each member that is ahead, unless pushes will close the gap."""

    def __init__(
        self, shared: PeerContext, store: Store, pull_client: PullClient, lag: LagMonitor
    ) -> None:
        self._timing = shared.timing
        self._store = store
        self._pull_client = pull_client
        self._lag = lag
        self._streams: dict[str, Stream] = {}
        """The stream of each listed member that has pushed, by its replica."""
        pull_client.is_expected = self._is_expected

    def forget(self, name: str) -> None:
        """Stop expecting pushes from a member that is gone or has restarted."""
        streams = self._streams.items()
        self._streams = {replica: stream for replica, stream in streams if stream.sender != name}

    def on_push(self, push: Push, sender: str, replica: str, now: int) -> None:
        """Record `push` after the attempt to merge it, and pull any earlier missing update."""
        latest = self._streams.get(replica)
        # Ignore a reordered push. A `sent_through` of 0 instead marks an urgent push, which the
        # writer has sent ahead of its stream.
        if latest is not None and 0 < push.sent_through < latest.sent_through:
            # The message that overtook this push may have cancelled the rest of the stream.
            return
        timeout = self._timing.pull_delay * (STREAM_TIMEOUT_PULL_DELAYS if push.has_more else 1)
        self._streams[replica] = Stream(sender, push.sent_through, now + timeout)
        if self._store.context.seen(replica) < push.sent_through:
            sent = CausalContext([(replica, 1, push.sent_through)])
            self._pull_client.schedule(sender, sent, now)
            self._lag.on_announced(sender, sent, now)

    def on_member_ahead(self, name: str, context: CausalContext, now: int) -> None:
        """Handle the `context` of the member `name`, which has updates that are missing here."""
        self._pull_client.schedule(name, context, now)
        self._lag.on_announced(name, context, now)

    def _is_expected(self, context: CausalContext | None, now: int) -> bool:
        """Return whether pushes will deliver what is missing of `context`, which may be unknown."""
        if context is None:
            return any(now < stream.expires_at for stream in self._streams.values())
        for replica, low, _ in context.beyond(self._store.context):
            stream = self._streams.get(replica)
            if stream is None or low <= stream.sent_through or now >= stream.expires_at:
                return False
        return True
