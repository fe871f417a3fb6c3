"""Acknowledges updates once this member has them. `ack_client.py` sends the requests.

A request lists the required updates. If they come from many writers, it has a hash of the causal
context instead. If that hash differs here, the response acknowledges nothing, and the client
repeats the request with a list.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from coterie.crdt import CausalContext, Store
from coterie.gossip.member import Claim, replica_name
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.wire.messages import WriteAck, WriteAckRequest, encode

from .fragments import decode_fragment

REQUEST_HASH_BYTES = 8

MAX_WAITING_REQUESTS = 16
"""Maximum number of one member's requests that wait for updates. The oldest request is dropped."""

MAX_UNCOMMITTED_REQUESTS = 4096
"""Maximum number of requests that wait for the disk. Further requests are dropped."""


def context_hash(context: CausalContext) -> bytes:
    """Return the hash that stands for `context` in a request."""
    return context.fingerprint()[:REQUEST_HASH_BYTES]


class Waiting(NamedTuple):
    """A request, with its sender and the updates that it lists."""

    request: WriteAckRequest
    sender: Claim
    updates: CausalContext


class AckServer:
    """Responds to `WriteAckRequest` messages.

    Args:
        when_durable: Starts a commit, and calls its first argument when the commit has finished.
        on_member_ahead: Called with a member's name, its updates that are missing, and the time.
    """

    def __init__(
        self,
        shared: PeerContext,
        store: Store,
        when_durable: Callable[[Callable[[int], None], int], None],
        on_member_ahead: Callable[[str, CausalContext, int], None],
    ) -> None:
        self._outbox = shared.outbox
        self._store = store
        self._when_durable = when_durable
        self._on_member_ahead = on_member_ahead
        self._waiting: dict[str, deque[Waiting]] = {}
        """The requests of each member that have overtaken their updates. No queue is empty."""
        self._uncommitted = 0

    def forget(self, name: str) -> None:
        """Drop the requests of a member that is gone or has restarted."""
        self._waiting.pop(name, None)

    def on_request(self, request: WriteAckRequest, sender: Claim, now: int) -> None:
        """Respond to `request`, now or when its updates have arrived."""
        store = self._store
        updates = CausalContext()
        if request.other_dots:
            updates.merge(decode_fragment(store, request.other_dots).known)
        if request.first <= request.last:
            updates.add_span(replica_name(sender.extensions), request.first, request.last)
        if store.context.covers(updates):
            self._respond(request, sender, now)
        else:
            queue = self._waiting.setdefault(sender.name, deque(maxlen=MAX_WAITING_REQUESTS))
            queue.append(Waiting(request, sender, updates))
            self._on_member_ahead(sender.name, updates, now)

    def on_merged(self, now: int) -> None:
        """Respond to the requests whose updates have arrived."""
        for name, queue in list(self._waiting.items()):
            for _ in range(len(queue)):
                waiting = queue.popleft()
                if self._store.context.covers(waiting.updates):
                    self._respond(waiting.request, waiting.sender, now)
                else:
                    queue.append(waiting)
            if not queue:
                del self._waiting[name]

    def _respond(self, request: WriteAckRequest, sender: Claim, now: int) -> None:
        context = self._store.context
        differs = bool(request.context_hash) and request.context_hash != context_hash(context)
        seen_through = context.seen(replica_name(sender.extensions))
        frame = encode(WriteAck(request.request_id, seen_through, int(differs)))

        def on_committed(_now: int) -> None:
            self._uncommitted -= 1
            self._outbox.send(sender, frame)

        if differs or not request.needs_commit:
            self._outbox.send(sender, frame)
        elif self._uncommitted < MAX_UNCOMMITTED_REQUESTS:
            self._uncommitted += 1
            self._when_durable(on_committed, now)
