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
from coterie.node.coordination.handles import OfNode
from coterie.node.driver import clock
from coterie.node.errors import LeadershipLost, NodeClosed
from coterie.node.node_lock import forked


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
            raise forked()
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
        node: OfNode,
        name: str,
        *,
        majority: bool,
        lost: Callable[[], None] = lambda: None,
        changed: Callable[[], None] = lambda: None,
    ) -> None:
        """`lost` is called when another member leads, before `resign` was called; `changed` when
        this one begins to lead, and when that is over.
        """
        if majority and (node.config.expected is None or isinstance(node.config.expected, int)):
            raise ValueError(
                "leadership in a majority needs the names of all members in the setting `expected`:"
                " a number would count members that came since"
            )
        if type(name) is not str:
            raise TypeError(f"the name of a leadership is a text, not {type(name).__name__}")
        self._node = node
        self.majority = majority
        self.released = False
        """Whether it was to `resign`."""
        self._lost, self._changed = lost, changed
        self._news = trio.Event()
        self._term: Term | None = None
        stand = node._active().elections.stand
        self._candidacy: Candidacy = node._do(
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
            self._node._do(self._node._active().elections.resign, self._candidacy)

    @property
    def term(self) -> elections.Term | None:
        """The term, while this member leads."""
        return self._candidacy.term if self._candidacy.leads else None

    @property
    def why(self) -> str:
        """Why it is over; empty until then."""
        return self._candidacy.over

    def _notify(self) -> None:
        soon = self._node._door.soon  # another thread may have changed the member table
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
async def leadership(node: OfNode, name: str, *, majority: bool) -> AsyncIterator[Term]:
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
