"""The receiving side of a push: merges the new writes that their writer has sent directly.

A `Push` carries a fragment with a short context. A push that needs the writer's whole causal
context is sent as a `Delta` instead, and merged like the response to a pull. Pushes may be lost,
duplicated or reordered, and pulls fetch whatever they fail to deliver.
"""

from coterie.crdt import CausalContext, Store
from coterie.crdt.core.fragment import Fragment, covered_dots
from coterie.gossip.member import Claim, replica_name
from coterie.gossip.wire.messages import Push

from .ack_server import AckServer
from .context_exchange import ContextExchange
from .context_pruner import ContextPruner
from .expected_pushes import ExpectedPushes
from .fragments import as_exhaustive, decode_fragment
from .merge_buffer import MergeBuffer, Outcome, Received
from .pull_client import PullClient
from .push_sender import PushSender
from .stability import Stability


class PushReceiver:
    """Handles `Push` messages."""

    def __init__(
        self,
        store: Store,
        *,
        merge_buffer: MergeBuffer,
        push_sender: PushSender,
        expected_pushes: ExpectedPushes,
        pull_client: PullClient,
        contexts: ContextExchange,
        pruner: ContextPruner,
        stability: Stability,
        ack_server: AckServer,
    ) -> None:
        self._store = store
        self._merge_buffer = merge_buffer
        self._push_sender = push_sender
        self._expected_pushes = expected_pushes
        self._pull_client = pull_client
        self._contexts = contexts
        self._pruner = pruner
        self._stability = stability
        self._ack_server = ack_server

    def on_push(self, push: Push, sender: Claim, now: int) -> None:
        """Merge `push`, or pull its updates if that is not possible."""
        replica = replica_name(sender.extensions)
        self._contexts.on_push(now)
        # A push without a fragment only announces updates that this member has to pull.
        if push.fragment:
            fragment = decode_fragment(self._store, push.fragment)
            # The interval between this member's own pushes depends on the whole cluster's load.
            self._push_sender.count_writes(len(fragment.entries), now)
            is_ahead = push.has_more and fragment.known.last(replica) > push.sent_through
            if is_ahead and has_earlier_updates(self._store.context, fragment, replica):
                fragment = as_exhaustive(fragment)
            outcome = self._merge_buffer.merge(Received(fragment, len(push.fragment), replica))
            if outcome is Outcome.NEEDS_FULL_CONTEXT:
                self._pull_client.schedule(sender.name, fragment.known, now, immediately=True)
        # A key that arrived ahead of other updates has an extra context until the store catches up.
        if self._store.extra_contexts:
            self._pruner.schedule(now)
        self._stability.schedule_truncation(now)
        self._expected_pushes.on_push(push, sender.name, replica, now)
        self._ack_server.on_merged(now)


def has_earlier_updates(context: CausalContext, push: Fragment, writer: str) -> bool:
    """Return whether `context` and `push` together have all updates of `writer` to the pushed keys.

    Suppose that a writer updates the keys x, y and x, pushes x with the dots 1 and 3, and is
    killed. If dot 2 could be an update of x, then x would need an extra context for good, and so
    would thousands of keys after a real burst. However, a push has all dots of each key since the
    key's previous push. A missing dot can therefore belong to x only if it precedes dot 1.
    """
    needed = 0
    ranges: list[tuple[int, int]] = []
    for _, entry, key_context in push.leaves():
        own = [
            (low, high) for name, low, high in covered_dots(entry, key_context) if name == writer
        ]
        if not own:
            return False
        ranges += own
        # A live write may be from an earlier push, unless it is the key's latest update.
        first = key_context.covered[0][1] if key_context.covered else max(own)[0]
        needed = max(needed, first)
    reached = 0
    for low, high in sorted(ranges):
        if low > needed:
            break
        if low > reached + 1 and not context.holds(writer, reached + 1, low - 1):
            return False
        reached = high
    return True
