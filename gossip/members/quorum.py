"""Quorum view: whether most members are here. Advice to applications; no member is shut down by it.

*Present* are this member and every other that is alive or suspected. A suspect counts until it
fails, for most suspicions are refuted. *Expected* is what was configured, a number of members or
their names; otherwise all members that were known here and did not leave. Failed members stay
expected for as long as they are listed (`Timing.reap_after`, a day), since a member that is cut off
cannot tell their crash from its own isolation. After that they are taken for gone: nobody could
name them any more, so nobody could say that they will not return.

A failed member whose host refuses its port is gone earlier, for its process has ended. But a
firewall that cuts a cluster in two may refuse as well, and then each side sees the other refused.
So such a member is expected until more than half of the expected ones have *answered since*: a
probe or a call that was made after it fell silent. Behind a cut, no member of the other side
answers. So a minority never drops one, however its verdicts come one after the other.

The view is *majority* when more than half of the expected members are present, and *minority* when
half or fewer are, so of two equal parts neither is the majority. It is *unknown* until it has been
one of the two for long enough, while none of the join addresses has led to a member, and after this
member left.

The view is level-triggered: only the expected members are remembered, and the present ones are
counted anew from the table each time. It is slow on purpose: it changes only when the new state has
held for `STABLE_AFTER`, so an unstable link does not make applications switch to and fro. (Pekko's
`stable-after` waits until nothing changes in the table at all, which may never happen where members
come and go.)
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from itertools import islice

from coterie.gossip.effects import QuorumChanged, QuorumState, QuorumView
from coterie.gossip.member import Member, State
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import SECOND

from .membership import MAX_MEMBERS
from .reconnect import Reconnect

STABLE_AFTER = 5 * SECOND
"""The time for which a new state must hold before users see it (Pekko: 20 s, as it then ends
processes). Longer gives fewer changes, but both sides of a partition believe for longer that they
are the majority."""

Expected = int | Collection[str] | None
"""A number of members, their names, or None: all that were known, for as long as they are listed
and did not leave."""


@dataclass(slots=True)
class Steady:
    """A state that changes only when the new one has held for `hold` nanoseconds."""

    hold: int
    state: QuorumState = "unknown"
    since: int | None = None
    """When `_next_state` was first seen; None while nothing differs from `state`."""

    _next_state: QuorumState = "unknown"

    def look(self, state: QuorumState, now: int) -> bool:
        """Take in the state as it is now; whether the one that users see changed."""
        if state == self.state:
            self.since = None
            return False
        if self.since is None or state != self._next_state:
            self._next_state, self.since = state, now
        if now - self.since < self.hold:
            return False
        self.state, self.since = state, None
        return True

    @property
    def next(self) -> int | None:
        """When to look again if nothing changes before; None if there is no need."""
        return None if self.since is None else self.since + self.hold


class Quorum:
    """The quorum view of one member, and the members that it expects."""

    def __init__(
        self,
        shared: Shared,
        reconnect: Reconnect,
        *,
        expected: Expected,
        remembered: Iterable[str],
        gone: Callable[[str], None],
    ) -> None:
        """`remembered` are the members that an earlier run knew. They are expected too, until the
        table has them, or for as long as failed members are listed. `gone` is called with a member
        whose process has ended.
        """
        self._shared = shared
        self._reconnect = reconnect
        self._work = shared.work
        self._membership = shared.membership
        timing = shared.timing
        self._timers = shared.timers.scope(Quorum)
        self._outbox = shared.outbox
        self._expected = expected if expected is None or isinstance(expected, int) else {*expected}
        self._remembered = dict.fromkeys(islice(remembered, MAX_MEMBERS))
        self._remember_for = timing.reap_after
        self._remember_until: int | None = None
        self._gone = gone
        self._look_again = timing.probe_interval
        self._silent_since: dict[str, int] = {}
        """The expected members that have failed, each with the beginning of its suspicion."""
        self._known = {self._membership.me.name: None}
        self._remembered.pop(self._membership.me.name, None)
        self._steady = Steady(STABLE_AFTER)

    @property
    def view(self) -> QuorumView:
        """The state that held for long enough, with the current counts."""
        state = self._steady.state if self._membership.me.state is not State.LEFT else "unknown"
        return QuorumView(state, *self._count(), self._missing())

    def member_changed(self, member: Member) -> None:
        """Users get an event about this member: update the expected members."""
        self._work.add("quorum")
        self._remembered.pop(member.name, None)
        self._silent_since.pop(member.name, None)
        if member.state == "failed":
            for case in self._membership.suspicions.cases(member.name)[:1]:
                self._silent_since[member.name] = case.began
        if member.state == "left":
            self._known.pop(member.name, None)
        elif member.name not in self._known and len(self._known) < MAX_MEMBERS:
            self._known[member.name] = None

    def renamed(self) -> None:
        """This member has another name; the former one was forgotten."""
        name = self._membership.me.name
        self._remembered.pop(name, None)
        self._known[name] = None
        self._work.add("quorum")

    def look(self, now: int) -> None:
        """Count the members, and tell users if the view changed."""
        if self._remembered and self._remember_until is None:
            self._remember_until = now + self._remember_for
            self._timers.set("quorum, remembered", self._remember_until, self._forget_remembered)
        if self._silent_since and self._expected is None:
            self._drop_ended(now)
        if self._steady.look(self._current(), now):
            self._outbox.effects.append(QuorumChanged(self.view))
        if self._steady.next is None:
            self._timers.stop("quorum")
        else:
            self._timers.set("quorum", self._steady.next, self.look)

    def expects(self, name: str) -> bool:
        """Whether this member is expected because this run or an earlier one knew it."""
        return name in self._known or name in self._remembered

    def forget(self, name: str) -> None:
        self._known.pop(name, None)
        self._remembered.pop(name, None)
        self._silent_since.pop(name, None)
        self._work.add("quorum")

    def _drop_ended(self, now: int) -> None:
        """Stop expecting the members whose processes have ended: their hosts refuse, and more than
        half of the expected members have answered since.
        """
        silent = sorted((since, name) for name, since in self._silent_since.items())
        ended = [(since, name) for since, name in silent if self._is_refused(name)]
        latest = self._membership.rtt.latest
        answers = sorted([latest[name] for name in self.known_names() if name in latest])
        for since, name in ended:
            answered = 1 + len(answers) - bisect_right(answers, since)
            if 2 * answered <= len(self._known) + len(self._remembered):
                # Even fewer have answered since the next one fell silent. Later there may be more.
                self._timers.set("quorum, ended", now + self._look_again, self.look)
                break
            self._known.pop(name, None)
            del self._silent_since[name]
            self._gone(name)

    def _is_refused(self, name: str) -> bool:
        claim = self._membership.get(name)
        return claim is not None and claim.refused

    def known_names(self) -> set[str]:
        """The names of the members that are expected without a configuration."""
        return self._known.keys() | self._remembered.keys()

    def _forget_remembered(self, now: int) -> None:
        self._remembered = {}
        self.look(now)

    def _current(self) -> QuorumState:
        present, expected = self._count()
        if self._shared.is_refused or (self._expected is None and not self._reconnect.has_met_all):
            return "unknown"  # there are other members, and none was reached yet
        return "majority" if 2 * present > expected else "minority"

    def _count(self) -> tuple[int, int]:
        """The numbers of present and of expected members."""
        others = self._membership.others()
        match self._expected:
            case None:
                return len(others) + 1, len(self._known) + len(self._remembered)
            case int(number):
                return len(others) + 1, number
            case names:
                me = self._membership.me.name
                present = sum(claim.name in names for claim in others) + (me in names)
                return present, len(names)

    def _missing(self) -> tuple[str, ...]:
        """The names of the expected members that are not present. When a number is expected, these
        are the ones that were known here: perhaps fewer than are missing, perhaps more.
        """
        names = self._expected
        if names is None or isinstance(names, int):
            names = self.known_names()
        present = {claim.name for claim in self._membership.others()}
        return tuple(sorted({*names} - present - {self._membership.me.name}))

    def check(self) -> None:
        assert len(self._known) <= MAX_MEMBERS, "too many members are expected"
        waits = self._steady.next is not None
        gone = self._membership.me.state is State.LEFT  # then no timer is needed
        assert gone or waits == ("quorum" in self._timers), "the view and its timer are out of step"
