"""Elections: of the members that want to lead, one does, as far as they see each other.

A member that wants to lead is a *candidate*: an entry of presence, so that it vanishes when the
member does. The candidate that rendezvous hashing chooses (`ownership`) claims a *term*, a time
stamp that is later than all terms it knows of. It leads when every running member has seen the
claim, and it has seen what they had written until then. So of two candidates that claim at the same
moment, each sees the other's claim before it leads, and the one with the later term gives up.

Two can lead at the same time when one of them is not seen as running: the members behind a
partition elect a leader of their own, and a process that stood still goes on until it hears of its
successor. When they meet, the greater term stays. A resource that remembers the greatest term
refuses the other one until then.

A leader is the one until it resigns, leaves, or fails, so candidates may come and go.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from coterie.crdt import CausalContext, Store
from coterie.crdt.keys import encode_key
from coterie.crdt.values import Value
from coterie.gossip.hooks import Work
from coterie.gossip.internal_maps import InternalMaps
from coterie.gossip.members.quorum import Quorum
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import MILLISECOND, SECOND

from .ownership import Ownership
from .presence import Presences

TOPIC = "\0leader "
"""The beginning of the topics of presence that have candidates; users cannot have such topics."""

REMEMBERED = 30 * 24 * 3600.0
"""Seconds for which the last term of a name is known beside the clocks. It counts only where a
clock has gone back by more than that of others can differ."""

LEAVES = "this member leaves"
"""Why a candidacy is over then."""

SETTLED = 2 * SECOND
"""How long no member may have come back before a candidate claims a term. When a partition heals,
members come back one by one, and the one that leads may be the last."""

SETTLED_MAX = 10 * SECOND
"""How long a candidate waits for that at most."""

LOOK_AGAIN = 100 * MILLISECOND
"""The time after which the members that have not confirmed a claim are asked again."""


class Term(NamedTuple):
    """The time for which a member leads. Of two terms, the greater one is the later one, and no
    term is given twice.
    """

    time: int
    """When it began, in nanoseconds since 1970, or a little later."""
    member: str
    """The name of the leader."""

    def __str__(self) -> str:
        """The term as text; texts have the same order."""
        return f"{self.time:019}/{self.member}"


class Candidacy:
    """One wish of this member to lead."""

    def __init__(
        self, name: str, *, majority: bool, notify: Callable[[], None], work: Work
    ) -> None:
        self.name = name
        self._work = work
        self.majority = majority
        self.notify = notify
        """Called when it begins to lead, and when it is over."""
        self.key = ""
        """Where presence holds its entry; empty until this member is ready."""
        self.term: Term | None = None
        """Set while this member leads, and after that."""
        self.over = ""
        """Why it is over: then it never leads again."""
        self.claimed: Term | None = None
        """The term that waits for the others to see it."""
        self.claim = CausalContext()
        """The event with which it was claimed."""
        self.waiting: dict[str, CausalContext | None] = {}
        """What is still to be seen of each member that has not confirmed the claim; None until it
        has seen that."""
        self.has_news = False
        """Whether an entry of another candidate has changed."""

    def note(self, _: bytes = b"") -> None:
        """An entry of another candidate has changed."""
        self.has_news = True
        self._work.add("elections")

    @property
    def leads(self) -> bool:
        """Whether this member leads now, as far as it knows."""
        return self.term is not None and not self.over


class Rival(NamedTuple):
    """A candidate with a term, as its entry tells it."""

    member: str
    term: Term
    leads: bool


class Elections:
    """The candidacies of one member, and the leaders that it sees."""

    def __init__(
        self,
        shared: Shared,
        store: Store,
        maps: InternalMaps,
        presences: Presences,
        ownership: Ownership,
        quorum: Quorum,
        seen: Callable[[str], CausalContext | None],
        solicit: Callable[[int], None],
    ) -> None:
        """`seen` gives what a member is known to have seen, and `solicit` asks all for that."""
        self._membership = shared.membership
        self._timers = shared.timers.scope(Elections)
        self._shared = shared
        self._store = store
        self._terms = maps.open("terms", lambda _: None)
        self._presences = presences
        self._ownership = ownership
        self._quorum = quorum
        self._seen = seen
        self._solicit = solicit
        self.candidacies: list[Candidacy] = []
        self._failed: frozenset[str] = frozenset()
        """The members that had failed when the table was looked at last."""
        self._returning = self._settled = 0
        """When the first of them came back, and when that is settled."""
        self._version = -1

    # For users.

    def leader(self, name: str) -> tuple[str, Term] | None:
        """The member that leads, as seen from here, and its term."""
        if type(name) is not str:
            raise TypeError(f"the name of a leadership is a text, not {type(name).__name__}")
        leading = [(rival.term, rival.member) for rival in self._rivals(name) if rival.leads]
        term, member = max(leading, default=(None, ""))
        return None if term is None else (member, term)

    def names(self) -> list[str]:
        """The names under which somebody leads or wants to."""
        topics = self._presences.topics()
        return [topic.removeprefix(TOPIC) for topic in topics if topic.startswith(TOPIC)]

    def candidates(self, name: str) -> list[str]:
        """The members that lead under a name or want to."""
        return [member for _, member, _, _ in self._presences.held(TOPIC + name)]

    def stand(
        self, name: str, now: int, *, majority: bool = False, notify: Callable[[], None]
    ) -> Candidacy:
        """Become a candidate. With `majority`, this member leads only while more than half of the
        expected members are present. `ValueError` for a name that cannot be carried.
        """
        encode_key(name)
        candidacy = Candidacy(name, majority=majority, notify=notify, work=self._shared.work)
        self._presences.follow(TOPIC + name, candidacy.note)
        if not self.candidacies:
            self._failed = frozenset()
        self.candidacies.append(candidacy)
        self._timers.set("election", now, self.look)
        return candidacy

    def resign(self, candidacy: Candidacy, why: str = "it resigned") -> None:
        """Let others lead."""
        if not candidacy.over:
            candidacy.over = why
            self.candidacies.remove(candidacy)
            self._presences.unfollow(TOPIC + candidacy.name, candidacy.note)
            if candidacy.key and not self._store.frozen:
                self._presences.withdraw(candidacy.key)
            candidacy.notify()

    def leave(self) -> None:
        """This member leaves: others lead at once."""
        for candidacy in list(self.candidacies):
            self.resign(candidacy, LEAVES)

    # The election.

    def settle(self, now: int) -> None:
        """Look at the candidacies that a change may concern."""
        if not self.candidacies:
            return
        new_table = self._version != self._membership.version
        if new_table:
            self._look_who_returned(now)
        self._version = self._membership.version
        for candidacy in list(self.candidacies):
            claims = candidacy.claimed is not None and candidacy.term is None
            if new_table or candidacy.has_news or claims:
                self._look_at(candidacy, now)

    def _look_who_returned(self, now: int) -> None:
        """When failed members come back, let the leader be seen before another one begins."""
        before = self._failed
        self._failed = frozenset(claim.name for claim in self._membership.failed())
        if any(other.name in before for other in self._membership.others()):
            if now > self._settled:
                self._returning = now
            self._settled = min(now + SETTLED, self._returning + SETTLED_MAX)
            self._timers.set("election", self._settled, self.look)

    def look(self, now: int) -> None:
        """Look at all candidacies, and again soon while one waits for more than a change."""
        for candidacy in list(self.candidacies):
            self._look_at(candidacy, now)
        if any(not each.key or (each.claimed and not each.term) for each in self.candidacies):
            self._timers.set("election", now + LOOK_AGAIN, self.look)
        elif now < self._settled and self.candidacies:
            self._timers.set("election", self._settled, self.look)

    def _look_at(self, candidacy: Candidacy, now: int) -> None:
        if self._store.in_batch or self._store.frozen or candidacy.over:
            if not candidacy.over:
                candidacy.note()
            return
        candidacy.has_news = False
        if not candidacy.key:
            if not self._shared.readiness.ready:
                return
            candidacy.key = self._presences.add(TOPIC + candidacy.name, "", always=True)
        rivals = list(self._rivals(candidacy.name, but=candidacy.key))
        leader = max((rival.term for rival in rivals if rival.leads), default=None)
        if candidacy.term is not None:
            if leader is not None and leader > candidacy.term:
                self.resign(candidacy, "another member leads with a later term")
            elif not self._may_lead(candidacy):
                self.resign(candidacy, "this member does not see a majority any more")
        elif candidacy.claimed is not None:
            if leader or any(rival.term < candidacy.claimed for rival in rivals):
                candidacy.claimed = None
                self._presences.replace(candidacy.key, None)
            elif self._is_confirmed(candidacy, now):
                self._presences.replace(candidacy.key, [*candidacy.claimed, True])
                candidacy.term = candidacy.claimed
                candidacy.notify()
            else:  # any datagram may tell what its sender has seen
                self._shared.work.add("elections")
        elif (
            not rivals
            and now >= self._settled
            and self._may_lead(candidacy)
            and self._is_chosen(candidacy)
        ):
            self._claim(candidacy, now)

    def _may_lead(self, candidacy: Candidacy) -> bool:
        quorum = self._quorum.view
        return not candidacy.majority or 2 * quorum.present > quorum.expected

    def _is_chosen(self, candidacy: Candidacy) -> bool:
        """Whether this is the candidate that leads when none does."""
        members = [member for _, member, _, _ in self._presences.held(TOPIC + candidacy.name)]
        first = next(each for each in self.candidacies if each.name == candidacy.name)
        best = self._ownership.best(candidacy.name, members)
        return first is candidacy and best == self._membership.me.name

    def _claim(self, candidacy: Candidacy, now: int) -> None:
        """Claim the next term, and wait until all others have seen that."""
        last = _term(self._terms.get(candidacy.name))
        time = self._store.clock.tick(last.time if last else 0)
        candidacy.claimed = term = Term(time, self._membership.me.name)
        self._terms.keep(candidacy.name, [*term], ttl=REMEMBERED)
        self._presences.replace(candidacy.key, [*term, False])
        replica = self._store.replica
        event = self._store.context.last(replica)
        candidacy.claim = CausalContext([(replica, event, event)])
        candidacy.waiting = {}
        self._timers.set("election", now, self.look)

    def _is_confirmed(self, candidacy: Candidacy, now: int) -> bool:
        """Whether every running member has seen the claim, and this one all that they had written
        before they did.
        """
        mine, confirmed = self._store.context, True
        for other in self._membership.others():
            theirs = candidacy.waiting.get(other.name)
            if theirs is None:
                seen = self._seen(other.name)
                if seen is not None and seen.covers(candidacy.claim):
                    theirs = candidacy.waiting[other.name] = seen
            if theirs is None or not mine.covers(theirs):
                confirmed = False
            else:
                candidacy.waiting[other.name] = CausalContext()
        if not confirmed and "election, asked" not in self._timers:
            self._timers.set("election, asked", now + LOOK_AGAIN, lambda _: None)
            self._solicit(now)
        return confirmed

    def _rivals(self, name: str, but: str = "") -> Iterator[Rival]:
        """The candidates that have a term, but for the one with this key."""
        for key, member, _, data in self._presences.held(TOPIC + name):
            term = _term(data) if key != but else None
            if term is not None:
                yield Rival(member, term, data[2:] == [True])


def _term(data: Value) -> Term | None:
    """A term in data of other members; None when there is none."""
    if type(data) is list and [*map(type, data[:2])] == [int, str]:
        return Term(*data[:2])
    return None
