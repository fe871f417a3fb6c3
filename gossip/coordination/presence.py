"""Presence: entries that belong to a member, and are there while it runs.

A user who is connected to a server is an entry of that member. Entries are replicated like other
data, each under the name of the boot that added it. Readers see those of the members that run by
their own table. So when a member fails, its entries vanish with the verdict, without a message, and
they are back when the same process is heard again. A restarted process is another boot, and begins
with none.

Each `add` is an entry of its own, so one that was added twice stays until it was removed twice. A
member can also remove an entry of another one: it writes "removed" there, and that one deletes it.

Entries of boots that are over are deleted by the first running member. If one of them was only cut
off for so long that the others had forgotten it, it writes its entries again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import NamedTuple

from coterie.crdt import CrdtError, Store
from coterie.crdt.values import Value, element_to_key, key_to_element, normalise
from coterie.gossip.internal_maps import InternalMaps
from coterie.gossip.member import State, replica_name
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import SECOND

GRACE = 60 * SECOND
"""How long an entry stays after no member is listed that has it. The record of a new member may
come later than its data."""

WRITTEN_AT_ONCE = 200
"""The most entries that are deleted or written again in one step: some milliseconds."""


class Held(NamedTuple):
    """An entry of one member."""

    topic: str
    entry: bytes
    """Encoded like an element of a set, so that `1` and `True` are two entries."""
    data: Value


class Presences:
    """The entries of all members, by topic."""

    def __init__(self, shared: Shared, store: Store, maps: InternalMaps) -> None:
        self._membership = shared.membership
        self._timers = shared.timers.scope(Presences)
        self._work = shared.work
        self._store = store
        self._maps = maps
        self._map = maps.open("present", self._take_in)
        self._mine: dict[str, Held] = {}
        """This member's own entries, by key."""
        self._added = 0
        self._held: dict[str, dict[str, Held]] = {}
        """All entries, by replica and key."""
        self._running: dict[str, str] = {}
        """The names of the running members, by replica."""
        self._topics: dict[str, dict[bytes, dict[str, None]]] = {}
        """The keys of the present entries, by topic and entry."""
        self._unsettled: dict[str, None] = {}
        """The keys of own entries that another member has deleted or removed."""
        self._over: dict[str, int] = {}
        """The replicas that no listed member has, and since when."""
        self._followers: dict[str, dict[Callable[[bytes], None], None]] = {}
        self.version = -1
        """The version of the member table that the present entries are of."""
        self._whole = True
        """Whether the tables above agree."""
        self._stale = False
        """Whether something has changed since `settle`."""

    # For users.

    def add(self, topic: str, entry: Value, data: Value = None, *, always: bool = False) -> str:
        """Add an entry of this member, with `always` also when it is full; returns the key under
        which it is held.
        """
        held = Held(topic, element_to_key(entry), normalise(data))
        self._added += 1
        key = f"{self._store.replica}/{self._added}"
        self._mine[key] = held
        try:
            (self._map.keep if always else self._map.put)(key, [*held])
        except BaseException:
            del self._mine[key]
            raise
        return key

    def replace(self, key: str, data: Value) -> None:
        """Give an entry of this member other data, also when it is full."""
        held = self._mine[key]._replace(data=normalise(data))
        self._map.keep(key, [*held])
        self._mine[key] = held

    def remove(self, topic: str, entry: Value, data: Value = None) -> None:
        """Remove an entry once: an own one, else one of another member; with `data`, one that has
        this. `KeyError` when there is none.
        """
        self.refresh()
        keys = list(self._topics.get(topic, {}).get(element_to_key(entry), {}))
        if data is not None:
            wanted = normalise(data)
            keys = [key for key in keys if self._held[key.partition("/")[0]][key].data == wanted]
        key = next((key for key in keys if key in self._mine), next(iter(keys), None))
        if key is None:
            raise KeyError(entry)
        self.withdraw(key)

    def withdraw(self, key: str) -> None:
        """Remove the entry that is held under a key, if it is still there."""
        if key in self._mine:
            self._delete([key])
            self._mine.pop(key, None)
            self._unsettled.pop(key, None)
        elif key in self._map:
            self._map.put(key, None)
            self.refresh()

    def holds(self, key: str) -> bool:
        """Whether this member has an entry under a key, and no other has removed it."""
        return key in self._mine and (key not in self._map or self._map.get(key) is not None)

    def has(self, topic: str, entry: Value) -> bool:
        self.refresh()
        try:
            return element_to_key(entry) in self._topics.get(topic, {})
        except (TypeError, ValueError):  # it cannot be an entry
            return False

    def count(self, topic: str) -> int:
        """The number of different entries."""
        self.refresh()
        return len(self._topics.get(topic, {}))

    def topics(self) -> dict[str, int]:
        """The topics that have entries, with the number of different ones."""
        self.refresh()
        return {topic: len(entries) for topic, entries in self._topics.items()}

    def entries(self, topic: str) -> list[Value]:
        """The different entries, in canonical order."""
        self.refresh()
        return [key_to_element(entry) for entry in sorted(self._topics.get(topic, {}))]

    def held(
        self, topic: str, only: bytes | None = None
    ) -> Iterator[tuple[str, str, Value, Value]]:
        """The present entries, as often as they were added: key, member, entry, and data. `only`
        is one entry, encoded like an element of a set.
        """
        self.refresh()
        entries = self._topics.get(topic, {})
        chosen = entries.values() if only is None else [entries.get(only, {})]
        keys = sorted(key for keys in chosen for key in keys)
        for key in keys:
            replica = key.partition("/")[0]
            _, entry, data = self._held[replica][key]
            yield key, self._running[replica], key_to_element(entry), data

    def follow(self, topic: str, follower: Callable[[bytes], None]) -> None:
        """Call a function with each entry of a topic that may have come or gone, until it is let
        go with `unfollow`.
        """
        self._followers.setdefault(topic, {})[follower] = None

    def unfollow(self, topic: str, follower: Callable[[bytes], None]) -> None:
        followers = self._followers.get(topic, {})
        followers.pop(follower, None)
        if not followers:
            self._followers.pop(topic, None)

    # Which entries are present.

    def refresh(self) -> None:
        """Take in what has changed in the data and in the member table."""
        if not self._store.internal and self.version == self._membership.version:
            return
        whole, self._whole = self._whole, False
        if not whole:  # an interrupt came in the middle of this
            self._held, self._topics, self._running, self.version = {}, {}, {}, -1
            for key in self._map:
                self._take_in(key)
        self._maps.tell()
        if self.version != self._membership.version:
            self._look_at_members()
        self._whole = True

    def _take_in(self, key: str | bytes) -> None:
        """An entry may have changed."""
        if isinstance(key, bytes):
            return  # no member writes such a key
        self._stale = True
        self._work.add("presence")
        value = self._map.get(key)
        fresh, replica = _parse(value), key.partition("/")[0]
        entries = self._held.setdefault(replica, {})
        known = entries.pop(key, None)
        if fresh is not None:
            entries[key] = fresh
        if not entries:
            del self._held[replica]
        if replica in self._running and known != fresh:
            self._show(key, known, fresh)
        if key in self._mine and fresh != self._mine[key]:
            self._unsettled[key] = None

    def _look_at_members(self) -> None:
        """The member table has changed: show and hide entries."""
        membership = self._membership
        self.version, self._stale = membership.version, True
        claims = (membership.me, *membership.others())
        running = {
            replica_name(claim.more): claim.name
            for claim in claims
            if claim.more and claim.state.running  # this member may be leaving
        }
        before, self._running = self._running, running
        for replica in before:
            if replica not in running:
                for key, held in self._held.get(replica, {}).items():
                    self._show(key, held, None)
        for replica in running:
            if replica not in before:
                for key, held in self._held.get(replica, {}).items():
                    self._show(key, None, held)

    def _show(self, key: str, known: Held | None, fresh: Held | None) -> None:
        """A present entry has changed, come, or gone."""
        if known is not None and (fresh is None or fresh[:2] != known[:2]):
            keys = self._topics[known.topic][known.entry]
            del keys[key]
            if not keys:
                del self._topics[known.topic][known.entry]
                if not self._topics[known.topic]:
                    del self._topics[known.topic]
        if fresh is not None:
            self._topics.setdefault(fresh.topic, {}).setdefault(fresh.entry, {})[key] = None
        for held in (known, fresh):
            if held is not None:
                for follower in list(self._followers.get(held.topic, ())):
                    follower(held.entry)

    # Upkeep.

    def settle(self, now: int) -> None:
        """Take in what has changed, and restore the entries that others have deleted."""
        self.refresh()
        if not self._stale and not self._unsettled:  # what has changed is not of this map
            return
        self._stale = False
        if self._unsettled and self._maps.may_write:
            self._settle_own(now)
        claims = self._membership.claims()
        listed = {replica_name(c.more) for c in claims if c.state is not State.LEFT}
        over = [replica for replica in self._held if replica not in listed]
        self._over = {replica: self._over.get(replica, now) for replica in over}
        if self._over and "presence" not in self._timers:
            self._timers.set("presence", min(self._over.values()) + GRACE, self._tidy)

    def _settle_own(self, now: int) -> None:
        """Another member has deleted entries of this one, because it was away for long, or has
        removed them.
        """
        for key in list(islice(self._unsettled, WRITTEN_AT_ONCE)):
            held, value = self._mine.get(key), self._map.get(key)
            if held is not None and key in self._map and value is None:
                del self._mine[key]
                self._delete([key])
            elif held is not None and value is None:
                self._map.keep(key, [*held])
            self._unsettled.pop(key, None)
        if self._unsettled:
            self._timers.set("presence, own", now + 1, self.settle)

    def _tidy(self, now: int) -> None:
        """Delete entries of boots that are over. The other members leave that to the first one for
        a while.
        """
        self.settle(now)
        me = self._membership.me.name
        first = all(me < other.name for other in self._membership.others())
        grace = GRACE if first else 2 * GRACE
        due = [replica for replica, since in self._over.items() if now - since >= grace]
        keys = list(
            islice((key for replica in due for key in self._held[replica]), WRITTEN_AT_ONCE)
        )
        may_write = self._maps.may_write
        if keys and may_write:
            self._delete(keys)
        if self._over:
            wait = min(self._over.values()) + grace - now
            if due:
                wait = 1 if may_write else SECOND
            self._timers.set("presence", now + max(wait, 1), self._tidy)

    def _delete(self, keys: list[str]) -> None:
        """Delete entries without leaving a tombstone."""
        self._store.remove([self._map.full(key) for key in keys])
        self.refresh()


def _parse(value: Value) -> Held | None:
    """An entry as it is in the map; None for one that was removed, or is malformed."""
    if type(value) is list and len(value) == 3 and [*map(type, value[:2])] == [str, bytes]:
        try:
            key_to_element(value[1])
        except CrdtError:
            return None
        return Held(*value)
    return None
