"""Spare names: where its name is taken, a member that was given none takes another.

Such a member has the name that is in its data directory, or else that of its machine, as have all
others there, and on each copy of it. Of two that run, one goes on with the first of the names HOST,
HOST-2, HOST-3, … that no running member has, as far as it knows. So a name is free again when its
member has left or failed, and restarts use few names.

*Which of the two.* The one that started later, at once if it is not ready yet. A member that is
ready is known by its name, so it gives way only after a while, when two parts of a cluster have met
that each had one. Meanwhile a rival that is not ready gives way to it, even if that one started
first by its clock.

*Taken.* Other members may still name a process that ended a moment ago. So the holder itself has to
answer; or the others go on naming it for longer than a dead member is believed alive.
"""

from __future__ import annotations

from itertools import count

from .member import MAX_NAME_BYTES, Address, Claim, Recipient, State
from .members.membership import Membership
from .members.reconnect import Reconnect
from .peer_context import Shared
from .timing import SECOND

YIELD_AFTER = SECOND // 2
"""The time after which a member that is not ready gives way to one that started later. Of two that
are not ready, the later one has given way by then."""

YIELD_READY_AFTER = 3 * SECOND // 2
"""The time after which a member that is ready gives way to one that started earlier: longer than
`YIELD_AFTER`, so that a newcomer does so first."""

TELL_AFTER = 3 * SECOND
"""The time after which users are told of a rival: longer than one of the two takes to give way, if
it can."""

UNREACHED_FOR = 15 * SECOND
"""The further time for a holder that does not answer this member: longer than a suspect has to
refute in a small cluster."""

FORGOTTEN_AFTER = 5 * SECOND
"""The time without a word of a rival after which it is met anew. A member that stood still for long
names processes that ended meanwhile."""

PAUSE = SECOND // 50
"""The least time between two calls to processes that others have named."""

RIVALS_MAX = 64
"""The most rivals that are remembered; beyond that, all are met anew."""


class SpareNames:
    """Decides when this member takes another name, and which. `name` is that of its machine."""

    def __init__(self, shared: Shared, name: str, reconnect: Reconnect) -> None:
        self._shared = shared
        self._membership = shared.membership
        self._timers = shared.timers.scope(SpareNames)
        self._name = name
        self._reconnect = reconnect
        self._met: dict[tuple[bytes, str], tuple[int, int]] = {}
        """When each rival was met first and last, by its key and the name."""
        self._ask_at = 0

    def hear_of(self, rival: Claim, now: int) -> bool:
        """Another member says that this process has our name. Ask the process itself; True if this
        member has given way.
        """
        at = Recipient(rival.address, rival.name)
        if self._consider(rival, at, UNREACHED_FOR, now):
            return True
        if ("rival", rival.key) not in self._timers:
            self._ask_at = max(now, self._ask_at + PAUSE)
            self._ask_later(rival, at, self._ask_at)
        return False

    def meet(self, rival: Claim, source: Address, now: int) -> bool:
        """This process uses our name, by its own datagram. True if this member has given way."""
        return self._consider(rival, Recipient(source), 0, now)  # whatever its name is by then

    def _consider(self, rival: Claim, at: Recipient, doubt: int, now: int) -> bool:
        patience = patience_beside(rival, self._membership.me, ready=self._shared.readiness.ready)
        if patience is None or self._membership.me.state is State.LEFT:
            return False
        met = rival.key, rival.name
        first, last = self._met.pop(met, (now, now))
        first = first if now - last < FORGOTTEN_AFTER else now
        if len(self._met) >= RIVALS_MAX:
            self._met.clear()
        self._met[met] = first, now
        due = first + patience + doubt
        if now >= due:
            self._yield(rival, at, now)
            return True
        if not doubt:
            self._ask_later(rival, at, due)
        return False

    def _ask_later(self, rival: Claim, at: Recipient, due: int) -> None:
        """Call a rival, if it still is one then; its answer may make us give way."""

        def ask(_: int) -> None:
            if rival.name == self._membership.me.name:
                self._reconnect.call(at)

        self._timers.set(("rival", rival.key), due, ask)

    def _yield(self, rival: Claim, at: Recipient, now: int) -> None:
        """Take the lowest free name, and introduce ourselves to the rival."""
        membership = self._membership
        membership.rename(free_name(self._name, membership, rival), now)
        membership.apply(rival, now)
        self._shared.listener.we_are_renamed(rival.address, now)
        self._reconnect.call(at)


def patience_beside(rival: Claim, me: Claim, *, ready: bool) -> int | None:
    """How long this member keeps its name, or its key, beside a rival that has it too; None: for
    ever.
    """
    is_later = (me.epoch, me.key, me.more) > (rival.epoch, rival.key, rival.more)
    if ready:
        return YIELD_READY_AFTER if is_later else None
    return 0 if is_later else YIELD_AFTER


def free_name(of: str, membership: Membership, rival: Claim) -> str:
    """The first name of this kind that neither a rival nor another running member has."""
    taken = {claim.name for claim in membership.others()} | {rival.name}
    return next(name for n in count(1) if (name := numbered(of, n)) not in taken)


def numbered(name: str, number: int) -> str:
    """The name of the member of this number among those that have one name: `web`, `web-2`, …"""
    if number == 1:
        return name
    end = f"-{number}"
    return name.encode()[: MAX_NAME_BYTES - len(end)].decode(errors="ignore") + end
