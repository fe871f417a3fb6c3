"""The rights of bounded counters come back when the process that has them ends.

Each boot of a node is a replica, and only a replica with rights can subtract. So a member that
leaves gives its rights to one that stays. If it could not, because it crashed or was alone, the
member takes them itself when it starts again from its data directory. Those of a member that
crashed and has no directory are taken by the member at which an operator makes it leave. When that
one is not listed any more, its replica is not known; then the rights of all replicas that no listed
member has are taken, as soon as no expected member is missing.

*One heir.* Rights that two processes take can be used twice. So a member that runs from a copy of
another one's directory takes none (`copies.py`), and gives back what it took before it knew.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice

from coterie.crdt import BoundedCounter, CrdtError, Store
from coterie.gossip.member import Claim, State, replica_name
from coterie.gossip.shared import Shared
from coterie.gossip.timing import MILLISECOND

LOOKED_AT = 64
"""The most values that are looked at in one step: a millisecond."""

PAUSE = 10 * MILLISECOND

AT_ONCE = 4096
"""The most values that are looked at where the result is needed at once: some 20 ms."""


class Rights:
    """Gives this member's rights away, and takes those of replicas that have ended."""

    def __init__(
        self, shared: Shared, store: Store, taken: Callable[[Iterable[str]], None]
    ) -> None:
        """`taken` is called with ended replicas when all of their rights have been taken."""
        self._membership = shared.membership
        self._timers = shared.timers.scope(Rights)
        self._store = store
        self._taken = taken
        self._ended: dict[str, None] = {}
        self._walk: Iterator[BoundedCounter | None] | None = None
        self._leaves = self._all = False
        self._heir = ""
        """The replica to which this member passes all its rights: it may be in no list, and may not
        have written."""

    @property
    def is_busy(self) -> bool:
        return "rights" in self._timers

    def give(self) -> None:
        """This member leaves: another one gets its rights, and it takes no more."""
        self._leaves, self._walk = True, None
        heir = min(self._membership.others(), key=lambda other: other.name, default=None)
        if heir is not None:
            self._pass_to(heir)

    def give_back(self, original: Claim) -> None:
        """What this member took was that of another one, which runs."""
        self._walk, self._ended, self._all = None, {}, False
        self._pass_to(original)

    def _pass_to(self, heir: Claim) -> None:
        if not heir.more or self._store.frozen:
            return
        self._heir = replica_name(heir.more)
        counters = (each for each in self._store.every(BoundedCounter) if each is not None)
        for counter in islice(counters, AT_ONCE):
            if counter.rights:
                with suppress(CrdtError):  # the heir's total would be too large
                    counter.transfer(counter.rights, self._heir)

    def take(self, ended: Iterable[str], now: int) -> None:
        """Take the rights of replicas that have ended."""
        self._ended.update(dict.fromkeys(ended))
        if (self._ended or self._all) and not self._leaves:
            self._walk = self._store.every(BoundedCounter)
            self._timers.set("rights", now, self._step)

    def take_from(self, gone: Claim, now: int) -> None:
        """An operator says that this member will not return."""
        if gone.more:
            self.take([replica_name(gone.more)], now)

    def take_unlisted(self, now: int) -> None:
        """Take the rights of all replicas that no listed member has."""
        self._all = True
        self.take([], now)

    def are_left(self) -> bool:
        """Whether there are rights that no listed member has; True also if there is too much to
        look at.
        """
        listed, counters = self._listed(), self._store.every(BoundedCounter)
        for counter in islice(counters, AT_ONCE):
            if counter is not None:
                ended = (replica for replica in counter.replicas() if replica not in listed)
                if any(map(counter.rights_of, ended)):
                    return True
        return any(True for _ in counters)

    def replica_of(self, name: str) -> str:
        """The replica of the member that users mean; `CrdtError` when none has that name."""
        me, other = self._membership.me, self._membership.get(name)
        if name == me.name:
            return self._store.replica
        if other is not None and other.state.running and other.more:
            return replica_name(other.more)
        if name == self._heir or name in self._listed() or self._store.context.last(name):
            return name  # a replica, as programs could name it before
        raise CrdtError(f"no running member is called {name!r}, so nothing was transferred")

    def _listed(self) -> dict[str, None]:
        """The replicas of the members that are listed and did not leave."""
        claims = (self._membership.me, *self._membership.claims())
        return {replica_name(c.more): None for c in claims if c.more and c.state is not State.LEFT}

    def _ended_in(self, counter: BoundedCounter) -> Iterable[str]:
        """The replicas whose rights in this counter are to be taken."""
        if not self._all:
            return list(self._ended)
        listed = self._listed()
        return [replica for replica in counter.replicas() if replica not in listed]

    def _step(self, now: int) -> None:
        if self._walk is None or self._store.frozen:
            return
        if self._store.in_batch:  # of a program that waits within it
            self._timers.set("rights", now + PAUSE, self._step)
            return
        if not self._store.order.advance():  # sorting all keys at once would take too long
            seen = list(islice(self._walk, LOOKED_AT))
            for counter in seen:
                if counter is not None:
                    for replica in self._ended_in(counter):
                        counter.inherit(replica)
            if len(seen) < LOOKED_AT:
                self._taken(self._ended)
                self._walk, self._ended, self._all = None, {}, False
                return
        self._timers.set("rights", now + PAUSE, self._step)
