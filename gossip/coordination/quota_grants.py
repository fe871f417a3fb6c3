"""Quotas: which process has which part of an exact limit.

The configuration names the expected members, and each name has a *quota*, an equal part of the rate
of every exact limit. A process has a quota in a window if more than half of the expected members
have *promised* it. That takes a round trip when the window is used for the first time. A limit that
is not used costs nothing.

No quota of a window ever has two processes, because

* a member promises a quota of a window once, and never takes that back,
* any two majorities share a member, and
* a process that has just started does not know what an earlier one of its name has promised. So it
  promises nothing for windows that the earlier one may have known: those that begin up to
  `UNKNOWN` after its own start.

The last rule needs clocks that are about right. So members whose clocks differ by more than `APART`
promise each other nothing: a clock that is wrong costs its member its quota, and no limit is
exceeded. That could happen only if most clocks went back together, while members restart.

Members whose configurations name other members are in another *group*, and promise each other
nothing either. Two lists that differ by one name cannot both have a majority in one window.

A process is known by the random name of its replica, so a restarted one does not inherit what the
former has used up. The quota of a member that has failed goes to the next one by name, in windows
for which the former one had not asked. A side without a majority gets no quotas, and goes on with
those that it has until their windows end.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from itertools import islice
from typing import TypeVar

from coterie.crdt import Store
from coterie.crdt.values import pack
from coterie.gossip.member import REPLICA_BYTES, Claim
from coterie.gossip.members.quorum import Expected
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import MILLISECOND, SECOND
from coterie.gossip.wire.messages import HASH_BYTES, QuotasOf, QuotasWanted

APART = SECOND
"""The most that the clocks of two members differ if they promise each other quotas: far more than
those of healthy machines do. A window may begin so much ahead of a member's clock."""

UNKNOWN = 3 * APART
"""The time after a start in which windows begin that an earlier process may have known: its clock,
and ours, may each have differed from that of the asker."""

AGAIN = 100 * MILLISECOND
"""The time after which members are asked again that have not answered."""

TRIES = 5
"""How often, at most. Then a hit goes on without the quota."""

PAUSE = SECOND
"""The time after which members that did not promise are asked once more."""

LATE = 10 * SECOND
"""How long a window is kept after its end, for members with slow clocks."""

WINDOWS_MAX = 4096
"""The most windows in which a member has quotas, or has promised some. In further ones it has none,
and promises none."""

WAITING_MAX = 1024
"""The most hits and questions that wait for a quota in one window; further ones get no answer."""

V = TypeVar("V")

Window = tuple[int, int]
"""A window of the wall clock: its length in nanoseconds, and its number from 1970 on."""

Then = Callable[[int], None]
"""Called with the time when it is known whether this process has its quota."""


class Ballot:
    """The promises of others to this process in one window."""

    __slots__ = ("answered", "expires", "pause", "tries", "votes", "waiting", "won")

    def __init__(self, wanted: list[int], expires: int) -> None:
        self.expires = expires
        """The uptime at which the window ends. A clock that goes back must not reopen it."""
        self.votes: dict[int, dict[str, None]] = {quota: {} for quota in wanted}
        """The members that have promised each quota."""
        self.answered: dict[str, None] = {}
        self.won: list[int] = []
        """The quotas that this process has."""
        self.waiting: list[Then] = []
        self.tries = 0
        self.pause = 0, 0
        """The time in which nobody is asked again, by the wall clock."""


