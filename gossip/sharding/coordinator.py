"""Reads and writes of entries in sharded maps, at whichever members they are.

*A write* is carried out by the first member in the order of its shard that answers. That one sends
the entry to all that have a whole copy, and to as many others as it takes, until they confirm. When
as many members have it as there have to be copies, the write is acknowledged. It keeps the time
stamp that its caller gave it. So it happens once, although its caller asks another member when one
is silent; and never after a later write, for then it is `OVERTAKEN`, and whoever still waits for it
gives it a later stamp.

*A read* asks whole copies, the own one first, until one has what this member has written to the
shard itself. If none has that any more, any whole copy counts. Where no whole copy can be reached,
an entry that is nowhere found is out of reach, and not absent.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import msgpack

from coterie.crdt import HybridClock, Store
from coterie.crdt.values import DELETED, ENDING, Timed, Value, pack, unpack
from coterie.gossip.member import Claim
from coterie.gossip.peer_context import Shared
from coterie.gossip.rpc import Answer, Calls
from coterie.gossip.timing import MILLISECOND, SECOND

from .rebalancing import Shards

PUT, KEEP, READ, LIST = 4, 5, 6, 7
"""What a call asks for: to carry out a write; to keep an entry; for entries; for all entries of a
map in some shards."""

STORED, OVERTAKEN, REFUSED = 1, 2, 3
"""What became of a write."""

NOTHING, FOUND, ABSENT_OR_FOUND, OWN = 0, 1, 2, 3
"""What an answer to a read is worth: there is nothing, in a copy that is not whole; something is,
in such a one; a whole copy; and one that has what the reader wrote."""

SILENT = 120 * MILLISECOND
"""So long an answer is waited for before the next member is asked as well."""

SLOWEST = MILLISECOND // 2048
"""The time for a byte of a large value, also at a busy member."""

AGAIN = SECOND
"""So long all members are asked again for what none of them knows: a copy may soon be whole."""

LATE = 5 * SECOND
"""A write is carried out if its time stamp is not older than this."""

LISTED_BYTES = 2**20
"""After so many bytes a member lists no further shard in one reply."""

OWN_MAX = 20
"""So many of its own writes to a shard a member remembers."""


class Unreachable(Exception):  # noqa: N818  # an outcome
    """No whole copy could be reached, or not as many members as there have to be copies."""


class Refused(Exception):  # noqa: N818  # likewise
    """A member has no room for an entry."""


Done = Callable[[Exception | None, int], None]
"""Told how a write has ended."""


@dataclass(slots=True, eq=False)
class Write:
    """A write of our user."""

    shard: int
    key: bytes
    payload: bytes
    end: int
    until: int
    done: Done | None
    stamp: int = 0
    tries: int = 0


@dataclass(slots=True, eq=False)
class Job:
    """A write on its way to enough members."""

    shard: int
    key: bytes
    dot: tuple[str, int]
    need: int
    until: int
    answer: Answer | None
    kept: set[str] = field(default_factory=set)
    asked: set[str] = field(default_factory=set)


class Listed(NamedTuple):
    """What one shard has of a map."""

    entries: list[tuple[bytes, bytes]]
    """Keys and encoded values, in order of the keys."""


class Found(NamedTuple):
    """What a copy has under a key."""

    kind: int
    stamp: int
    value: bytes | None
    """Encoded; None where there is no entry."""
    end: int = 0
    """When it ends, in tenths of a second since 1970; 0 if it stays."""


NO_ANSWER = Found(NOTHING, 0, None)


Place = tuple[int, bytes]
"""A shard, and a key there; or the beginning of the keys that are to be listed."""


@dataclass(slots=True, eq=False)
class Reading:
    """A read of some entries, or of all in some shards."""

    what: int
    """READ or LIST."""
    left: dict[Place, list[str]]
    """Those that are not found yet, each with the members that were asked."""
    until: int
    done: Callable[[dict[Place, Any], int], None]
    again_until: int = 0
    best: dict[Place, Any] = field(default_factory=dict)
    waits: int = 0


class Requests:
    """The reads and writes of one member's user, and its part in those of others."""

    def __init__(
        self,
        shared: Shared,
        shards: Shards,
        calls: Calls,
        store: Store,
        saved: Callable[[Callable[[int], None], int], None],
    ) -> None:
        """`saved` calls a function when all that was kept until now is on the disk."""
        self._shared = shared
        self._membership = shared.membership
        self._timers = shared.timers.scope(Requests)
        self._shards = shards
        self._calls = calls
        self._store = store
        self._clock: HybridClock = store.clock
        self._saved = saved
        self._number = 0
        self._own: dict[int, dict[tuple[str, int], None]] = {}
        """The last acknowledged writes of this member's user, by shard."""
        shards.requests |= {
            PUT: self._on_put,
            KEEP: self._on_keep,
            READ: self._on_read,
            LIST: self._on_list,
        }

    @property
    def is_ready(self) -> bool:
        """Whether this member knows all others, and so the holders."""
        placement = self._shards.placement
        placement.refresh()
        return self._shared.readiness.ready and placement.was_complete

    def _ask(
        self,
        name: str,
        what: list[Any],
        until: int,
        then: Callable[[list[Any] | None, int], None],
        now: int,
        latest: int = 0,
    ) -> None:
        """Ask another member, or this one; `then` gets the reply, or None."""
        if name != self._membership.me.name:
            self._shards.ask(name, what, until, then, now, latest)
            return

        waits = [then]

        def answer(body: bytes, now: int) -> None:
            if waits:
                waits.pop()(msgpack.unpackb(body), now)

        def give_up(now: int) -> None:
            if waits:
                waits.pop()(None, now)

        self._shards.requests[what[0]](self._membership.me, what[1:], until, answer, now)
        if waits:
            self._later(until, give_up)

    def _later(self, at: int, do: Callable[[int], None]) -> None:
        self._number += 1
        self._timers.set(("shards, later", self._number), at, do)

    # Writing.

    def put(
        self, shard: int, key: bytes, payload: Value, end: int, until: int, now: int, done: Done
    ) -> None:
        """Write an entry; `DELETED` deletes it. It ends at `end`, in tenths of a second, unless
        that is 0. `done` is called with what went wrong, or None.
        """
        self._shards.use(now)
        data = b"" if payload is DELETED else pack(payload)
        self._try(Write(shard, key, data, end, until, done), now)

    def _try(self, write: Write, now: int) -> None:
        """Ask the next member to carry a write out."""
        if write.done is None:
            return
        placement = self._shards.placement
        order = placement.order(write.shard) if self.is_ready else []
        if now >= write.until:
            holding = any(part.weight for part in placement.parts.values())
            why = "too few members have confirmed it"
            none = "shard_weight is 0 at all members, so none holds anything"
            self._end(write, Unreachable(why if holding else none), now)
        elif not order:
            self._later(min(now + SILENT, write.until), partial(self._try, write))
        else:
            write.stamp = write.stamp or self._clock.tick()
            need = min(placement.copies, len(order))
            what = [PUT, write.shard, write.key, write.payload, write.end, write.stamp, need]
            name = order[write.tries % len(order)]
            write.tries += 1
            patience = 5 * SILENT + write.tries * len(write.payload) * SLOWEST
            until = min(now + patience, write.until)
            then = partial(self._written, write, write.stamp)
            self._ask(name, what, until, then, now, write.until)

    def _written(self, write: Write, stamp: int, said: list[Any] | None, now: int) -> None:
        """What a member says of a write."""
        if write.done is None or stamp != write.stamp:
            return
        if said is None:
            self._try(write, now)
        elif said[0] == STORED:
            own = self._own.setdefault(write.shard, {})
            own[str(said[1]), int(said[2])] = None
            if len(own) > OWN_MAX:
                del own[next(iter(own))]
            self._end(write, None, now)
        elif said[0] == OVERTAKEN:
            write.stamp = self._clock.tick(int(said[1]))
            self._try(write, now)
        else:
            self._end(write, Refused(str(said[1])), now)

    def _end(self, write: Write, error: Exception | None, now: int) -> None:
        done, write.done = write.done, None
        if done is not None:
            done(error, now)

    def _on_put(self, _: Claim, what: list[Any], until: int, answer: Answer, now: int) -> None:
        """Carry a write out, once."""
        number, key, data, end, stamp, need = what
        payload: Any = DELETED if not data else Timed.of(end, data) if end else unpack(data)
        shard = self._shards.copy(number).shard
        last, _held = shard.held(key)
        if stamp == last and shard.payload(key) == payload:
            pass  # it came again
        elif stamp <= last or stamp < self._clock.wall() - LATE:
            answer(msgpack.packb([OVERTAKEN, max(last, self._clock.wall())]), now)
            return
        elif why := self._no_room(payload, shard.payload(key)):
            answer(msgpack.packb([REFUSED, why]), now)
            return
        else:
            shard.write(key, payload, stamp)
            self._shards.changed(number, [key])
        job = Job(number, key, shard.last_dot(key), need, until, answer)
        self._spread(job, now)
        self._saved(partial(self._kept, job, self._membership.me.name), now)

    def _no_room(self, payload: Any, before: Any) -> str:
        limits = self._store.limits
        if limits is None or payload is DELETED or not (why := limits.full()):
            return ""
        return "" if len(pack(payload)) <= len(pack(before)) else why

    def _spread(self, job: Job, now: int) -> None:
        """Send a write to all that have a whole copy, and to enough others, until they confirm."""
        if job.answer is None or now >= job.until or job.shard not in self._shards.copies:
            return
        me, placement = self._membership.me.name, self._shards.placement
        past = {me, *job.asked}
        whole = [name for name in placement.whole_at(job.shard) if name not in past]
        order = [n for n in placement.order(job.shard) if n not in past and n not in whole]
        lacking = job.need - len({*job.kept, me}) - len(whole)
        chosen = whole + order[: max(0, lacking)]
        data = self._shards.copies[job.shard].shard.leaf(job.key)
        for name in chosen:
            job.asked.add(name)
            self._ask(
                name, [KEEP, job.shard, data], job.until, partial(self._confirmed, job, name), now
            )
        if len(job.kept) < job.need:
            self._later(min(now + SILENT, job.until), partial(self._spread, job))

    def _confirmed(self, job: Job, name: str, said: list[Any] | None, now: int) -> None:
        if said is not None:
            self._kept(job, name, now)

    def _kept(self, job: Job, name: str, now: int) -> None:
        """A member has the write."""
        job.kept.add(name)
        if len(job.kept) >= job.need and job.answer is not None:
            answer, job.answer = job.answer, None
            answer(msgpack.packb([STORED, *job.dot]), now)

    def _on_keep(self, _: Claim, what: list[Any], __: int, answer: Answer, now: int) -> None:
        """Keep an entry that another member has written."""
        number, data = what
        keys = self._shards.copy(number).shard.take_write(data)
        self._shards.changed(number, keys)
        self._saved(partial(answer, msgpack.packb([])), now)

    # Reading.

    def here(self, shard: int, key: bytes) -> Value:
        """The value of a key by the copy of this member, `DELETED` where it has none; None if that
        may lack something.
        """
        copy, own = self._shards.copies.get(shard), self._own.get(shard)
        if copy is None or not copy.whole or (own and not copy.shard.has_all(own)):
            return None
        return copy.shard.held(key)[1]

    def get(
        self,
        keys: Sequence[tuple[int, bytes]],
        until: int,
        now: int,
        done: Callable[[dict[tuple[int, bytes], Found], int], None],
    ) -> None:
        """Read entries, each by its shard and key; `done` gets what was found of each."""
        self._shards.use(now)
        self._go_on(Reading(READ, {each: [] for each in keys}, until, done), now)

    def entries_in(
        self,
        shards: Sequence[int],
        beginning: bytes,
        until: int,
        now: int,
        done: Callable[[dict[Place, Listed], int], None],
    ) -> None:
        """Read all entries in these shards whose keys begin so; shards that are out of reach are
        missing from what `done` gets.
        """
        self._shards.use(now)
        left: dict[Place, list[str]] = {(shard, beginning): [] for shard in shards}
        self._go_on(Reading(LIST, left, until, done), now)

    def _go_on(self, reading: Reading, now: int) -> None:
        """Ask the next member for each entry that was not found yet."""
        if not self.is_ready and now < reading.until:
            self._later(min(now + SILENT, reading.until), partial(self._go_on, reading))
            return
        reading.again_until = reading.again_until or min(now + AGAIN, reading.until)
        by_name: dict[str, list[Place]] = {}
        unknown = list[Place]()
        for each, asked in [*reading.left.items()]:
            name = self._next(each[0], asked) if now < reading.until else None
            if name is None and now < reading.again_until and not _is_known(reading, each):
                unknown.append(each)
            elif name is None:
                del reading.left[each]
            else:
                asked.append(name)
                by_name.setdefault(name, []).append(each)
        if not by_name and unknown:
            for each in unknown:
                reading.left[each].clear()
            self._later(min(now + SILENT, reading.again_until), partial(self._go_on, reading))
            return
        if not by_name:
            reading.done(reading.best, now)
            return
        reading.waits = len(by_name)
        for name, some in by_name.items():
            own = [[*self._own.get(shard, ())] for shard, _ in some]
            patience = SILENT if reading.what == READ else 10 * SILENT
            until = min(now + patience, reading.until)
            then = partial(self._was_read, reading, name, some)
            self._ask(name, [reading.what, some, own], until, then, now, reading.until)

    def _next(self, shard: int, asked: list[str]) -> str | None:
        """The next member to ask: this one if it has a whole copy, others that have, then all."""
        placement, me = self._shards.placement, self._membership.me.name
        copy = self._shards.copies.get(shard)
        first = [me] if copy is not None and copy.whole else []
        whole, order = placement.whole_at(shard), placement.order(shard)
        for name in chain(first, whole, order, placement.running):
            if name not in asked:
                return name
        return None

    def _was_read(
        self,
        reading: Reading,
        name: str,
        some: list[Place],
        said: list[Any] | None,
        now: int,
    ) -> None:
        if said is not None:
            for each in some[len(said) :]:  # there was no room for it
                reading.left[each].remove(name)
        for each, answer in zip(some, said or [], strict=False):
            if reading.what == LIST:
                if answer is not None:
                    reading.best[each] = Listed([(key, value) for key, value in answer])
                    del reading.left[each]
                continue
            found, best = Found(*answer), reading.best.get(each)
            if best is not None:
                latest = max(found, best, key=lambda one: one.stamp)
                found = latest._replace(kind=max(found.kind, best.kind))
            reading.best[each] = found
            if found.kind == OWN:
                reading.left.pop(each, None)
        reading.waits -= 1
        if not reading.waits:
            self._go_on(reading, now)

    def _on_read(self, _: Claim, what: list[Any], __: int, answer: Answer, now: int) -> None:
        some, own = what
        found = [
            self._found(number, key, [(dot[0], dot[1]) for dot in dots])
            for (number, key), dots in zip(some, own, strict=True)
        ]
        answer(msgpack.packb(found), now)

    def _on_list(self, _: Claim, what: list[Any], __: int, answer: Answer, now: int) -> None:
        found, size = list[Any](), 0
        for number, beginning in what[0]:
            copy = self._shards.copies.get(number)
            if copy is None or not copy.whole:
                found.append(None)
                continue
            if size > LISTED_BYTES:
                break
            leaves = copy.shard.leaves()
            some = sorted((key, pack(value)) for key, value in leaves if key.startswith(beginning))
            found.append(some)
            size += sum(len(key) + len(value) for key, value in some)
        answer(msgpack.packb(found), now)

    def _found(self, number: int, key: bytes, own: list[tuple[str, int]]) -> Found:
        copy = self._shards.copies.get(number)
        if copy is None:
            return NO_ANSWER
        stamp, value = copy.shard.held(key)
        data, payload = None if value is DELETED else pack(value), copy.shard.payload(key)
        end = payload.end if type(payload) in ENDING else 0
        if not copy.whole:
            return Found(NOTHING if data is None else FOUND, stamp, data, end)
        return Found(OWN if copy.shard.has_all(own) else ABSENT_OR_FOUND, stamp, data, end)


def _is_known(reading: Reading, each: Place) -> bool:
    """Whether a member has answered that would know this."""
    best = reading.best.get(each)
    return best is not None and (isinstance(best, Listed) or best.kind != NOTHING)
