"""Lets one member decide each `add` to a replicated cache, so that only one caller wins.

If two members that both miss a key each added it, both callers would be told that they had won.
A caller therefore sends its value to the key's *arbiter*, which rendezvous hashing selects. The
arbiter writes the value if it misses the key too, and responds with the dots of the entry. The
caller waits for those dots, so that its next read or increment finds the winner's value.

The arbiter may still have a value that the caller has just deleted. The caller then receives dots
that it already knows, and repeats the request with those dots marked as obsolete.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import msgpack

from coterie.crdt import CausalContext, CrdtError, LWWMap, Store
from coterie.crdt.cache_entries import CacheEntries
from coterie.crdt.clock import MAX_TIMESTAMP
from coterie.crdt.context import Dot
from coterie.crdt.store_format import INTERNAL
from coterie.crdt.values import Value
from coterie.gossip.member import Claim
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.rpc import Responder, Rpc

from .push_pull import Replication

RPC_KIND = 10

ARBITER_PROTOCOL = 6
"""The first protocol version whose members decide the adds of other members."""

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


class Decision(NamedTuple):
    """The arbiter's response."""

    is_added: bool
    dots: Sequence[Dot]
    """The writes of the key at the arbiter."""

    @property
    def context(self) -> CausalContext:
        return CausalContext((replica, counter, counter) for replica, counter in self.dots)


class CacheAdds:
    """Sends this member's add requests, and decides those of other members.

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
        self._membership = shared.membership
        self._store = store
        self._replication = replication
        self._rpc = rpc
        self._choose = choose
        rpc.handlers[RPC_KIND] = self._on_request

    def arbiter_of(self, key: str | bytes) -> Claim | None:
        """Return the other member that decides about `key`, or None if this member decides."""
        members = {
            claim.name: claim
            for claim in self._membership.full_members()
            if claim.state.running and claim.newest >= ARBITER_PROTOCOL
        }
        name = self._choose(key if isinstance(key, str) else key.hex(), members)
        return None if name is None or name == self._membership.me.name else members[name]

    def request(
        self,
        arbiter: Claim,
        request: AddRequest,
        deadline: int,
        now: int,
        on_decision: Callable[[Decision], None],
    ) -> Callable[[], None]:
        """Send `request`, and return a function that cancels it.

        `on_decision` is called only if the arbiter decides by `deadline`.
        """

        def on_response(body: bytes | None, _now: int) -> None:
            if body and (decision := _decode_decision(body)) is not None:
                on_decision(decision)

        body = msgpack.packb(request)
        number = self._rpc.call(arbiter, RPC_KIND, body, deadline, now, on_response)
        return lambda: self._rpc.cancel(number)

    def _on_request(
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
        store.abandon_batch()
        store.open(name, LWWMap)
        if name.startswith(INTERNAL) or type(stamp) is not int or not 0 < stamp <= MAX_TIMESTAMP:
            raise ValueError("malformed add request")
        entries = CacheEntries(store, name)
        is_obsolete = {*entries.dots(key)} <= {*map(tuple, obsolete)}
        is_missing = is_obsolete or not entries.live_versions(key)
        is_added = is_missing and stamp > entries.latest_stamp(key)
        if is_added:
            store.clock.observe([stamp])
            # The caller has checked its own write limits.
            with store.unlimited():
                entries.add(key, value, ttl, stamp)
        return Decision(is_added, entries.dots(key))


def _decode_decision(body: bytes) -> Decision | None:
    try:
        is_added, dots = msgpack.unpackb(body, use_list=False)
        if all(type(name) is str and type(count) is int and count > 0 for name, count in dots):
            return Decision(is_added is True, dots)
    except MALFORMED_ERRORS:
        pass
    return None
