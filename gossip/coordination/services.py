"""Services: what a member offers, for as long as it runs.

Each instance of a service is one record, with what it is described by and the last states of its
checks. Only the member that it was registered at writes it: its provider. Others join the records
with their member table. While the provider runs, the checks count. When it has failed, its
instances are down, and after `Timing.hide_services_after` they are hidden. They are back when the
provider is, and gone when it leaves.

What holds for all instances of a member, like a check of its disks, is in one more record: that of
its machine.

A member with a data directory keeps its records under its id, so they survive a restart. Another
one keeps them under the name of its boot: whatever process takes its place, it begins with none.

No other member deletes the records of one that never returns. They end by themselves, and their
provider renews them long before. They count until they are dropped, which no clock decides alone:
so a clock that is set takes no service away.

Members tell a newcomer nothing of those that have failed. So each one keeps on its own disk which
providers have, and since when: or their instances would not be listed by a member that has
restarted.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import lru_cache
from itertools import islice
from typing import Any, NamedTuple

from coterie.crdt import CrdtError, Store
from coterie.crdt.values import Value, normalise, pack, unpack
from coterie.gossip.identity import member_id
from coterie.gossip.internal_maps import InternalMaps
from coterie.gossip.member import Claim, Member, State, has_disk, replica_name
from coterie.gossip.members.membership import MAX_MEMBERS
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import SECOND

MACHINE = ""
"""The id, and the name, of the record of a member's machine. No service has an empty one."""

LIFE = 24 * 3600
"""Seconds after which a record ends unless its provider renews it."""

LIFE_ON_DISK = 30 * 24 * 3600
"""The same for a member with a data directory: it may be switched off for weeks."""

RENEW = 6 * 3600 * SECOND
"""The time between two renewals of all records of a member: one write in two seconds where there
are 10,000."""

LOOK = 60 * SECOND
"""The time between two looks whether this member's clock was set, by which its records would end
too soon at others."""

RESTORE = 30 * SECOND
"""The time after which an own record is restored that another member has changed. Two members have
the same id where a disk was copied, and would undo each other's writes all the time."""

MISS = 30 * SECOND
"""The time after which a provider that ran when the last run of this member ended counts as failed,
if it was not met. Others tell within seconds which members have left."""

RENEWED_AT_ONCE = 200
"""The most records that are renewed or restored in one step: some milliseconds."""


class Record(NamedTuple):
    """One instance of a service, as its provider describes it."""

    name: str
    """The name of the service."""
    port: int
    address: str
    """Empty: that of its member."""
    tags: list[str]
    meta: dict[str, str]
    weight: int
    maintenance: str | None
    """Why it takes no requests for now."""
    checks: list[list[str]]
    """The last state of each check: texts, which the driver reads."""
    rest: dict[str, Any]
    """What only the provider needs."""


NO_MACHINE = Record(MACHINE, 0, "", [], {}, 1, None, [], {})
"""The record of a machine of which nothing was said."""


class Found(NamedTuple):
    """An instance, with what is known of its member."""

    id: str
    record: Record
    member: str
    """The name of its member."""
    machine: Record = NO_MACHINE
    """What holds for all instances of that member."""


class Offer(NamedTuple):
    """What is held in memory of each record beside the store, for lists of services."""

    name: str
    tags: tuple[str, ...]


class Provider(NamedTuple):
    """A member whose instances are shown."""

    name: str
    running: bool
    host: str


class Failure(NamedTuple):
    """What the next run of this member has to know of a provider that has failed."""

    wall: int
    """When it failed, by the wall clock."""
    claim: Claim
    """What it last said of itself. Who accused it does not matter."""


