"""Counts: how often a key was used in a window of time, by all members together.

Windows are parts of the wall clock: with windows of a minute, one begins with each minute, at all
members. Each member counts for itself, in plain memory, and publishes its count of a key as one
entry of a replicated map, which ends with its window. The sum of these is the count of all.

So a count lacks what others have counted in the last `EVERY` and has not arrived yet; behind a
partition, what the other side counts. A limit that goes by it lets through at most that much more.

Under a flood of keys, members share what they can and count on by themselves:

* Together they publish at most `SHARED_A_SECOND` counts a second. Keys that were used once wait for
  those that were used again.
* A member shares the counts of at most `SHARED_MAX` keys at a time. Of others it counts only what
  it sees itself.
* It counts at most `KEYS_MAX` keys at a time. One more, and the count of an old one is forgotten.

Keys are hashed before they are kept or sent, so their length does not matter.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice

from coterie.crdt import CrdtError, Store
from coterie.crdt.expiry import TTL_MAX
from coterie.crdt.values import Value
from coterie.gossip.internal_maps import InternalMaps
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import MILLISECOND, SECOND
from coterie.gossip.wire.messages import KEY_BYTES

EVERY = 25 * MILLISECOND
"""The least time between two publications of a member. Longer saves datagrams, and lets more
through."""

SHARED_A_SECOND = 4000
"""The most counts that all members together publish in a second: a tenth of a core at each."""

SHARED_MAX = 2**14
"""The most counts of one member that others hold: 15 MB at each."""

KEYS_MAX = 2**16
"""The most keys that a member counts at a time: 15 MB."""

LATE = 5 * SECOND
"""How long a published count is kept after its windows, for members with slow clocks."""


class Tally:
    """The count of one key: of this member and, as far as it knows, of the others."""

    __slots__ = ("before", "mine", "others", "others_before", "per", "window")

    def __init__(self, per: int, window: int) -> None:
        self.per = per
        """The length of its windows, in nanoseconds."""
        self.window = window
        """The number of the window that is counted, from 1970 on."""
        self.mine = self.others = 0
        self.before = self.others_before = 0
        """The counts of the window before."""


class Counts:
    """What one member has counted, and what it knows of the counts of others."""

    def __init__(self, shared: Shared, store: Store, maps: InternalMaps) -> None:
        self._membership = shared.membership
        self._timers = shared.timers.scope(Counts)
        self._work = shared.work
        self._wall: Callable[[], int] = store.clock.wall
        self._maps = maps
        self._map = maps.open("counts", self._take_in)
        self._me = store.replica.encode()
        self._tallies: dict[bytes, Tally] = {}
        self._others: dict[bytes, dict[bytes, tuple[int, int, int]]] = {}
        """By key and replica: a window, the count in it, and that in the window before."""
        self._once: dict[bytes, None] = {}
        """The keys that were used once since their window began, and whose counts are to be
        published."""
        self._again: dict[bytes, None] = {}
        """The keys that were used again, likewise."""
        self._shared: dict[bytes, int] = {}
        """When the published counts end, in nanoseconds of the wall clock."""
        self._waits = False
        """Whether the next publication has to wait for the timer."""

    # For users.

    def add(self, key: bytes, per: int, n: int, most: int | None = None) -> int | None:
        """Count a use of a key `n` times, and return the new count of its window; None, and nothing
        is counted, where that would be more than `most`.
        """
        window = self._wall() // per
        tally = self._tallies.get(key)
        if tally is None or tally.window != window:
            tally = self._turn(key, per, window)
        count = tally.mine + tally.others + n
        if most is not None and count > most:
            return None
        tally.mine += n
        if tally.mine == n and key not in self._again:
            self._once[key] = None
        else:
            self._again[key] = None
            self._once.pop(key, None)
        if not self._waits:
            self._publish()
        return count

    def counted(self, key: bytes, per: int) -> tuple[int, int]:
        """The count of a key in this window, and that in the window before."""
        window = self._wall() // per
        tally = self._tallies.get(key)
        if tally is None:
            tally = Tally(per, window)
            self._add_up(key, tally)
        elif tally.window != window:
            tally = self._turn(key, per, window)
        return tally.mine + tally.others, tally.before + tally.others_before

    def reset(self, key: bytes, per: int) -> None:
        """Begin the count of a key anew: this member counts what there is once more, as less."""
        now, before = self.counted(key, per)
        self.add(key, per, -now)
        self._tallies[key].before -= before

    # Windows.

    def _turn(self, key: bytes, per: int, window: int) -> Tally:
        """The tally of a key, in a window that may be a new one."""
        tally = self._tallies.get(key)
        if tally is None:
            self._make_room()
            tally = self._tallies[key] = Tally(per, window)
        elif window == tally.window - 1:
            return tally  # the clock went back a little: that begins no window anew
        elif window != tally.window:
            tally.before = tally.mine if window == tally.window + 1 else 0
            tally.mine, tally.window = 0, window
        self._add_up(key, tally)
        return tally

    def _make_room(self) -> None:
        """Drop what is over, a little with each new key, and an old key when there is no room."""
        now, tallies = self._wall(), self._tallies
        for key in list(islice(tallies, 2)):
            tally = tallies.pop(key)
            if now < (tally.window + 2) * tally.per and len(tallies) < KEYS_MAX - 1:
                tallies[key] = tally
            else:
                self._again.pop(key, None)
                self._once.pop(key, None)

    def _add_up(self, key: bytes, tally: Tally) -> None:
        """Add up what others have counted in the window of a tally."""
        tally.others = tally.others_before = 0
        for window, count, before in self._others.get(key, {}).values():
            if window == tally.window:
                tally.others += count
                tally.others_before += before
            elif window == tally.window + 1:  # its clock is ahead
                tally.others += before
            elif window == tally.window - 1:
                tally.others_before += count

    def _take_in(self, name: str | bytes) -> None:
        """An entry has changed, here or at another member, or has ended."""
        if isinstance(name, str) or name[KEY_BYTES:] == self._me:
            return
        key, replica = name[:KEY_BYTES], name[KEY_BYTES:]
        counted = _parse(self._map.get(name))
        if counted is not None:
            self._others.setdefault(key, {})[replica] = counted
        elif key in self._others:
            self._others[key].pop(replica, None)
            if not self._others[key]:
                del self._others[key]
        if key in self._tallies:
            self._add_up(key, self._tallies[key])

    # Publication.

    def settle(self, now: int) -> None:
        """Publish what has changed, or see that this happens."""
        if not self._waits and (self._again or self._once):
            self._publish()
        if self._waits and "counts" not in self._timers:
            self._timers.set("counts", now + EVERY, self._go_on)

    def _go_on(self, now: int) -> None:
        self._waits = False
        if self._again or self._once:
            self.settle(now)

    def _publish(self) -> None:
        """Publish the counts that have changed, as many as members can take in."""
        self._work.add("counts")  # to try again, or to set the timer for the next time
        if not self._maps.may_write:
            return
        self._waits = True
        now, members = self._wall(), 1 + len(self._membership.others())
        entries: dict[int, dict[str | bytes, Value]] = {}
        for key in self._chosen(max(1, SHARED_A_SECOND * EVERY // SECOND // members), now):
            tally = self._tallies.get(key)
            if tally is not None:
                end = (tally.window + 2) * tally.per + LATE
                counted: Value = [tally.window, tally.mine, tally.before]
                entries.setdefault(end, {})[key + self._me] = counted
                self._shared[key] = end
        for end, some in entries.items():
            if now < end:
                with suppress(CrdtError):  # the store is full: each member goes by its own counts
                    self._map.update(some, ttl=min(TTL_MAX, (end - now) / SECOND))

    def _chosen(self, most: int, now: int) -> Iterator[bytes]:
        """The keys whose counts are published next."""
        shared = self._shared
        for changed in (self._again, self._once):
            for key in list(islice(changed, most)):
                del changed[key]
                for old in list(islice(shared, 2)):
                    end = shared.pop(old)
                    if now < end:
                        shared[old] = end
                if key in shared or len(shared) < SHARED_MAX:
                    most -= 1
                    yield key


def _parse(value: Value) -> tuple[int, int, int] | None:
    """A count as it is in the map; None for one that is malformed, or not there."""
    if type(value) is list and [*map(type, value)] == [int] * 3:
        return value[0], value[1], value[2]
    return None
