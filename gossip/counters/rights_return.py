"""Gives inherited rights back to the member that has returned with its data directory.

Suppose that the heir B simply transfers 30 rights to A, and crashes after the push but before the
commit. If B restarts in a partition, both can spend the 30. Delaying the push is not enough,
because A can pull any write. A return therefore has three steps:

1. B asks A to confirm its directory, which A does once it is ready and is not a clone.
2. B promises the rights in its row of the counter. Now neither member can spend them.
3. Once the promise is committed, B completes the transfer.

After a crash, B's heir finds the promise and writes the same totals, so A gets the rights once.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from coterie.crdt import BoundedCounter
from coterie.gossip.identity import directory_id
from coterie.gossip.member import Claim, replica_name
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.rpc import Rpc
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.rpc_kinds import RpcKind

CONFIRMATION_TIMEOUT_NS = 5 * SECOND
"""How long an heir waits for a confirmation before it asks again."""


class RightsReturn:
    """Returns the rights that this process holds on loan (`crdt/types/loans.py`).

    This class identifies counters by their key prefixes.

    Args:
        revisit: Schedules calls of `complete_transfers` and `visit` for a counter.
        when_saved: Calls its argument once all changes so far are on disk.
    """

    def __init__(
        self,
        shared: PeerContext,
        rpc: Rpc,
        revisit: Callable[[bytes], None],
        when_saved: Callable[[Callable[[int], None], int], None],
    ) -> None:
        self._membership = shared.membership
        self._rpc = rpc
        self._revisit = revisit
        self._when_saved = when_saved
        self._lent: dict[str, dict[bytes, None]] = {}
        """The counters that wait for the confirmation of each owner."""
        self._should_ask = False
        """Whether an owner in `_lent` may be running without having been asked."""
        self._asking: set[str] = set()
        """The replicas whose confirmation is awaited."""
        self._confirmed: dict[bytes, dict[str, str]] = {}
        """For each counter, the replicas that have just confirmed, by owner."""
        self._uncommitted: set[bytes] = set()
        """The counters with promises that may not be on disk. They get no further promise."""

    @property
    def is_busy(self) -> bool:
        """Whether a promise awaits its commit."""
        return bool(self._uncommitted)

    def on_member_changed(self) -> bool:
        """Return whether `ask_owners` must be called, because an owner may have returned."""
        self._should_ask = bool(self._lent)
        return self._should_ask

    def complete_transfers(self, counter: BoundedCounter) -> None:
        """Keep the promises in `counter` if they are committed."""
        if counter._prefix not in self._uncommitted:
            counter._keep_promises(counter.replica)

    def visit(self, counter: BoundedCounter, now: int, *, is_leaving: bool) -> None:
        """Promise the loans in `counter` whose owners have confirmed, and track the others."""
        prefix = counter._prefix
        if prefix in self._uncommitted:
            return
        recipients = self._confirmed.pop(prefix, None)
        if is_leaving:
            return
        if recipients and counter._promise_loans(recipients):
            self._uncommitted.add(prefix)
            self._when_saved(partial(self._on_committed, prefix), now)
        self._track_loans(counter)

    def _track_loans(self, counter: BoundedCounter) -> None:
        prefix = counter._prefix
        known = [owner for owner, prefixes in self._lent.items() if prefix in prefixes]
        debts = dict(counter._debts(counter.replica, known))
        for owner in known:
            if owner not in debts:
                del self._lent[owner][prefix]
                if not self._lent[owner]:
                    del self._lent[owner]
        for owner in debts:
            self._should_ask |= owner not in self._lent
            self._lent.setdefault(owner, {})[prefix] = None

    def _on_committed(self, prefix: bytes, _: int) -> None:
        self._uncommitted.discard(prefix)
        self._revisit(prefix)

    def ask_owners(self, now: int) -> None:
        """Request a confirmation from each running member whose rights this process holds."""
        if not self._should_ask:
            return
        self._should_ask = False
        deadline = now + CONFIRMATION_TIMEOUT_NS
        for member in self._membership.full_members():
            owner = directory_id(member.key)
            replica = replica_name(member.extensions)
            if owner not in self._lent or replica in self._asking or not self._is_unique(member):
                continue
            self._asking.add(replica)
            on_response = partial(self._on_response, member)
            if member.name == self._membership.me.name:
                handler = self._rpc.handlers[RpcKind.RIGHTS_RETURN]
                handler(member, b"", deadline, on_response, now)
            else:
                self._rpc.call(member, RpcKind.RIGHTS_RETURN, b"", deadline, now, on_response)

    def _on_response(self, member: Claim, body: bytes | None, now: int) -> None:
        owner = directory_id(member.key)
        replica = replica_name(member.extensions)
        self._asking.discard(replica)
        if body == owner.encode() and self._is_unique(member):
            for prefix in self._lent.pop(owner, ()):
                self._confirmed.setdefault(prefix, {})[owner] = replica
                self._revisit(prefix)
        elif not body:
            # The request has timed out. In any other case, the member table is about to change.
            self._should_ask = True
            self.ask_owners(now)

    def _is_unique(self, member: Claim) -> bool:
        """Return whether `member` is the only running process with its key."""
        running = [other for other in self._membership.full_members() if other.key == member.key]
        replicas = {replica_name(other.extensions) for other in running}
        return replicas == {replica_name(member.extensions)}