class Services:
    """The records of all members, by service."""

    def __init__(
        self,
        shared: Shared,
        store: Store,
        maps: InternalMaps,
        keep: Callable[[str, Failure | None], None],
    ) -> None:
        """`keep` is called with a provider that has failed, for the next run, and with None when it
        is back.
        """
        self._membership = shared.membership
        timing = shared.timing
        self._timers = shared.timers.scope(Services)
        self._shown = timing.hide_services_after
        self._work = shared.work
        self._store = store
        self._maps = maps
        self._map = maps.open("services", self._take_in)
        me = self._membership.me
        self._durable = has_disk(me.more)
        self._life = LIFE_ON_DISK if self._durable else LIFE
        self._me = provider_of(me)
        self._mine: dict[str, bytes] = {}
        """The own records by key, as this member wants them."""
        self._settled = not self._durable
        """Whether all own records are in there. What the last boot wrote is, once the others have
        told what they know of it: the disk may lack its last moments."""
        self._held: dict[str, dict[str, Offer]] = {}
        """All records, by provider and key."""
        self._providers: dict[str, Provider] = {}
        """The members whose instances are shown."""
        self._failed: dict[str, int] = {}
        """The providers that have failed, and since when."""
        self._lost: dict[str, tuple[Claim, int]] = {}
        """The members that had failed before this run, and since when, until the member table tells
        more. They stay when they are hidden, or the next run would count their time anew."""
        self._keep = keep
        self._names: dict[str, dict[str, Offer]] = {}
        """The instances that are shown, by service (`folded`) and key; machines have no name."""
        self._list: dict[str, tuple[str, ...]] = {}
        """What `names` has returned; empty when it is not right any more."""
        self._changes = 0
        self._stamps: dict[str, int] = {}
        """The number of the latest change of each service that is shown (`folded`)."""
        self._unsettled: dict[str, None] = {}
        """The keys of own records that have ended, or that another member has changed."""
        self._round: list[str] = []
        """The keys of own records that are to be renewed now."""
        self._renew_at = 0
        """When the next round begins."""
        self._changed: dict[str, None] = {}
        """The services that may have changed since the followers were told; empty text for the list
        of all."""
        self._followers: dict[Callable[[str], None], None] = {}
        self._version = -1
        """The version of the member table that `_providers` is of."""
        self._now = 0
        """The time of the last `settle`."""
        self._whole = True
        """Whether the tables above agree: an interrupt may come while they are changed."""

    # For users.

    def put(self, instance: str, record: Record, *, always: bool = False) -> None:
        """Write a record of this member, with `always` also when it is full."""
        key = f"{self._me}/{instance}"
        before, value = self._mine.get(key), pack(normalise([*record]))
        self._mine[key] = value
        try:
            (self._map.keep if always else self._map.put)(key, value, self._life)
        except BaseException:
            self._mine.pop(key)
            if before is not None:
                self._mine[key] = before
            raise

    def delete(self, instance: str) -> None:
        key = f"{self._me}/{instance}"
        self._mine.pop(key, None)
        self._unsettled.pop(key, None)
        self._store.remove([self._map.full(key)])

    def leave(self) -> None:
        """This member leaves. Its records are of use only where it can return to them."""
        if not self._durable:
            self._mine.clear()
            self._store.remove([self._map.full(key) for key in self._held.get(self._me, {})])

    def get(self, instance: str) -> Record | None:
        """A record of this member."""
        return _parse(self._map.kept(f"{self._me}/{instance}"))

    def count_own(self) -> int:
        """The number of instances of this member."""
        self.refresh()
        held = self._held.get(self._me, {})
        return len(held) - (f"{self._me}/{MACHINE}" in held)

    def own(self) -> dict[str, Record]:
        """All instances of this member, by their ids."""
        self.refresh()
        ids = [key.partition("/")[2] for key in sorted(self._held.get(self._me, ()))]
        records = {each: self.get(each) for each in ids if each != MACHINE}
        return {each: record for each, record in records.items() if record is not None}

    def names(self) -> dict[str, tuple[str, ...]]:
        """The services that are shown, each with the tags of all its instances. One whose instances
        spell its name in several ways has the first of these.
        """
        self.refresh()
        if not self._list:
            offers = [{*offers.values()} for name, offers in self._names.items() if name != MACHINE]
            found = {min(each.name for each in some): some for some in offers}
            self._list = {
                name: tuple(sorted({tag for offer in found[name] for tag in offer.tags}))
                for name in sorted(found)
            }
        return dict(self._list)

    def found(self, name: str) -> list[Found]:
        """The instances of a service that are shown, in the order of their keys. Its name may be in
        any letter case.
        """
        self.refresh()
        return self._read(self._names.get(folded(name), ()) if name != MACHINE else ())

    def offered_by(self, member: str) -> list[Found]:
        """The instances of a member that are shown, in the order of their keys."""
        self.refresh()
        claim = self._claim(member)
        provider = None if claim is None else provider_of(claim)
        return self._read(self._held.get(provider, ()) if provider in self._providers else ())

    def _read(self, keys: Iterable[str]) -> list[Found]:
        """The instances with these keys."""
        instances, machines = [], dict[str, Record]()
        for key in sorted(keys):
            provider, _, instance = key.partition("/")
            record = _parse(self._map.kept(key))
            if record is not None and instance != MACHINE:
                if provider not in machines:
                    machines[provider] = (
                        _parse(self._map.kept(f"{provider}/{MACHINE}")) or NO_MACHINE
                    )
                seen = self._providers[provider].name
                instances.append(Found(instance, record, seen, machines[provider]))
        return instances

    def member(self, name: str) -> Member | None:
        """The member of an instance, as users see it: also one that had failed before this run."""
        claim = self._claim(name)
        return None if claim is None else self._membership.seen(claim)

    def lost(self) -> list[Member]:
        """The members that had failed before this run, and whose instances are shown."""
        self.refresh()
        claims = [
            claim for claim, _ in self._lost.values() if provider_of(claim) in self._providers
        ]
        return [self._membership.seen(claim) for claim in claims]

    def _claim(self, member: str) -> Claim | None:
        return self._membership.get(member) or self._lost.get(member, (None, 0))[0]

    def machines(self) -> dict[str, Record]:
        """What is known of the machines of members, by the names of these."""
        self.refresh()
        found = {
            seen.name: _parse(self._map.kept(f"{provider}/{MACHINE}"))
            for provider, seen in self._providers.items()
        }
        return {name: record for name, record in found.items() if record is not None}

    def member_with(self, instance: str) -> str | None:
        """The name of a member that has an instance with this id."""
        self.refresh()
        for provider, seen in self._providers.items():
            if f"{provider}/{instance}" in self._held.get(provider, {}):
                return seen.name
        return None

    def stamp(self, name: str) -> int:
        """A number that is another one after each change of a service; 0 if it is not there."""
        self.refresh()
        return self._stamps.get(folded(name), 0)

    def follow(self, follower: Callable[[str], None]) -> None:
        """Call a function with the name of each service that may have changed, and with an empty
        text when the list of services may have, until it is let go with `unfollow`.
        """
        self._followers[follower] = None

    def unfollow(self, follower: Callable[[str], None]) -> None:
        self._followers.pop(follower, None)

    # Which records are shown.

    def refresh(self) -> None:
        """Take in what has changed in the data and in the member table."""
        if not self._whole:
            self._held, self._names, self._providers, self._version = {}, {}, {}, -1
            self._whole = True
            for key in self._map:
                self._take_in(key)
        if self._store.internal:
            self._maps.tell()
        if self._version != self._membership.version:
            self._look_at_members()

    def _take_in(self, key: str | bytes) -> None:
        """A record may have changed."""
        if isinstance(key, bytes):
            return  # no member writes such a key
        self._work.add("services")
        whole, self._whole = self._whole, False
        value = self._map.kept(key)
        record, provider = _parse(value), key.partition("/")[0]
        records = self._held.setdefault(provider, {})
        known, fresh = records.pop(key, None), None
        if record is not None:
            fresh = Offer(record.name, tuple(record.tags))
            if fresh == known:
                fresh = known  # one object, where nothing has changed
            else:  # or where the service has other instances with the same tags
                same = next(iter(self._names.get(folded(record.name), {}).values()), None)
                fresh = same if fresh == same else fresh
            records[key] = fresh
        if not records:
            del self._held[provider]
            if self._failed.pop(provider, None) is not None:
                self._keep(provider, None)
        if provider in self._providers:
            self._show(key, known, fresh)
            if key == f"{provider}/{MACHINE}":
                self._note({offer.name for offer in records.values()})
        elif known is None:
            self._version = -1  # the table tells whether its member is there
        self._unsettled.pop(key, None)
        ours = provider == self._me and (key in self._mine or self._settled)
        if ours and value != self._mine.get(key):
            self._unsettled[key] = None
        self._whole = whole

    def _show(self, key: str, known: Offer | None, fresh: Offer | None) -> None:
        """An instance has changed, come, or gone."""
        self._note({offer.name for offer in (known, fresh) if offer is not None})
        if known is not None and (fresh is None or folded(fresh.name) != folded(known.name)):
            service = folded(known.name)
            del self._names[service][key]
            if not self._names[service]:
                del self._names[service], self._stamps[service]
        if fresh is not None:
            self._names.setdefault(folded(fresh.name), {})[key] = fresh
        if known != fresh:
            self._changed[""], self._list = None, {}

    def _note(self, names: Collection[str]) -> None:
        """These services have changed."""
        self._changes += 1
        for name in names:
            self._changed[name] = None
            self._stamps[folded(name)] = self._changes

    def _look_at_members(self) -> None:
        """The member table has changed, or a provider is new: show and hide instances."""
        self._whole, now = False, self._now
        before, self._providers = self._providers, {}
        failed, self._failed = self._failed, {}
        claims = [(claim, now) for claim in self._membership.claims()] if self._held else []
        for claim, since in (*claims, *self._still_lost()):
            provider = provider_of(claim)
            if provider not in self._held or claim.state is State.LEFT:
                continue
            if not claim.state.running:
                self._failed[provider] = failed.get(provider, since)
                if provider not in failed:
                    said = claim._replace(state=State.ALIVE, accuser="", refused=False, proof=b"")
                    self._keep(provider, Failure(self._store.clock.present(), said))
                if now - self._failed[provider] >= self._shown:
                    continue
            self._providers[provider] = Provider(
                claim.name, claim.state.running, claim.address.host
            )
        for provider in failed:
            if provider not in self._failed:
                self._keep(provider, None)
        for provider in before:
            if provider not in self._providers:
                for key, offer in self._held.get(provider, {}).items():
                    self._show(key, offer, None)
        for provider, seen in self._providers.items():
            if before.get(provider) != seen:
                for key, offer in self._held[provider].items():
                    self._show(key, offer if provider in before else None, offer)
        ends = [end for since in self._failed.values() if (end := since + self._shown) > now]
        if ends:
            self._timers.set("services of the failed", min(ends), self._hide)
        self._version, self._whole = self._membership.version, True

    def _still_lost(self) -> Iterable[tuple[Claim, int]]:
        """The members that had failed before this run, without those that are in the member table
        or have a successor there.
        """
        if self._lost:
            claims = self._membership.claims()
            known = {claim.name for claim in claims} | {provider_of(claim) for claim in claims}
            self._lost = {
                name: (claim, since)
                for name, (claim, since) in self._lost.items()
                if not known & {name, provider_of(claim)}
            }
        return self._lost.values()

    def _hide(self, now: int) -> None:
        """A member has failed long ago."""
        self._version = -1
        self.settle(now)

    # Upkeep.

    def start(self, now: int, failures: Iterable[Failure]) -> None:
        """Begin to run, with the providers that had failed at the end of the last run."""
        self._now, wall = now, self._store.clock.present()
        for failure in failures:
            claim = failure.claim._replace(state=State.FAILED)
            since = now - max(0, wall - failure.wall)
            self._lost[claim.name], self._failed[provider_of(claim)] = (claim, since), since
        self._version = -1
        self._work.add("services")
        if self._membership.recalled:
            self._timers.set("services of the absent", now + MISS, self._miss)

    def _miss(self, now: int) -> None:
        """Members that ran at the end of the last run have not been met, and did not leave."""
        for claim in self._membership.absent():
            self._lost.setdefault(claim.name, (claim._replace(state=State.FAILED), now))
        self._hide(now)

    def take_over(self) -> None:
        """This member has the data of the others: what it has of its last boot is its own now."""
        self.refresh()
        for key in self._held.get(self._me, ()):
            value = self._map.kept(key)
            if type(value) is bytes:
                self._mine.setdefault(key, value)
        self._settled = True

    def begin_anew(self) -> None:
        """This member has another key. It keeps the instances that were registered in this boot;
        those that came with a copied directory are the other member's.
        """
        before, mine = self._me, self._mine
        self._me = provider_of(self._membership.me)
        if self._me != before:
            self._mine, self._unsettled, self._round, self._settled = {}, {}, [], True
            for key, value in mine.items():
                own = key.replace(before, self._me, 1)
                self._mine[own] = value
                self._map.keep(own, value, self._life)

    @property
    def is_stale(self) -> bool:
        """Whether `settle` has something to do."""
        return (
            self._version != self._membership.version
            or bool(self._changed)
            or (bool(self._unsettled) and "services, own" not in self._timers)
            or bool(self._store.internal)
        )

    def settle(self, now: int) -> None:
        """Take in what has changed, restore own records, and tell the followers."""
        self._now = now
        self.refresh()
        if self._unsettled and "services, own" not in self._timers:
            self._timers.set("services, own", now + RESTORE, self._restore)
        if self._me in self._held and "services" not in self._timers:
            self._renew_at = now + RENEW
            self._timers.set("services", now + LOOK, self._renew)
        changed, self._changed = self._changed, {}
        for name in changed:
            for follower in list(self._followers):
                follower(name)

    def _restore(self, now: int) -> None:
        """Own records have ended while this process stood still, or another member has written
        them: undo that.
        """
        for key in list(islice(self._unsettled, RENEWED_AT_ONCE if self._maps.may_write else 0)):
            if key not in self._mine:
                self._store.remove([self._map.full(key)])
            elif self._map.kept(key) != self._mine[key]:
                self._map.keep(key, self._mine[key], self._life)
            self._unsettled.pop(key, None)
        self.settle(now)

    def _renew(self, now: int) -> None:
        """Write the own records again, some at a time, when it is time for that."""
        keys = list(self._mine) if self._settled else []
        if keys and not self._round and (now >= self._renew_at or self._ends_soon(keys[0])):
            self._round, self._renew_at = keys, now + RENEW
        for _ in range(min(RENEWED_AT_ONCE, len(self._round)) if self._maps.may_write else 0):
            key = self._round.pop()
            if key in self._mine:
                self._map.keep(key, self._mine[key], self._life)
        if self._me in self._held or self._mine:
            self._timers.set("services", now + (SECOND if self._round else LOOK), self._renew)

    def _ends_soon(self, key: str) -> bool:
        """Whether most of the life of a record is over: the clock was set, for it is renewed long
        before.
        """
        half = self._store.clock.present() / SECOND + self._life / 2
        return key not in self._map or (self._map.ends_at(key) or 0) < half


