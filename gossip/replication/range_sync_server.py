"""Answers members that compare all keys with this one: which ranges differ, and what is in them.

An answer is made in steps, and one member gets one after the other, so that many newcomers together
do not keep this member from its probes.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from operator import eq, ge
from typing import NamedTuple

from coterie.crdt import Store
from coterie.crdt.leaf_hashes import HASH_BITS
from coterie.gossip.member import Claim
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import MILLISECOND
from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.key_ranges import unpack_bounds
from coterie.gossip.wire.messages import (
    HASH_BYTES,
    LEAF_BYTES,
    LEAVES,
    RANGES,
    Compare,
    Compared,
    Fetch,
    Section,
    encode,
)

from .flow_control import WINDOW_MAX
from .range_hashes import STEP_KEYS, RangeHashes

ANSWER_KEYS = 2048
"""The most leaves that are sent in one answer: some milliseconds of encoding."""

BULK_KEYS = 512
"""The least leaves that a member lacks in a range for which a section is larger than a datagram.
Each section costs both sides as much as fifty leaves."""

SECTION_BYTES = 100
"""Room in a datagram for what a section has beside its fragment: a key, mostly."""


class Hashed(NamedTuple):
    """A `Compare` whose ranges are being hashed here."""

    session: int
    ranges: RangeHashes
    theirs: list[bytes]
    context: bytes


class Wanted(NamedTuple):
    """A range of which a member lacks something."""

    low: bytes
    high: bytes
    """Empty for the end of all keys."""
    leaves: dict[bytes, int]
    """The hashes of what it has, each with its place."""


class Fetched(NamedTuple):
    """A `Fetch` that waits for its answer."""

    session: int
    window: int
    ranges: list[Wanted]


class Differences:
    """Tells other members how this one's keys differ from theirs."""

    def __init__(self, shared: Shared, store: Store) -> None:
        self._membership = shared.membership
        self._timers = shared.timers.scope(Differences)
        self._outbox = shared.outbox
        self._store = store
        self._waiting: dict[str, Hashed | Fetched] = {}
        """By member, its latest request, if that is not answered yet."""
        self._shipped: dict[str, range] = {}
        """By member, the numbers of the parcels in the latest answer."""

    def forget(self, name: str) -> None:
        """A member is gone, or runs anew."""
        self._waiting.pop(name, None)
        self._shipped.pop(name, None)

    def on_compare(self, compare: Compare, sender: str, now: int) -> None:
        """Tell a member in which ranges its leaves are the same as ours."""
        ends, hashes = unpack_bounds(compare.ends, RANGES), compare.hashes
        if not ends or ends[-1] or len(hashes) != HASH_BYTES * len(ends):
            raise Dropped("malformed")
        theirs = [hashes[at : at + HASH_BYTES] for at in range(0, len(hashes), HASH_BYTES)]
        ranges, context = RangeHashes(self._store, ends), self._store.outline()
        self._waiting[sender] = Hashed(compare.session, ranges, theirs, context)
        self._answer(now)

    def on_fetch(self, fetch: Fetch, sender: str, now: int) -> None:
        """Send a member what it lacks in some ranges."""
        self._waiting[sender] = Fetched(fetch.session, fetch.window, _wanted(fetch))
        self._answer(now)

    def _answer(self, now: int) -> None:
        """Do a step for one member, when all leaves are hashed and sorted."""
        if self._waiting and not self._store.hashes.prepare():
            name = next(iter(self._waiting))
            request, other = self._waiting.pop(name), self._membership.get(name)
            if other is None:
                pass
            elif isinstance(request, Fetched):
                self._replace_answer(other, self._sections(request), now)
            elif request.ranges.advance():
                self._waiting[name] = request  # behind the others
            else:
                same = list(map(eq, request.ranges.hashes, request.theirs))
                answer = Compared(request.session, pack_bits(same), request.context)
                self._outbox.send_message(other, answer)
        if self._waiting:
            self._timers.set("answer", now + MILLISECOND, self._answer)

    def _replace_answer(self, other: Claim, sections: list[Section], now: int) -> None:
        """Send an answer. The member has no use for the last one, which may be large."""
        chunks = self._outbox.chunks
        for number in self._shipped.get(other.name, ()):
            chunks.forget(number)
        before = chunks.number
        self._send(other, sections)
        self._shipped[other.name] = range(before + 1, chunks.number + 1)
        chunks.forget_soon(now)

    def _send(self, other: Claim, sections: list[Section]) -> None:
        """Send an answer, in as few datagrams as possible."""
        frames: list[bytes] = []
        left = self._outbox.room
        for section in sections:
            frame = encode(section)
            if frames and len(frame) > left:
                self._outbox.send(other, *frames)
                frames, left = [], self._outbox.room
            frames.append(frame)
            left -= len(frame)
        self._outbox.send(other, *frames)

    def _sections(self, request: Fetched) -> list[Section]:
        """What a member lacks in the ranges, as far as it fits into the answer."""
        store, nothing = self._store, self._store.outline()
        size = max(self._outbox.room - SECTION_BYTES, 4 * len(nothing))
        room = min(WINDOW_MAX, request.window) * self._outbox.room
        looked, sent = 0, 0
        sections: list[Section] = []
        for place, (low, high, theirs) in enumerate(request.ranges):
            if looked == STEP_KEYS or sent == ANSWER_KEYS:
                break
            same, keys, stop = [False] * len(theirs), list[bytes](), high
            if not theirs:  # as of a newcomer: it lacks all of them
                most = min(STEP_KEYS - looked, ANSWER_KEYS - sent)
                keys = list(islice(store.hashes.range_keys(low, high or None), most + 1))
                if len(keys) > most:
                    stop = keys.pop()
                looked, sent = looked + len(keys), sent + len(keys)
            for key, hashed in store.hashes.leaf_hashes(low, high or None) if theirs else ():
                if looked == STEP_KEYS or sent == ANSWER_KEYS:
                    stop = key
                    break
                looked += 1
                at = theirs.get(leaf_hash(hashed)) if store.hashes.is_told_by_hash(key) else None
                if at is None:
                    keys.append(key)
                    sent += 1
                else:
                    same[at] = True
            section = Section(request.session, 0, place, b"", b"", pack_bits(same), nothing)
            if not keys:
                sections.append(section._replace(high=b"" if stop == high else stop))
                room -= SECTION_BYTES + len(nothing)
            after = [*keys[1:], stop]
            # Where a member lacks much, a range goes as a whole, in chunks at the member's pace.
            whole = max(size, room) if len(keys) >= BULK_KEYS else size
            for part, fragment in store.fragments(dict.fromkeys(keys, ()), whole, compared=True):
                end, after = after[len(part) - 1], after[len(part) :]
                shown = b"" if end == high else end
                sections.append(section._replace(high=shown, fragment=fragment))
                section = section._replace(low=end)
                room -= SECTION_BYTES + len(fragment)
                if whole > size and room < whole // 2:
                    room = 0  # the rest would overtake it
                if room <= 0:
                    break
            if room <= 0 or stop != high:
                break
        sections[-1] = sections[-1]._replace(end=1)
        return sections


