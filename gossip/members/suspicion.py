"""Suspicions: the accusers of each suspect, its time to refute, and how each suspicion ended.

The more members accuse a suspect, the less time it has (`Suspicion.deadline`). That time depends on
the accusers and on the size of the cluster, so it is computed again when the timer fires. It starts
anew if the silence may be our own: this process stood still, or it is behind with its work and the
refutation may lie unread in its socket. The latest cases are kept, so that users can ask why a
member was suspected.

Reference: "Lifeguard" (2018), section IV.B (dynamic suspicion time-outs). Two rules are ours: a
witness, which probed a member for another and got no answer, is an accuser at once; and refusals by
the suspect's host shorten the time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from coterie.gossip.local_health import Health
from coterie.gossip.member import Claim, State
from coterie.gossip.timers import TimerScope
from coterie.gossip.timing import Timing

CASES_MAX = 256
"""The most ended cases that are kept; the oldest is dropped beyond that."""

_OUTCOMES = dict(zip(State, ("refuted", "refuted", "failed", "left"), strict=True))
"""How a suspicion ended, by the state in the next claim. A new suspicion means that the member had
refuted in between."""


class Suspicion:
    """The suspicion of one member in one incarnation."""

    def __init__(self, claim: Claim, began: int, rtt: float | None, health: int) -> None:
        """`rtt` and `health` are the round trip and our own health at that time, for the `Case`."""
        self.incarnation = claim.incarnation
        self.began = began
        self.rtt = rtt
        self.health = health
        self.is_over = False
        """Whether the system of our machine has said that the suspect's process ended."""
        self.verdict: Claim | None = None
        """The latest claim that the suspect has failed, by a member that is not believed alone."""
        self.accusers: dict[str, Claim] = {}
        """The accusations, by accuser."""
        self.add_accusation(claim)

    def add_accusation(self, claim: Claim) -> bool:
        """Add an accusation. False if it is not new: the same accuser, and no refusal that we did
        not know of.
        """
        known = self.accusers.get(claim.accuser)
        if known is not None and known.refused >= claim.refused:
            return False
        self.accusers[claim.accuser] = claim
        return True

    @property
    def refusals(self) -> int:
        """The number of accusers whose probes the suspect's host refused."""
        return sum(claim.refused for claim in self.accusers.values())

    def refused(self, accuser: str) -> bool:
        """Whether the suspect's host refused the probe of this accuser."""
        claim = self.accusers.get(accuser)
        return claim is not None and claim.refused

    def deadline(self, timing: Timing, members: int, suspects: int = 1) -> int:
        """When the suspect fails unless it refutes, in a cluster of `members`, of which `suspects`
        are suspected, itself included in both.
        """
        needed = max(2, min(timing.refusals, members - 1))  # one refusal is never enough
        if timing.refusals and self.refusals >= needed:
            return self.began
        return self.began + timing.suspicion_timeout(members, len(self.accusers), suspects)

    def corroborates(self, accuser: str, timing: Timing, members: int) -> bool:
        """Whether a verdict by `accuser` counts: with it, enough members accuse the suspect."""
        accusers = dict.fromkeys([*self.accusers, accuser])
        return len(accusers) >= min(timing.verdicts, members - 1)


class Case(NamedTuple):
    """One suspicion of one member, as users see it."""

    name: str
    incarnation: int
    began: int
    """In nanoseconds of this member's monotonic clock."""
    ended: int | None
    """None while it is open."""
    outcome: str
    """`open`, or what ended it: `refuted`, `failed`, `left`, or `restarted`."""
    accusers: tuple[tuple[str, bool], ...]
    """The accusers in the order in which we heard of them, each with whether the member's host
    refused its probe."""
    verdict: str
    """The member that declared it failed or made it leave; empty if none did."""
    rtt: float | None
    """The smoothed round trip from here when the suspicion began, in seconds; None if never
    measured."""
    health: int
    """The health score of this member when the suspicion began; 0 is well."""


class History:
    """The latest cases that ended."""

    def __init__(self) -> None:
        self._cases: deque[Case] = deque(maxlen=CASES_MAX)

    def add(self, name: str, suspicion: Suspicion, now: int, outcome: str, verdict: str) -> None:
        """Keep the case of a suspicion that ended."""
        case = open_case(name, suspicion)
        self._cases.append(case._replace(ended=now, outcome=outcome, verdict=verdict))

    def about(self, name: str) -> list[Case]:
        """The ended cases of a member, the latest first."""
        return [case for case in reversed(self._cases) if case.name == name]


def open_case(name: str, suspicion: Suspicion) -> Case:
    """The case of a suspicion that has not ended."""
    accusers = tuple((claim.accuser, claim.refused) for claim in suspicion.accusers.values())
    verdict = suspicion.verdict.accuser if suspicion.verdict else ""
    return Case(
        name, suspicion.incarnation, suspicion.began, None, "open", accusers, verdict,
        suspicion.rtt, suspicion.health,
    )  # fmt: skip


