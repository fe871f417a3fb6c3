"""The copies of shards that one member has: how they become whole, and when they go.

* A member that holds a shard asks all others what its copy lacks, and takes that over. When each
  has answered that it has no more, the copy is *whole*: only then does it say that an entry does
  not exist. It begins at once where there are fewer whole copies than there have to be, and else
  after a while, so that short processes and short absences move nothing.
* A member that does not hold a shard any more drops its copy when all holders have answered that
  they have all of it: those whose copy is whole, and who do not give it up themselves. So no two
  rely on each other, whatever their tables say. Until then, its copy gets writes and is read.
* Where nobody has a whole copy, one can only become whole if its member is ready and none that had
  copies is missing. If it was alone, it starts from here again when it meets somebody.
* Whole copies are compared after changes.

All of this happens in *rounds*: one question to each member, about all shards that concern it, and
then what they lack of each other, a part at a time.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import msgpack

from coterie.crdt import CrdtError, HybridClock
from coterie.crdt.shard import CONTEXT, Shard, seen_in
from coterie.crdt.values import pack
from coterie.gossip.member import Claim, has_disk
from coterie.gossip.peer_context import Shared
from coterie.gossip.rpc import Answer, Calls
from coterie.gossip.timing import MILLISECOND, SECOND

from .placement import SHARDS, Part, Placement, bits

CALL = 2
"""The kind of calls about shards."""

OFFER, FETCH, TAKE = 1, 2, 3
"""What a call of a round asks for: what others have; what is lacking here; to take what is lacking
there."""

WHOLE, WAS_WHOLE, HAS_MORE, HAS_ALL, GIVES_UP = 1, 2, 4, 8, 16
"""What a member says of its copy, compared with that of the caller."""

PAUSE = 400 * MILLISECOND
"""The time between two rounds in which nothing was moved."""

AT_ONCE = 20 * MILLISECOND
"""The time from a change of who has what to the next round, while a member leaves. Several changes
come together."""

SOON = SECOND
"""So long is a member a holder before it takes over data of which a copy is lost."""

COMPARED_AFTER = 2 * SECOND
"""So long after a change whole copies are compared."""

LONGEST_PAUSE = 30 * SECOND
"""The longest time between two questions about copies that wait for a missing member."""

PATIENCE = 2 * SECOND
"""How long a round waits for an answer."""

MOVED_BYTES = 256 * 1024
"""About so many bytes are moved with one call: some milliseconds of work."""

MOVED_SHARDS = 64

MALFORMED = ValueError, TypeError, KeyError, IndexError, AttributeError, CrdtError
"""What messages raise that no member sends."""

WHOLE_KEY = b"w"
"""The key of the record that a copy is whole. Those of leaves begin with 2."""

TIDIED_AFTER = 60 * SECOND
"""The time after which it is looked again who has gone for good."""

KEEP = 15 * SECOND
"""What is left of a deletion is kept for longer than any request lasts."""


@dataclass(slots=True, eq=False)
class Copy:
    """A member's copy of one shard."""

    shard: Shard
    whole: bool = False
    was_whole: bool = False
    """Whether it was whole before this boot: only what is new has to be sent."""
    alone: bool = False
    """Whether it is whole because nobody else was there."""
    gives_up: bool = False
    """Whether this member does not hold it."""
    since: int = 0
    """When this member became its holder."""
    version: int = 0
    agreed: tuple[int, bytes] = -1, b""
    """The version at which all whole copies were the same, and a hash of who ran then."""
    compare_at: int = 0
    waits: tuple[int, bytes] = 0, b""
    """Until when it takes nothing over, if `Shards._situation` is still this."""
    is_blocked: bool = False
    """Whether it waits for a member that is missing."""
    measured: tuple[int, int, int] = -1, 0, 0
    """A version, with the entries and bytes that it had."""

    def measure(self) -> tuple[int, int]:
        """The number of entries, and their bytes."""
        if self.measured[0] != self.version:
            sizes = [len(key) + len(pack(value)) for key, value in self.shard.leaves()]
            self.measured = self.version, len(sizes), sum(sizes)
        return self.measured[1:]


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardsView:
    """The shards of all sharded maps, as one member sees them."""

    copies: int
    """How many copies of each there have to be."""
    held: int
    """The shards with a whole copy here."""
    entries: int
    """The entries in these."""
    bytes: int
    """The bytes in these."""
    lacking: int
    """The shards of which a holder has no whole copy yet, at any member."""
    moving: int
    """Those that this member takes over or gives up."""