class Quotas:
    """What one member has promised, and the quotas that it has."""

    def __init__(
        self,
        shared: Shared,
        store: Store,
        expected: Expected,
        uptime: Callable[[], int] | None = None,
    ) -> None:
        self._uptime = uptime or store.clock.wall
        self._membership = shared.membership
        self._timers = shared.timers.scope(Quotas)
        self._outbox = shared.outbox
        self._wall = store.clock.wall
        self.expect(expected)
        self.replica = self._membership.me.more[:REPLICA_BYTES]
        self._ballots: dict[Window, Ballot] = {}
        self._promised: dict[Window, dict[int, bytes]] = {}
        """The process that each quota was promised to."""
        self._over = 0
        """When the last window ended whose promises were forgotten."""
        self._begin()

    def expect(self, expected: Expected) -> None:
        """These are all members; it has to be said before any quota is needed."""
        if expected is None or isinstance(expected, int):
            expected = ()
        self.names = tuple(sorted({*expected}))
        """Their names, by the number of the quota."""
        self._group = blake2b(pack([*self.names]), digest_size=HASH_BYTES).digest()

    def _begin(self) -> None:
        """This process begins to promise under its name."""
        self._name = self._membership.me.name
        self._since = self._uptime() + UNKNOWN
        """Nothing is promised for windows that began before this uptime. The wall clock cannot
        measure that: it may be wrong at the start, and be corrected later."""

    # The quotas of this process.

    def hoped_for(self, window: Window) -> list[int]:
        """The quotas that this process has in a window, or will get if nothing is wrong."""
        if window in self._ballots or self._membership.me.name not in self.names:
            return self.held(window)
        return [self.names.index(self._membership.me.name)]

    def held(self, window: Window) -> list[int]:
        """The quotas that this process has in a window."""
        ballot = self._ballots.get(window)
        return [] if ballot is None or self._uptime() >= ballot.expires else ballot.won

    def is_settled(self, window: Window) -> bool:
        """Whether it is known if this process has its quota in a window."""
        if self._membership.me.name not in self.names:
            return True
        ballot = self._ballots.get(window)
        if ballot is None:
            return len(self._ballots) >= WINDOWS_MAX
        return bool(ballot.won) or ballot.pause[0] <= self._wall() < ballot.pause[1]

    def settle(self, window: Window, now: int, then: Then) -> None:
        """Ask for our quota in a window, and call this when it is known if we have it."""
        ballot = self._ballots.get(window)
        if ballot is not None and ballot.waiting:
            if len(ballot.waiting) < WAITING_MAX:
                ballot.waiting.append(then)
            return
        self._forget()
        expires = self._uptime() + (window[1] + 1) * window[0] - self._wall() + APART
        ballot = self._ballots[window] = Ballot(self._needed(), expires)
        ballot.waiting.append(then)
        promised = self._promise(window, self.replica, [*ballot.votes], self._wall())
        self._count(ballot, promised, self._membership.me.name)
        self._ask(window, ballot, now)

    def _needed(self) -> list[int]:
        """Our own quota, and those of the failed members whose names precede ours."""
        names = self.names
        running = {claim.name for claim in self._membership.others()}
        needed = [names.index(self._membership.me.name)]
        while (before := (needed[-1] - 1) % len(names)) != needed[0]:
            if names[before] in running:
                break
            needed.append(before)
        return needed

    def _ask(self, window: Window, ballot: Ballot, now: int) -> None:
        """Ask those that have not answered, or go on when there is nobody left to ask."""
        ballot.tries += 1
        wall, asked = self._wall(), False
        for other in self._membership.others():
            if other.name in self.names and other.name not in ballot.answered:
                asked = True
                if ballot.tries <= TRIES:
                    wanted = QuotasWanted(
                        self._group, *window, self.replica, tuple(ballot.votes), wall
                    )
                    self._outbox.send_message(other, wanted)
        if ballot.won or not asked or ballot.tries > TRIES:
            self._go_on(ballot, now)
        elif "quotas" not in self._timers:
            self._timers.set("quotas", now + AGAIN, self._look)

    def _look(self, now: int) -> None:
        """Repeat the questions that have no answer."""
        for window, ballot in list(self._ballots.items()):
            if ballot.waiting:
                self._ask(window, ballot, now)
        if any(ballot.waiting for ballot in self._ballots.values()):
            self._timers.set("quotas", now + AGAIN, self._look)

    def _count(self, ballot: Ballot, quotas: list[int], name: str) -> None:
        """A member has promised us these quotas."""
        ballot.answered[name] = None
        for quota in quotas:
            votes = ballot.votes.get(quota, {})
            votes[name] = None
            if 2 * len(votes) > len(self.names) and quota not in ballot.won:
                ballot.won.append(quota)

    def _go_on(self, ballot: Ballot, now: int) -> None:
        """It is known whether we have our quota."""
        wall = self._wall()
        ballot.pause = wall, wall + PAUSE
        waiting, ballot.waiting = ballot.waiting, []
        for then in waiting:
            then(now)

    def on_quotas(self, message: QuotasOf, sender: Claim, now: int) -> None:
        """Another member has promised us quotas, or none."""
        ballot = self._ballots.get((message.length, message.window))
        known = message.group == self._group and message.replica == self.replica
        if ballot is not None and known and sender.name in self.names:
            self._count(ballot, [*message.quotas], sender.name)
            others = self._membership.others()
            left = [o for o in others if o.name in self.names and o.name not in ballot.answered]
            if ballot.waiting and (ballot.won or not left):
                self._go_on(ballot, now)

    # Promises to others.

    def _promise(self, window: Window, replica: bytes, quotas: list[int], clock: int) -> list[int]:
        """Promise quotas to a process whose clock shows this, and return those that it has."""
        wall, (length, number) = self._wall(), window
        if self._name != self._membership.me.name:  # another process had the new name before
            self._begin()
        if self._name not in self.names or abs(clock - wall) > APART:
            return []
        begin, end = number * length, (number + 1) * length
        since = wall - (self._uptime() - self._since)
        if not since < begin <= wall + APART or end <= max(self._over, wall - LATE):
            return []
        if window not in self._promised:
            self._forget()
            if len(self._promised) >= WINDOWS_MAX:
                return []
        promised = self._promised.setdefault(window, {})
        return [quota for quota in quotas if promised.setdefault(quota, replica) == replica]

    def _forget(self) -> None:
        """Drop what is over, a little with each new window. What was promised once is never
        promised again.
        """
        drop_old(self._ballots, self._wall())
        self._over = max(self._over, drop_old(self._promised, self._wall()))

    def on_wanted(self, message: QuotasWanted, sender: Claim) -> None:
        """Another member asks for quotas."""
        if message.group == self._group and max(message.quotas, default=0) < len(self.names):
            window = message.length, message.window
            quotas = self._promise(window, message.replica, [*message.quotas], message.clock)
            answer = QuotasOf(self._group, *window, message.replica, tuple(quotas))
            self._outbox.send_message(sender, answer)


def drop_old(kept: dict[Window, V], wall: int) -> int:
    """Look at some windows, and drop those that are over; returns when the last of these ended."""
    last = 0
    for window in list(islice(kept, 4)):
        end, held = (window[1] + 1) * window[0], kept.pop(window)
        if wall < end + LATE:
            kept[window] = held
        else:
            last = max(last, end)
    return last