def leaf_hash(hashed: int) -> bytes:
    """The hash of a leaf as it travels."""
    return hashed.to_bytes(HASH_BITS // 8, "big")[:LEAF_BYTES]


def pack_bits(flags: Sequence[bool]) -> bytes:
    """A bit for each, from the lowest one of the first byte on."""
    number = sum(1 << at for at, flag in enumerate(flags) if flag)
    return number.to_bytes(-(-len(flags) // 8), "little")


def unpack_bits(data: bytes, count: int) -> list[bool]:
    """So many flags of an untrusted message; `Dropped` when it has more or fewer."""
    if len(data) != -(-count // 8):
        raise Dropped("malformed")
    number = int.from_bytes(data, "little")
    return [bool(number >> at & 1) for at in range(count)]


def _wanted(fetch: Fetch) -> list[Wanted]:
    """The ranges of an untrusted request; `Dropped` when it is malformed."""
    bounds = unpack_bounds(fetch.bounds, 2 * RANGES)
    lows, highs, counts = bounds[::2], bounds[1::2], fetch.counts
    if not 0 < len(lows) == len(highs) == len(counts) or sum(counts) > LEAVES:
        raise Dropped("malformed")
    if any(map(ge, lows, highs[:-1])) or (highs[-1] and lows[-1] >= highs[-1]):
        raise Dropped("malformed")
    if len(fetch.leaves) != LEAF_BYTES * sum(counts):
        raise Dropped("malformed")
    ranges: list[Wanted] = []
    hashes = iter(
        [fetch.leaves[at : at + LEAF_BYTES] for at in range(0, len(fetch.leaves), LEAF_BYTES)]
    )
    for low, high, count in zip(lows, highs, counts, strict=True):
        leaves = {hashed: place for place, hashed in enumerate(islice(hashes, count))}
        ranges.append(Wanted(low, high, leaves))
    return ranges
