"""The receiving side of a push: merges the new writes that their writer has sent directly.

A `Push` carries a fragment with a short context. A push that needs the writer's whole causal
context is sent as a `Delta` instead, and merged like the response to a pull. Pushes may be lost,
duplicated or reordered, and pulls fetch whatever they fail to deliver.
"""

from __future__ import annotations

from coterie.crdt import Store
from coterie.gossip.member import Claim, replica_name
from coterie.gossip.wire.messages import (
    Push,
)

from .ack_server import AckServer
from .context_exchange import ContextExchange
from .context_pruner import ContextPruner
from .expected_pushes import ExpectedPushes
from .fragments import decode_fragment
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
            outcome = self._merge_buffer.merge(Received(fragment, len(push.fragment), replica))
            if outcome is Outcome.NEEDS_FULL_CONTEXT:
                self._pull_client.schedule(sender.name, fragment.known, now, immediately=True)
        # A key that arrived ahead of other updates has an extra context until the store catches up.
        if self._store.extra_contexts:
            self._pruner.schedule(now)
        self._stability.schedule_truncation(now)
        self._expected_pushes.on_push(push, sender.name, replica, now)
        self._ack_server.on_merged(now)
