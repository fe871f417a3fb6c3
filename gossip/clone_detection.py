"""Copies: of two processes with the key of one data directory, one becomes another member.

A data directory has the key of its member. Where it was copied, as with the disk of a machine that
was cloned, two processes run with that key. The one that started later is taken for the copy, by
the rule for names that two members have (`spare_names.py`). It gets a new key, and gives up the
rights of bounded counters that came with the directory.

*Which runs.* Others also name processes that ended a moment ago, so each restart at another address
looks like a copy at first. And a recorded datagram can be sent again. So the other process is
called, and only its answer to that call counts. Until it can have come, this member takes no rights
from its directory.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from .auto_naming import RIVALS_MAX, TELL_AFTER, patience_beside
from .member import ALIVE, REPLICA_BYTES, Claim, is_copied
from .members.reconnect import Reconnect
from .peer_context import Shared

CALLS = 4
"""The calls to a process that may have our key, within one probe interval: some may get lost."""

SLOWER = 3
"""How much longer than beside a rival for a name a member waits before it gives way, if it is not
the later one of two that are not ready. If both gave way, nobody would have the rights."""


class Copies:
    """Finds out whether another process has our key, and which of the two is the copy."""

    def __init__(
        self, shared: Shared, reconnect: Reconnect, begin_anew: Callable[[Claim, int], None]
    ) -> None:
        """`begin_anew` makes this process another member than the one that it is a copy of."""
        self._shared = shared
        self._membership = shared.membership
        self._timers = shared.timers.scope(Copies)
        self._interval = shared.timing.probe_interval
        self._reconnect = reconnect
        self._begin_anew = begin_anew
        self._met: dict[bytes, _Met] = {}
        """The boots with our key, by what names their replica."""
        self.in_doubt_until = 0
        """When all that were heard of have had the time to answer, and one of us to give way."""

    def hear_of(self, other: Claim, now: int) -> None:
        """This process has our key, or had it until a moment ago: ask it."""
        boot = other.more[:REPLICA_BYTES]
        if boot not in self._met:
            if len(self._met) >= RIVALS_MAX:
                self._met.clear()
            self._met[boot] = _Met(ready=self._shared.readiness.ready)
            self.in_doubt_until = now + self._interval
        if ("copy", boot) not in self._timers:
            self._ask(other, CALLS, now)

    def _ask(self, other: Claim, times: int, now: int) -> None:
        """Call it so many times, and not again for a while."""
        me = self._membership.me
        if times and me.state is ALIVE and other.key == me.key:
            self._reconnect.call(other)
            again = partial(self._ask, other, times - 1)
            key = "copy", other.more[:REPLICA_BYTES]
            self._timers.set(key, now + self._interval // CALLS, again)

    def answered(self, other: Claim, now: int) -> None:
        """This member has answered our call: see whether it has our key."""
        me = self._membership.me
        if not is_copied(other, me):
            return
        boot = other.more[:REPLICA_BYTES]
        met = self._met.setdefault(boot, _Met(ready=self._shared.readiness.ready))
        patience = patience_beside(other, me, ready=met.ready)
        if patience is None or me.state is not ALIVE:  # users are told if it does not give way
            self._membership.conflicts.add_rival(other.address, now, TELL_AFTER)
            return
        if met.since is None:
            met.since = now
        due = met.since + SLOWER * patience
        if now >= due:
            self._begin_anew(other, now)
        else:
            self.in_doubt_until = due + self._interval
            self._timers.set(("copy", boot), due, partial(self._ask, other, CALLS))


@dataclass(slots=True)
class _Met:
    """Another boot with our key."""

    ready: bool
    """Whether this member was ready when it heard of that one first."""
    since: int | None = None
    """When that one answered first."""