def folded(name: str) -> str:
    """The name of a service as all its spellings have it. DNS knows no letter case, so no other way
    to ask for a service does.
    """
    return name.lower()


def provider_of(claim: Claim) -> str:
    """Under which name a member keeps its records."""
    return _provider(claim.key, claim.more)


@lru_cache(MAX_MEMBERS)
def _provider(key: bytes, more: bytes) -> str:
    """The same; it is asked for all members after each change of their table."""
    return member_id(key).hex() if has_disk(more) else replica_name(more)


TYPES = [str, int, str, list, dict, int, str, list, dict]
"""Those of the fields of a record. Where there is no maintenance, it is None."""


def _parse(value: Value) -> Record | None:
    """A record as it is in the map, in one piece, which is smaller and faster there. None for one
    that is malformed, or not there. A later release may have added fields.
    """
    try:
        fields = unpack(value) if type(value) is bytes else None
    except CrdtError:
        return None
    if type(fields) is not list or len(fields) < len(TYPES):
        return None
    record = Record(*fields[: len(TYPES)])
    types = [*map(type, record._replace(maintenance=record.maintenance or ""))]
    if types != TYPES or any(type(check) is not list for check in record.checks):
        return None
    texts: list[object] = [*record.tags, *record.meta, *record.meta.values()]
    texts += [text for check in record.checks for text in check]
    return record if all(type(text) is str for text in texts) else None
