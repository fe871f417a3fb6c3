"""The RPCs of sharded maps: request types, encoding, and dispatch to the handlers.

A request is a msgpack array that starts with its type, and a response is an array too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from enum import IntEnum
from typing import Any

import msgpack

from coterie.crdt import CrdtError
from coterie.gossip.member import SHARDING_PROTOCOL, Claim
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.rpc import Responder, Rpc
from coterie.gossip.timing import MILLISECOND

from .placement import Placement

SHARD_RPC_KIND = 2
"""The RPC kind of all sharding requests."""

MIN_HEDGE_DELAY_NS = 120 * MILLISECOND
"""Minimum time to wait for a response before also trying the next member. It is also the interval
at which a waiting request checks for changes in the placement.
"""

MALFORMED_ERRORS = ValueError, TypeError, KeyError, IndexError, AttributeError, CrdtError
"""The exceptions that handling a malformed message can raise."""


class RequestType(IntEnum):
    """The request types. The numbers are part of the wire format; 0.3.0 knows those up to 7."""

    COMPARE_CONTEXTS = 1
    """Compare the receiver's replicas with the enclosed causal contexts."""
    FETCH = 2
    """Return the data that the sender is missing."""
    PUSH = 3
    """Merge the enclosed data, which the receiver is missing."""
    PUT = 4
    """Execute a write."""
    REPLICATE = 5
    """Store a write that the sender has executed."""
    READ = 6
    """Return the entries of the given keys."""
    LIST = 7
    """Return the entries of a map in the given shards."""
    COMPARE_HASHES = 8
    """Return the causal contexts that differ from the enclosed hashes."""


Respond = Callable[[list[Any], int], None]
"""Sends a response. The second argument is the current time."""

ResponseCallback = Callable[[list[Any] | None, int], None]
"""Receives a response, or None if it is missing or malformed, and the current time."""

Cancel = Callable[[int], None]
"""Ends a read or a write at the given time, unless it has finished already."""

RequestHandler = Callable[[Claim, list[Any], int, Respond, int], None]
"""Receives the caller, the arguments, the caller's deadline, a `Respond` and the current time."""


class ShardRequests:
    """Sends sharding requests to participants, and dispatches incoming requests."""

    def __init__(
        self, shared: PeerContext, placement: Placement, rpc: Rpc, drops: Counter[str]
    ) -> None:
        self._membership = shared.membership
        self._placement = placement
        self._rpc = rpc
        self._drops = drops
        self.handlers: dict[int, RequestHandler] = {}
        """The handler for each request type."""
        rpc.handlers[SHARD_RPC_KIND] = self._on_request

    def is_old_release(self, name: str) -> bool:
        """Return whether the participant `name` runs 0.3.0, which rejects additional arguments."""
        claim = self._placement.running.get(name)
        return claim is not None and claim.newest < SHARDING_PROTOCOL

    def hedge_delay(self, name: str) -> int:
        """Return how long to wait for the member `name` before also trying the next member."""
        return max(MIN_HEDGE_DELAY_NS, self._membership.rtt.timeout(name))

    def send(
        self,
        name: str,
        request: list[Any],
        deadline: int,
        on_response: ResponseCallback,
        now: int,
        latest: int = 0,
    ) -> int:
        """Send `request` to the participant `name`, and return a number for `cancel`.

        If `name` is this member, the request has no timeout, and `on_response` may be called before
        this method returns. See `Rpc.call` for `latest`.
        """
        if name == self._membership.me.name:
            self.handlers[request[0]](self._membership.me, request[1:], deadline, on_response, now)
            return 0
        recipient = self._placement.running.get(name)
        if recipient is None:
            on_response(None, now)
            return 0

        def on_body(body: bytes | None, now: int) -> None:
            try:
                on_response(None if body is None else _unpack_list(body), now)
            except MALFORMED_ERRORS:
                self._drops["malformed"] += 1
                on_response(None, now)

        body = msgpack.packb(request)
        return self._rpc.call(recipient, SHARD_RPC_KIND, body, deadline, now, on_body, latest)

    def cancel(self, number: int) -> None:
        """Stop retransmitting the request `number`, and ignore its response."""
        self._rpc.cancel(number)

    def is_progressing(self, number: int, now: int) -> bool:
        """Return whether the request `number` or its response is large and in transit."""
        return self._rpc.is_progressing(number, now)

    def pending_numbers(self) -> set[int]:
        """Return the numbers of this member's requests that have no response yet."""
        return self._rpc.pending_numbers()

    def discard_cached_entries(self) -> None:
        """Discard the cached responses that contain entries. Their requests can be repeated."""
        types = RequestType.FETCH, RequestType.READ, RequestType.LIST
        # The type follows the one-byte header of the array.
        self._rpc.forget_responses(SHARD_RPC_KIND, lambda head: any(b in types for b in head[1:]))

    def _on_request(
        self, caller: Claim, body: bytes, deadline: int, send_body: Responder, now: int
    ) -> None:
        def respond(response: list[Any], now: int) -> None:
            send_body(msgpack.packb(response), now)

        try:
            request_type, *arguments = _unpack_list(body)
            self.handlers[request_type](caller, arguments, deadline, respond, now)
        except MALFORMED_ERRORS:
            self._drops["malformed"] += 1


def _unpack_list(body: bytes) -> list[Any]:
    found = msgpack.unpackb(body)
    if type(found) is not list:
        raise ValueError("expected an array")
    return found