class State(NamedTuple):
    """What another member says of its copy."""

    said: int
    seen: bytes
    """What it has seen, if it lacks something of ours."""


@dataclass(slots=True, eq=False)
class Round:
    """The questions that are under way."""

    asked: dict[int, list[str]]
    """Who was asked about each shard."""
    versions: dict[int, int]
    until: int
    """When it is given up: an answer may have been no answer."""
    waits: int = 0
    """The number of members that have not answered."""
    others_miss: bool = False
    """Whether a member misses somebody, or sees others than we do."""
    heard: dict[int, dict[str, State]] = field(default_factory=dict)


class Move(NamedTuple):
    """What one copy lacks of another one."""

    name: str
    shard: int
    seen: bytes | None
    """What that member has seen, if it gets something; None if it is asked."""


class Shards:
    """The copies of one member."""

    def __init__(
        self,
        shared: Shared,
        placement: Placement,
        calls: Calls,
        replica: str,
        clock: HybridClock,
        *,
        save: Callable[[bytes, bytes | None], None],
        drops: Counter[str],
    ) -> None:
        """`save` keeps a record for the next run, or deletes it."""
        self._shared = shared
        self._membership = shared.membership
        self._timers = shared.timers.scope(Shards)
        self._move_after = shared.timing.move_after
        self._calls = calls
        self._replica = replica
        self._made = 0
        """How many copies there have been."""
        self._clock = clock
        self._save = save
        self._has_disk = has_disk(shared.membership.me.more)
        self._drops = drops
        calls.handlers[CALL] = self._on_call
        self.placement = placement
        self.copies: dict[int, Copy] = {}
        self.requests: dict[int, Callable[[Claim, list[Any], int, Answer, int], None]] = {}
        """What carries out the calls that are not about a round."""
        self.settings = 2, 1.0
        """How many copies there have to be, and how much this member holds."""
        self._leaves = False
        self._left: Callable[[int], None] | None = None
        """Called when a leaving member has handed its copies over."""
        self._round: Round | None = None
        self._moves: deque[Move] = deque()
        self._retry = 0, 0, PAUSE
        """When to ask about blocked copies again, `placement.changes` at the last time, and the
        next pause.
        """
        self._is_moving = False
        self._moves_until = 0
        """When it is given up to wait for the answer about moved shards."""
        self._patience = PATIENCE
        """How long that takes; longer after a silence."""
        self._tidy_at = 0
        self._is_published = False

    # Taking part.

    @property
    def is_used(self) -> bool:
        """Whether this member takes part."""
        return self._is_published

    def use(self, now: int) -> None:
        """Take part from now on."""
        if not self._is_published:
            self._is_published = True
            self._publish()
            self._timers.set("shards", now, self._begin_round)

    def settle(self, now: int) -> None:
        """The internal map or the member table has changed."""
        if not self._is_published and self.placement.is_used and self._shared.readiness.ready:
            self.use(now)
        if self._is_published and self.placement.refresh():
            part = self.placement.parts.get(self._membership.me.name)
            if part is None or part != self._part():  # renamed, or deleted by another one
                self._publish()
            if any(part.leaves for part in self.placement.parts.values()):  # it waits for others
                self._timers.set("shards", now + AT_ONCE, self._begin_round)

    def _part(self) -> Part:
        whole = sum(1 << number for number, copy in self.copies.items() if copy.whole)
        return Part(self._membership.me.epoch, *self.settings, self._leaves, whole)

    def _publish(self) -> None:
        self.placement.publish(self._part())
        self.placement.refresh()

    def leave(self, now: int, until: int, then: Callable[[int], None]) -> None:
        """Hand all copies over, for as long as that; then call `then`."""
        is_last = not self._membership.others() and not self.placement.missing()
        if not self.copies or is_last:
            then(now)
            return
        self._leaves, self._left = True, then
        self._publish()
        self._timers.set("shards left", until, self._over)
        self._timers.set("shards", now, self._begin_round)

    def _over(self, now: int) -> None:
        then, self._left = self._left, None
        self._timers.stop("shards left")
        if any(self._is_last(number) for number in self.copies):
            self._shared.troubles.tell("last holder", now)
        if then is not None:
            then(now)

    def _is_last(self, number: int) -> bool:
        """Whether entries would be out of reach without the copy of this member."""
        me, whole = self._membership.me.name, self.placement.whole_at(number)
        return self.copies[number].measure()[0] > 0 and not any(name != me for name in whole)

    @property
    def size(self) -> int:
        """The bytes of all entries here."""
        return sum(copy.measure()[1] for copy in self.copies.values())

    def have_copies(self) -> bool:
        """Whether each shard has as many whole copies as there have to be, at whichever members."""
        if not self._is_published:
            return True
        placement = self.placement
        placement.refresh()
        parts = placement.parts.values()
        need = min(placement.copies, sum(bool(p.weight) and not p.leaves for p in parts))
        sure = [placement.sure(name) for name in placement.parts]
        at_least = [(1 << SHARDS) - 1] + [0] * need
        for whole in sure:
            for count in range(need, 0, -1):
                at_least[count] |= at_least[count - 1] & whole
        return at_least[need] == (1 << SHARDS) - 1

    def view(self) -> ShardsView:
        """The shards as users see them."""
        placement = self.placement
        placement.refresh()
        whole = [copy for copy in self.copies.values() if copy.whole]
        sizes = [copy.measure() for copy in whole]
        return ShardsView(
            copies=placement.copies if placement.parts else self.settings[0],
            held=len(whole),
            entries=sum(entries for entries, _ in sizes),
            bytes=sum(size for _, size in sizes),
            lacking=placement.lacking().bit_count(),
            moving=sum(not copy.whole or copy.gives_up for copy in self.copies.values()),
        )

    # Copies.

    def copy(self, number: int) -> Copy:
        """The copy of a shard, a new one if there was none."""
        if _checked(number) not in self.copies:
            # Under a new name: it may not know the writes of one that was here before.
            self._made += 1
            self.copies[number] = Copy(Shard(f"{self._replica}{self._made}", self._clock))
        return self.copies[number]

    def changed(self, number: int, keys: Iterable[bytes]) -> None:
        """Entries of a copy have changed."""
        copy, head = self.copies[number], number.to_bytes(2, "big")
        copy.version += 1
        for key in (*keys, CONTEXT) if self._has_disk else ():
            self._save(head + key, copy.shard.record(key))

    def load(self, records: dict[bytes, bytes]) -> None:
        """Take over the copies of an earlier run."""
        found: dict[int, dict[bytes, bytes]] = {}
        for key, record in records.items():
            found.setdefault(int.from_bytes(key[:2], "big") % SHARDS, {})[key[2:]] = record
        for number, entries in found.items():
            copy = self.copy(number)
            copy.was_whole = entries.pop(WHOLE_KEY, None) is not None
            copy.shard.load(entries)

    def _set_whole(self, number: int, *, whole: bool) -> None:
        copy = self.copies[number]
        copy.whole = whole
        copy.was_whole |= whole
        self._save(number.to_bytes(2, "big") + WHOLE_KEY, b"1" if whole else None)

    def _drop(self, number: int) -> None:
        copy, head = self.copies.pop(number), number.to_bytes(2, "big")
        for key in copy.shard.all():
            self._save(head + key, None)
        for key in (CONTEXT, WHOLE_KEY):
            self._save(head + key, None)

    # Rounds.

    def _begin_round(self, now: int) -> None:
        """Ask others about all copies that are not as they should be."""
        self._timers.set("shards", now + PAUSE, self._begin_round)
        self.settle(now)
        if self._round is not None and now >= self._round.until:
            self._round = None
        if now >= self._moves_until:
            self._is_moving = False
        if self._round is not None or self._is_moving or not self.placement.was_complete:
            return
        me = self._membership.me.name
        if now >= self._tidy_at and me == min(self.placement.running, default=""):
            self._tidy_at = now + TIDIED_AFTER
            self.placement.forget_gone()
        others = [name for name in self.placement.running if name != me]
        asked = self._to_ask(me, others, now)
        if not asked:
            return
        versions = {number: self.copies[number].version for number in asked}
        self._round = round_ = Round(asked, versions, now + 2 * PATIENCE)
        by_name: dict[str, list[int]] = {}
        for number, names in asked.items():
            round_.heard[number] = {}
            for name in names:
                by_name.setdefault(name, []).append(number)
        round_.waits = len(by_name)
        for name, numbers in by_name.items():
            seen = [self.copies[number].shard.summary() for number in numbers]
            heard = partial(self._heard, round_, name, numbers)
            self.ask(name, [OFFER, numbers, seen], now + PATIENCE, heard, now)
        if not by_name:
            self._end_round(round_, now)

    def _to_ask(self, me: str, others: list[str], now: int) -> dict[int, list[str]]:
        """Whom to ask about which copies."""
        placement, asked = self.placement, dict[int, list[str]]()
        retries, situation = self._retries(now), self._situation(placement.missing())
        held = placement.held_by(me)
        for number in bits(held):
            copy = self.copy(number)
            copy.since, copy.gives_up = copy.since or now, False
            if copy.alone and others:
                copy.alone = False
                self._set_whole(number, whole=False)
            until, earlier = copy.waits
            if not copy.whole:
                if (now >= until or earlier != situation) and (retries or not copy.is_blocked):
                    asked[number] = others
            elif copy.agreed != (copy.version, placement.table):
                copy.compare_at = copy.compare_at or now + COMPARED_AFTER
                if now >= copy.compare_at:
                    asked[number] = [n for n in placement.holders(number) if n != me]
        for number, copy in self.copies.items():
            if not held >> number & 1:
                copy.since, copy.gives_up, copy.alone = 0, True, False
                holders = placement.holders(number)
                if holders and all(placement.parts[n].whole >> number & 1 for n in holders):
                    asked[number] = holders
        return asked

    def _situation(self, missing: dict[str, Part]) -> bytes:
        """Who runs, and who may come back with copies."""
        return self.placement.table + "\0".join(sorted(missing)).encode()

    def _retries(self, now: int) -> bool:
        """Whether to ask about blocked copies, too: when something has changed, and else ever more
        seldom.
        """
        at, changes, pause = self._retry
        if changes != self.placement.changes:
            pause = PAUSE
        elif now < at and not self._leaves:
            return False
        self._retry = now + pause, self.placement.changes, min(2 * pause, LONGEST_PAUSE)
        return True

    def ask(
        self,
        name: str,
        what: list[Any],
        until: int,
        then: Callable[[list[Any] | None, int], None],
        now: int,
        latest: int = 0,
    ) -> None:
        """Call another member; `then` gets what it replies. See `Calls.call`."""

        def replied(body: bytes | None, now: int) -> None:
            try:
                then(None if body is None else _unpacked(body), now)
            except MALFORMED:
                self._drops["malformed"] += 1
                then(None, now)

        to = self.placement.running.get(name)
        if to is None:
            replied(None, now)
        else:
            self._calls.call(to, CALL, msgpack.packb(what), until, now, replied, latest)

    def _heard(
        self, round_: Round, name: str, numbers: list[int], said: list[Any] | None, now: int
    ) -> None:
        """A member has answered an offer, or has not."""
        if said is not None:
            misses, table, states = said
            round_.others_miss |= bool(misses) or table != self.placement.table
            for number, state in zip(numbers, states, strict=True):
                round_.heard[number][name] = State(*state)
        round_.waits -= 1
        if not round_.waits:
            self._end_round(round_, now)

    def _end_round(self, round_: Round, now: int) -> None:
        """Draw the conclusions, and begin to move what is lacking."""
        self._round = None
        self.placement.refresh()
        missing, left_behind = self.placement.missing(), self.placement.left_behind()
        me = self._membership.me.name
        held, before = self.placement.held_by(me), self._part().whole
        for number, names in round_.asked.items():
            copy, heard = self.copies.get(number), round_.heard[number]
            if copy is None:
                continue
            answered = len(heard) == len(names)
            has_all = not any(state.said & HAS_MORE for state in heard.values())
            copy.is_blocked = has_all and (bool(missing) or round_.others_miss)
            if not held >> number & 1:
                self._give_up(number, copy, round_, names)
            elif copy.whole:
                self._compared(copy, round_.versions[number], heard, answered, bool(missing))
            else:
                is_new = not missing and not round_.others_miss and self._shared.readiness.ready
                is_new = is_new and not left_behind >> number & 1
                self._complete(number, copy, heard, answered, is_new, missing, now)
            for name, state in heard.items():
                if copy.whole and state.said & HAS_MORE:
                    self._moves.append(Move(name, number, None))
                if state.said & WHOLE and not state.said & HAS_ALL:
                    self._moves.append(Move(name, number, state.seen))
        if self._part().whole != before:
            self._publish()
        if self._left is not None and not self.copies:
            self._over(now)
        self._move(now)

    def _complete(
        self,
        number: int,
        copy: Copy,
        heard: dict[str, State],
        answered: bool,
        is_new: bool,
        missing: dict[str, Part],
        now: int,
    ) -> None:
        """Let a copy become whole, or fetch what it lacks, from a whole one first."""
        lacking = [name for name, state in heard.items() if state.said & HAS_MORE]
        whole = [name for name, state in heard.items() if state.said & WHOLE]
        sources = [name for name in whole if name in lacking]
        if sources:
            there = sum(bool(state.said & (WHOLE | WAS_WHOLE)) for state in heard.values())
            there += copy.was_whole + sum(part.whole >> number & 1 for part in missing.values())
            wait = self._move_after if there >= self.placement.copies else SOON
            if any(part.leaves for part in self.placement.parts.values()):
                wait = 0
            copy.waits = copy.since + wait, self._situation(missing)
            if now >= copy.waits[0]:
                self._moves.append(Move(min(sources), number, None))
        elif lacking:
            self._moves.extend(Move(name, number, None) for name in lacking)
        elif answered and (whole or is_new):
            copy.alone = not heard
            self._set_whole(number, whole=True)

    def _give_up(self, number: int, copy: Copy, round_: Round, names: list[str]) -> None:
        """Drop a copy if all holders have all of it, and keep it."""
        heard = round_.heard[number].values()
        has_all = len(heard) == len(names) and all(
            state.said & WHOLE and state.said & HAS_ALL and not state.said & GIVES_UP
            for state in heard
        )
        is_same = copy.version == round_.versions[number]
        if has_all and is_same and names == self.placement.holders(number):
            self._drop(number)

    def _compared(
        self, copy: Copy, version: int, heard: dict[str, State], answered: bool, misses: bool
    ) -> None:
        """Whole copies were compared."""
        copy.compare_at = 0
        same = WHOLE | HAS_ALL
        if answered and all(
            state.said & same == same and not state.said & HAS_MORE for state in heard.values()
        ):
            copy.agreed = version, self.placement.table
            if not misses and copy.version == version:
                self._tidy(copy)

    def _tidy(self, copy: Copy) -> None:
        """Drop what is left of entries that are gone."""
        number = next(number for number, each in self.copies.items() if each is copy)
        gone = copy.shard.tidy(self._clock.wall() - KEEP)
        for key in gone:
            self._save(number.to_bytes(2, "big") + key, None)

    # Moving.

    def _move(self, now: int) -> None:
        """Move a part of what is lacking, and go on when that is done."""
        if not self._moves:
            self._is_moving = False
            return
        self._is_moving, self._moves_until = True, now + 2 * self._patience
        name, _, gets = self._moves[0]
        some = list[Move]()
        while self._moves and len(some) < MOVED_SHARDS:
            move = self._moves[0]
            if move.name != name or (move.seen is None) != (gets is None):
                break
            some.append(self._moves.popleft())
        some = [move for move in some if move.shard in self.copies]
        numbers = [move.shard for move in some]
        if gets is None:
            seen = [self.copies[number].shard.summary() for number in numbers]
            self.ask(name, [FETCH, numbers, seen], now + self._patience, self._fetched, now)
            return
        told, size = list[Any](), 0
        for move in some:
            if size > MOVED_BYTES:
                self._moves.appendleft(move)
                continue
            data = self.copies[move.shard].shard.lacking(seen_in(move.seen or b""))
            told.append([move.shard, data])
            size += len(data)
        self.ask(name, [TAKE, told], now + self._patience, self._moved, now)

    def _fetched(self, said: list[Any] | None, now: int) -> None:
        for number, data in said or ():
            self._take(number, data)
        self._moved(said, now)

    def _moved(self, said: list[Any] | None, now: int) -> None:
        """Go on. When all is done, the next round comes at once, unless somebody was silent.

        Who was silent may have had too little time, as for large values.
        """
        self._patience = PATIENCE if said is not None else min(2 * self._patience, 8 * PATIENCE)
        self._move(now)
        if not self._is_moving and said is not None:
            self._timers.set("shards", now + 1, self._begin_round)

    def _take(self, number: int, data: bytes) -> None:
        if self.placement.held_by(self._membership.me.name) >> number & 1 or number in self.copies:
            shard = self.copy(number).shard
            before = shard.summary()
            keys = shard.take(data)
            if keys or shard.summary() != before:
                self.changed(number, keys)

    # Calls of others.

    def _on_call(self, caller: Claim, body: bytes, until: int, answer: Answer, now: int) -> None:
        try:
            what, *rest = _unpacked(body)
            match what:
                case 1:
                    said = self._offered(*rest)
                case 2:
                    said = self._wanted(*rest)
                case 3:
                    for number, data in rest[0]:
                        self._take(_checked(number), data)
                    said = []
                case _:
                    self.requests[what](caller, rest, until, answer, now)
                    return
        except MALFORMED:
            self._drops["malformed"] += 1
            return
        answer(msgpack.packb(said), now)

    def _offered(self, numbers: list[int], seen: list[bytes]) -> list[Any]:
        """Compare our copies with those of the caller."""
        self.placement.refresh()
        states = [
            self._state(self.copies.get(_checked(number)), seen_there)
            for number, seen_there in zip(numbers, seen, strict=True)
        ]
        return [bool(self.placement.missing()), self.placement.table, states]

    def _state(self, copy: Copy | None, seen: bytes) -> State:
        if copy is None:
            return State(HAS_ALL if not seen_in(seen) else 0, b"")
        theirs, shard = seen_in(seen), copy.shard
        has_all = shard.has(theirs)
        said = WHOLE * copy.whole | WAS_WHOLE * copy.was_whole | GIVES_UP * copy.gives_up
        said |= HAS_ALL * has_all | HAS_MORE * (not shard.is_seen_by(theirs))
        return State(said, b"" if has_all else shard.summary())

    def _wanted(self, numbers: list[int], seen: list[bytes]) -> list[Any]:
        """What the caller lacks, as far as it goes with one call."""
        found, size = list[Any](), 0
        for number, seen_there in zip(numbers, seen, strict=True):
            copy = self.copies.get(_checked(number))
            if copy is not None and size <= MOVED_BYTES:
                found.append([number, copy.shard.lacking(seen_in(seen_there))])
                size += len(found[-1][1])
        return found

    def check(self) -> None:
        """Assert what always holds."""
        assert all(0 <= number < SHARDS for number in self.copies)


def _unpacked(body: bytes) -> list[Any]:
    found = msgpack.unpackb(body)
    if type(found) is not list:
        raise ValueError
    return found


def _checked(number: Any) -> int:
    if type(number) is not int or not 0 <= number < SHARDS:
        raise ValueError
    return number