class Suspicions:
    """All suspicions of one member; calls `fail(name, now)` when the time of a suspect is up."""

    def __init__(
        self,
        timing: Timing,
        timers: TimerScope,
        health: Health,
        *,
        members: Callable[[], int],
        others_alive: Callable[[], bool],
        fail: Callable[[str, int], None],
        opened: Callable[[int], None],
    ) -> None:
        """`members()` is the size of the cluster, this member included. `others_alive()` tells
        whether another member is alive, whose answer can show that we are not behind; `opened` is
        called with the time when a suspicion begins.
        """
        self._timing = timing
        self._timers = timers
        self._health = health
        self._members = members
        self._others_alive = others_alive
        self._fail = fail
        self._opened = opened
        self._open: dict[str, Suspicion] = {}
        self._since = 0
        """When the first of the open suspicions began, ended ones of the same row included."""
        self.begun = 0
        """The number of suspicions so far."""
        self.ended = dict.fromkeys((*_OUTCOMES.values(), "restarted"), 0)
        """How many of them ended in which way."""
        self._history = History()

    def __len__(self) -> int:
        """The number of suspects."""
        return len(self._open)

    def get(self, name: str) -> Suspicion | None:
        """The suspicion of a member, if it is suspected now."""
        return self._open.get(name)

    def cases(self, name: str) -> list[Case]:
        """The cases of a member, the latest first."""
        suspicion = self._open.get(name)
        current = [open_case(name, suspicion)] if suspicion is not None else []
        return current + self._history.about(name)

    def unconfirmed(self, me: str, now: int) -> str | None:
        """A suspect for this member to probe next: suspected for an interval or longer, by too few
        accusers to fail, and not by us (`me`). We missed how the suspicion ended elsewhere.
        """
        for name, suspicion in self._open.items():
            old = now - suspicion.began >= self._timing.probe_interval
            few = len(suspicion.accusers) < self._timing.verdicts
            if old and few and me not in suspicion.accusers:
                return name
        return None

    def open(self, claim: Claim, rtt: float | None, now: int) -> None:
        if not self._open:
            self._since = now
        self._open[claim.name] = Suspicion(claim, now, rtt, self._health.score)
        self.begun += 1
        unsuspected = self._members() - len(self._open)
        # Where few members are left that could accuse, fewer accusers suffice for every suspect.
        for name in self._open if unsuspected <= self._timing.confirmations else (claim.name,):
            self._set_timer(name, now)
        self._opened(now)

    def close(self, claim: Claim, now: int) -> None:
        """End the suspicion of a member, if there is one: `claim` replaces the accusation."""
        suspicion = self._open.pop(claim.name, None)
        if suspicion is not None:
            old = (*suspicion.accusers.values(),)[0].epoch < claim.epoch
            outcome = "restarted" if old else _OUTCOMES[claim.state]
            self.ended[outcome] += 1
            verdict = claim.accuser if outcome in ("failed", "left") else ""
            self._history.add(claim.name, suspicion, now, outcome, verdict)

    def confirm(self, claim: Claim, now: int) -> bool:
        """Add an accusation of a suspect; whether to pass it on, as it shortens the time."""
        suspicion = self._open[claim.name]
        if not suspicion.add_accusation(claim):
            return False
        self._set_timer(claim.name, now)
        return len(suspicion.accusers) <= self._timing.confirmations + 1

    def end(self, name: str, now: int) -> None:
        """The process of a suspect has ended, so it cannot refute: wait only for witnesses, whose
        word others need.
        """
        if name in self._open:
            self._open[name].is_over = True
            self._set_timer(name, now)

    def add_verdict(self, claim: Claim) -> bool:
        """A member declares a suspect failed; whether enough others accuse it for that to count."""
        suspicion = self._open[claim.name]
        suspicion.verdict = claim
        return suspicion.corroborates(claim.accuser, self._timing, self._members())

    def _set_timer(self, name: str, now: int) -> None:
        """Set the time of a suspect by its present accusers."""
        due = self._due(name, now)
        self._timers.set(("member", name), due, partial(self._expired, name, due))

    def _due(self, name: str, now: int) -> int:
        suspicion, members = self._open[name], self._members()
        verdict = suspicion.verdict
        if verdict and suspicion.corroborates(verdict.accuser, self._timing, members):
            return now
        due = suspicion.deadline(self._timing, members, len(self._open))
        if suspicion.is_over:
            due = min(due, suspicion.began + self._timing.gossip_interval)
        if members - len(self._open) == 1 and suspicion.refusals and self._timing.refusals:
            # All others are suspected, so none of them can confirm this. But we are not cut off
            # from a host that answers. Where many are gone, some are found a second later.
            least = self._timing.suspicion_timeout(members, members)
            own = suspicion.began + min(least, self._timing.probe_interval)
            due = min(due, max(own, self._since + least))
        return max(now, due)

    def _expired(self, name: str, due: int, now: int) -> None:
        suspicion, health = self._open[name], self._health
        behind = health.behind > suspicion.began and self._others_alive()
        late = health.late(due, now, due - suspicion.began) or behind
        if late and not suspicion.is_over:
            # It may have refuted, and we have not read that yet.
            suspicion.began = self._since = now
            self._set_timer(name, now)
        elif self._due(name, now) > now:
            self._set_timer(name, now)  # the cluster has grown, so the suspect has more time
        else:
            self._fail(name, now)

    def check(self, suspects: list[str], *, waiting: bool) -> None:
        """Assert that these members are the suspects and, if `waiting`, that each has a timer."""
        assert sorted(suspects) == sorted(self._open), "the suspicions are out of step"
        for name in suspects if waiting else ():
            assert ("member", name) in self._timers, f"no timer is set for the suspect {name}"
