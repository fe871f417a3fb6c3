"""`node.leadership(name)`: leader election among the members that are candidates for `name`.

Leadership is advisory and is not a lock; `gossip/coordination/elections.py` explains when there can
be two leaders. A resource can use the term as a fencing token, by rejecting any term lower than the
highest that it has seen.
"""

import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import trio

from coterie.gossip.coordination import elections
from coterie.gossip.coordination.elections import LEAVING_REASON, Candidacy
from coterie.node.concurrency.node_lock import forked_error
from coterie.node.coordination.handles import HandleRuntime, HasRuntime, runtime_of
from coterie.node.errors import LeadershipLost, NodeClosed
from coterie.node.peer_clock import clock


class Term(elections.Term):
    """A period of leadership, identified by its `time` and its `member`.

    Terms are unique. A later term compares greater, and so does its `str`.
    """

    def __init__(self, *_: object) -> None:
        self._lost = False
        self._pid = os.getpid()

    @property
    def lost(self) -> bool:
        """Whether this member has stopped being the leader.

        Raises `ForkedError` in a forked child, which would never be notified.
        """
        if self._pid != os.getpid():
            raise forked_error()
        return self._lost

    def lose(self) -> None:
        """Mark the term as over."""
        self._lost = True

    def check(self) -> None:
        """Raise `LeadershipLost` if this member is no longer the leader."""
        if self.lost:
            raise LeadershipLost(
                f"{self.member!r} is no longer the leader", remedy="enter the election again"
            )


class Candidate:
    """A member's candidacy in an election. Use it only in the node's thread.

    Args:
        lost: Called if leadership is lost before `resign` is called.
        changed: Called when this member is elected, and when the candidacy ends.
    """

    def __init__(
        self,
        node: HasRuntime[HandleRuntime],
        name: str,
        *,
        majority: bool,
        lost: Callable[[], None] = lambda: None,
        changed: Callable[[], None] = lambda: None,
    ) -> None:
        runtime = runtime_of(node)
        self._runtime = runtime
        expected = runtime.config.expected
        if majority and (expected is None or isinstance(expected, int)):
            raise ValueError(
                "majority leadership needs the names of all members in the setting `expected`:"
                " a number would also count members that joined later"
            )
        if type(name) is not str:
            raise TypeError(f"the election name must be a str, got {type(name).__name__}")
        self.majority = majority
        self._on_lost = lost
        self._on_changed = changed
        self._updated = trio.Event()
        self._term: Term | None = None
        campaign = runtime.active_peer().components.elections.campaign
        self._candidacy: Candidacy = runtime.apply(
            campaign, name, clock(), majority=majority, notify=self._on_update
        )

    async def elected(self) -> Term:
        """Wait to be elected, and return the term. Raises `NodeClosed` if the node leaves first."""
        while True:
            updated = self._updated
            if self._candidacy.end_reason:
                raise NodeClosed("the node is leaving", remedy="use another node")
            if self._candidacy.term is not None:
                self._term = Term(*self._candidacy.term)
                return self._term
            await updated.wait()

    def resign(self) -> None:
        """Step down as leader, or withdraw from the election."""
        self._on_lost = lambda: None
        # A node that has left has already given up its leadership.
        with suppress(NodeClosed):
            elections = self._runtime.active_peer().components.elections
            self._runtime.apply(elections.resign, self._candidacy)

    @property
    def term(self) -> elections.Term | None:
        """The current term if this member is the leader, and otherwise None."""
        return self._candidacy.term if self._candidacy.is_leader else None

    @property
    def end_reason(self) -> str:
        """The reason why the candidacy ended, or an empty string until it has."""
        return self._candidacy.end_reason

    def _on_update(self) -> None:
        # This can run in any thread that changes the member table, so defer the callbacks to the
        # node's thread.
        call_soon = self._runtime.lock.call_soon
        updated, self._updated = self._updated, trio.Event()
        call_soon(updated.set)
        call_soon(self._on_changed)
        if self._candidacy.end_reason and self._term is not None:
            self._term.lose()
            call_soon(lambda: self._on_lost())  # noqa: PLW0108  # `resign` may replace it first


def lost_error(name: str, why: str) -> LeadershipLost:
    """Return the error that ends the block of a former leader."""
    remedy = "" if why == LEAVING_REASON else "enter it again"
    return LeadershipLost(f"the leadership {name!r} is lost", why=why, remedy=remedy)


@asynccontextmanager
async def leadership(
    node: HasRuntime[HandleRuntime], name: str, *, majority: bool
) -> AsyncIterator[Term]:
    """Run the block as the leader, under trio."""
    await trio.lowlevel.checkpoint()
    term: Term | None = None
    with trio.CancelScope() as scope:
        candidate = Candidate(node, name, majority=majority, lost=scope.cancel)
        try:
            yield (term := await candidate.elected())
        finally:
            is_lost = term is not None and term.lost
            candidate.resign()
    # Raise even if the block finished before the cancellation arrived.
    if is_lost:
        raise lost_error(name, candidate.end_reason)
