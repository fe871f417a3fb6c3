"""`node.leadership(name)`: one of the members that ask for it leads, and does what only one should.

It is advice, and no lock: see `gossip/coordination/elections.py` for when two can lead. A resource
that remembers the greatest term can refuse the others.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import trio

from coterie.gossip.coordination import elections
from coterie.gossip.coordination.elections import LEAVES, Candidacy
from coterie.node.coordination.handles import HandleRuntime, HasRuntime, runtime_of
from coterie.node.driver import clock
from coterie.node.errors import LeadershipLost, NodeClosed
from coterie.node.node_lock import forked_error


class Term(elections.Term):
    """The time for which this member leads: `time` and `member`. Of two terms, the greater is the
    later one, and as texts (`str`) they have the same order. No term is given twice.
    """

    def __init__(self, *_: object) -> None:
        self._lost = False
        self._process = os.getpid()

    @property
    def lost(self) -> bool:
        """Whether this member does not lead any more. `ForkedError` in a forked process, which does
        not hear of that.
        """
        if self._process != os.getpid():
            raise forked_error()
        return self._lost

    def lose(self) -> None:
        """This member does not lead any more."""
        self._lost = True

    def check(self) -> None:
        """`LeadershipLost` when this member does not lead any more."""
        if self.lost:
            raise LeadershipLost(f"{self.member!r} does not lead any more", remedy="run again")


class Candidate:
    """One wish of a member to lead, in the thread of its node."""

    def __init__(
        self,
        node: HasRuntime[HandleRuntime],
        name: str,
        *,
        majority: bool,
        lost: Callable[[], None] = lambda: None,
        changed: Callable[[], None] = lambda: None,
    ) -> None:
        """`lost` is called when another member leads, before `resign` was called; `changed` when
        this one begins to lead, and when that is over.
        """
        self._runtime = runtime = runtime_of(node)
        expected = runtime.config.expected
        if majority and (expected is None or isinstance(expected, int)):
            raise ValueError(
                "leadership in a majority needs the names of all members in the setting `expected`:"
                " a number would count members that came since"
            )
        if type(name) is not str:
            raise TypeError(f"the name of a leadership is a text, not {type(name).__name__}")
        self.majority = majority
        self.released = False
        """Whether it was to `resign`."""
        self._lost, self._changed = lost, changed
        self._news = trio.Event()
        self._term: Term | None = None
        stand = runtime.active_peer().elections.stand
        self._candidacy: Candidacy = runtime.apply(
            stand, name, clock(), majority=majority, notify=self._notify
        )

    async def elected(self) -> Term:
        """The term, when this member leads. `NodeClosed` when its node leaves before."""
        while True:
            candidacy, news = self._candidacy, self._news
            if candidacy.over:
                raise NodeClosed("the node leaves", remedy="another node")
            if candidacy.term is not None:
                self._term = Term(*candidacy.term)
                return self._term
            await news.wait()

    def resign(self) -> None:
        """Let others lead, or wish for it no longer."""
        self.released = True
        self._lost = lambda: None
        with suppress(NodeClosed):  # then others lead already
            self._runtime.apply(self._runtime.active_peer().elections.resign, self._candidacy)

    @property
    def term(self) -> elections.Term | None:
        """The term, while this member leads."""
        return self._candidacy.term if self._candidacy.leads else None

    @property
    def why(self) -> str:
        """Why it is over; empty until then."""
        return self._candidacy.over

    def _notify(self) -> None:
        soon = self._runtime.lock.call_soon  # another thread may have changed the member table
        news, self._news = self._news, trio.Event()
        soon(news.set)
        soon(self._changed)
        if self._candidacy.over and self._term is not None:
            self._term.lose()
            soon(lambda: self._lost())  # noqa: PLW0108  # `resign` may come before


def lost_error(name: str, why: str) -> LeadershipLost:
    """The error that ends the block of a former leader."""
    remedy = "" if why == LEAVES else "enter it again"
    return LeadershipLost(f"the leadership {name!r} is lost", why=why, remedy=remedy)


@asynccontextmanager
async def leadership(
    node: HasRuntime[HandleRuntime], name: str, *, majority: bool
) -> AsyncIterator[Term]:
    """Lead within the block, under trio."""
    term: Term | None = None
    with trio.CancelScope() as scope:
        candidate = Candidate(node, name, majority=majority, lost=scope.cancel)
        try:
            yield (term := await candidate.elected())
        finally:
            lost = term is not None and term.lost
            candidate.resign()
    if lost:  # also when the block has ended all the same
        raise lost_error(name, candidate.why)
