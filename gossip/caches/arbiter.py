"""Lets one member order the adds and increments of each key of a replicated cache.

If two members that both miss a key each added it, both callers would be told that they had won.
A caller therefore sends its value to the key's arbiter, which rendezvous hashing selects. The
arbiter writes the value if it misses the key too, and responds with the dots of the entry. The
caller waits for those dots, so that its next read or increment finds the winner's value.

The arbiter may still have a value that the caller has just deleted. The caller then receives dots
that it already knows, and repeats the request with those dots marked as obsolete.

An entry's number is its base value plus the total of each member's increments.
Two members that increment at the same time would both return the same number. A caller that waits
therefore has the arbiter store its new total first, and returns the sum that the arbiter sees. The
request has the total instead of the increment, so the caller can store the same total without
knowing whether the arbiter did.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgpack

from coterie.crdt import CausalContext, CrdtError, LWWMap, Store
from coterie.crdt.core.clock import MAX_TIMESTAMP
from coterie.crdt.core.context import Dot
from coterie.crdt.core.values import Value
from coterie.crdt.store.formats import INTERNAL
from coterie.gossip.caches.entries import CacheEntries, Total
from coterie.gossip.member import Claim
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.replication.replication import Replication
from coterie.gossip.rpc import Responder, Rpc
from coterie.gossip.wire.rpc_kinds import RpcKind

MALFORMED_ERRORS = (ValueError, TypeError, OverflowError, CrdtError, msgpack.UnpackException)


class AddRequest(NamedTuple):
    """A request to set `key` in the cache `name` if the key is missing."""

    name: str
    key: str | bytes
    value: Value
    ttl: float | None
    stamp: int
    """The caller's timestamp. A request that arrives late cannot undo the caller's next write."""
    obsolete: Sequence[Dot] = ()
    """Writes of the key that the caller knows to be deleted or expired."""


class IncrementRequest(NamedTuple):
    """A request to store a new `total` for `key`. The response is the key's value, or None."""

    name: str
    key: str | bytes
    total: Total


class Decision(NamedTuple):
    """The response to an `AddRequest`."""

    is_added: bool
    dots: Sequence[Dot]
    """The writes of the key at the arbiter."""

    @property
    def context(self) -> CausalContext:
        return CausalContext((replica, counter, counter) for replica, counter in self.dots)


class CacheArbiter:
    """Sends this member's requests, and decides those of other members.

    Args:
        choose: Returns the name with the highest rendezvous score for a key.
    """

    def __init__(
        self,
        shared: PeerContext,
        store: Store,
        replication: Replication,
        rpc: Rpc,
        choose: Callable[[Value, Iterable[str]], str | None],
    ) -> None:
        self._shared = shared
        self._membership = shared.membership
        self._store = store
        self._replication = replication
        self._rpc = rpc
        self._choose = choose
        rpc.handlers[RpcKind.CACHE_ADD] = self._on_add
        rpc.handlers[RpcKind.CACHE_INCREMENT] = self._on_increment

    def arbiter_of(self, key: str | bytes) -> Claim | None:
        """Return the other member that decides about `key`, or None if this member decides."""
        members = {c.name: c for c in self._membership.full_members() if c.state.running}
        name = self._choose(key if isinstance(key, str) else key.hex(), members)
        return None if name is None or name == self._membership.me.name else members[name]

    def request(
        self,
        arbiter: Claim,
        request: AddRequest | IncrementRequest,
        deadline: int,
        now: int,
        on_decision: Callable[[Any], None],
    ) -> Callable[[], None]:
        """Send `request`, and return a function that cancels it.

        If the arbiter responds by `deadline`, `on_decision` receives the `Decision` of an add, or
        the sum after an increment. The sum is None if the arbiter declines the increment, whereas a
        declined add causes no call.
        """

        def on_response(body: bytes | None, _now: int) -> None:
            if body and kind == RpcKind.CACHE_INCREMENT:
                on_decision(_decode_sum(body))
            elif body and (decision := _decode_decision(body)) is not None:
                on_decision(decision)

        kind = RpcKind.CACHE_ADD if isinstance(request, AddRequest) else RpcKind.CACHE_INCREMENT
        number = self._rpc.call(arbiter, kind, msgpack.packb(request), deadline, now, on_response)
        return lambda: self._rpc.cancel(number)

    def _on_add(
        self, caller: Claim, body: bytes, _deadline: int, respond: Responder, now: int
    ) -> None:
        try:
            decision = self._decide(AddRequest(*msgpack.unpackb(body)))
        except MALFORMED_ERRORS:
            respond(b"", now)
            return
        self._replication.flush(now)
        # A push skips a congested caller, and the caller may have missed an older push.
        self._replication.resend(decision.context, [caller.name], only_congested=decision.is_added)
        respond(msgpack.packb(decision), now)

    def _decide(self, request: AddRequest) -> Decision:
        """Apply `request` if the key is missing. Raise one of `MALFORMED_ERRORS` to decline."""
        name, key, value, ttl, stamp, obsolete = request
        store = self._store
        entries = self._open(name, stamp)
        is_obsolete = set(entries.dots(key)) <= set(map(tuple, obsolete))
        is_missing = is_obsolete or not entries.live_versions(key)
        is_added = is_missing and stamp > entries.latest_stamp(key)
        if is_added:
            store.clock.observe([stamp])
            # The caller has checked its own write limits.
            with store.unlimited():
                entries.add(key, value, ttl, stamp)
        return Decision(is_added, entries.dots(key))

    def _on_increment(
        self, _caller: Claim, body: bytes, _deadline: int, respond: Responder, now: int
    ) -> None:
        response = msgpack.packb(None)
        with suppress(*MALFORMED_ERRORS):
            name, key, fields = msgpack.unpackb(body)
            total = Total(*fields)
            # A starting member may lack the totals of other members.
            if list(map(type, total)) == [bytes, str, int, int] and self._shared.has_caught_up:
                with self._store.unlimited():
                    response = msgpack.packb(self._open(name, total.stamp).put_total(key, total))
        self._replication.flush(now)
        respond(response, now)

    def _open(self, name: str, stamp: int) -> CacheEntries:
        """Return the cache for a request, or raise one of `MALFORMED_ERRORS`."""
        # If the application is suspended inside a batch, the arbiter's write must not join it.
        self._store.abort_and_close_batch()
        self._store.open(name, LWWMap)
        if name.startswith(INTERNAL) or type(stamp) is not int or not 0 < stamp <= MAX_TIMESTAMP:
            raise ValueError("malformed cache request")
        return CacheEntries(self._store, name)


def _decode_sum(body: bytes) -> int | None:
    with suppress(*MALFORMED_ERRORS):
        if type(value := msgpack.unpackb(body)) is int:
            return value
    return None


def _decode_decision(body: bytes) -> Decision | None:
    try:
        is_added, dots = msgpack.unpackb(body, use_list=False)
        if all(type(name) is str and type(count) is int and count > 0 for name, count in dots):
            return Decision(is_added is True, dots)
    except MALFORMED_ERRORS:
        pass
    return None
