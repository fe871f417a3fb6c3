"""Comparisons of all keys, for a member that lacks events which are in no log any more.

That is a newcomer, or a member that was away for so long that the others no longer waited for it.
It needs few round trips, and little beside what differs:

1. It sends the hashes of its leaves, range by range (`Compare`), and hears where the other member
   has the same (`Compared`). A member with few leaves begins with the second step.
2. In the other ranges it sends a short hash of each leaf (`Fetch`), and gets those that it lacks
   (`Section`), a window of datagrams at a time.

What happens meanwhile is in the logs, and is pulled afterwards. `coterie.crdt.range_sync` says why
the result is exact. `differences.py` has the other side.

What differs is kept until all ranges are there, and taken over in one step, so that no part of a
batch shows (`coterie.crdt.batch`). If there was a new batch meanwhile, a range may be from before
it: then the comparison begins anew. Where much differs or batches do not cease, parts do show.

Two members that have seen the same events and hold other data are repaired in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import compress, islice
from typing import NamedTuple

from coterie.crdt import CausalContext, CrdtError, Store
from coterie.crdt.batch import BYTES_MAX, needed
from coterie.crdt.fragment import Entry, Fragment
from coterie.crdt.keys import between
from coterie.crdt.range_sync import Comparison, Range
from coterie.gossip.member import Claim
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import MILLISECOND
from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.key_ranges import pack_bounds
from coterie.gossip.wire.messages import HASH_BYTES, RANGES, Compare, Compared, Fetch, Section

from .flow_control import WINDOW, next_window
from .range_hashes import STEP_KEYS, RangeHashes
from .range_sync_server import leaf_hash, unpack_bits

RANGE_KEYS = 48
"""The leaves of a range, where they are not too many for `RANGES`: where one leaf in a thousand
differs, the hashes of ranges and those of single leaves then cost about the same."""

FEW_KEYS = 1024
"""The most leaves that are hashed one by one at once: some datagrams."""

FETCHED_KEYS = 5120
"""The most leaves of which one request has the hashes: about as many datagrams as a first answer
may have."""

KEPT_BYTES = BYTES_MAX
"""The most bytes that are kept to be taken over in one step: as many as a batch can have. It takes
some tenths of a second, in which this member answers nobody. The others forgive it that, also where
the processor is busy."""

ROUNDS = 5
"""The most comparisons in a row that are given up because of new batches."""


class Asked(NamedTuple):
    """A range of which the other member was asked for what is not here."""

    low: bytes
    high: bytes | None
    leaves: list[tuple[bytes, Entry, bytes]]
    """The keys and live writes here, each with the hash that was sent."""


class Agreed(NamedTuple):
    """The ranges in which the other member had what was here."""

    seen: Fragment
    """What it had seen."""
    version: int
    """That of our store before these ranges were hashed."""
    ranges: list[tuple[Range, bytes]]
    """Each with its hash, the last one first."""


class Comparisons:
    """Compares this member's keys with those of another, and answers others that do."""

    def __init__(
        self,
        shared: Shared,
        store: Store,
        session: Callable[[], int],
        done: Callable[[str, CausalContext | None, int], None],
    ) -> None:
        """`session` gives the next number of a session. `done` is called with the other member, and
        with what that had seen if it told, when what is left can be pulled.
        """
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Comparisons)
        self._outbox = shared.outbox
        self._store = store
        self._next_session = session
        self._done = done
        self._session: int | None = None
        self._with: str | None = None
        self._hashes: RangeHashes | None = None
        """The hashes of our ranges, from the beginning of a comparison until it is known which
        ranges differ; None also when there are few leaves."""
        self._agreed: Agreed | None = None
        """What has to be looked at again, because this member has changed something since."""
        self._asked: list[Asked] = []
        self._window = WINDOW
        self._most = FETCHED_KEYS
        """The most leaves of which the next request has the hashes: fewer, where the last answer
        did not come to all."""
        self._to_hash = False
        """Whether it is still to be found out which ranges differ."""
        self._kept: list[tuple[Range, Fragment]] | None = None
        """The ranges that differ; None when they are taken over at once."""
        self._kept_bytes = self._round = 0
        self._progress = Comparison()
        """How far the comparison has come, with what is kept."""
        self._latest: CausalContext | None = None
        """What the other member had seen when it last answered."""

    def forget(self, name: str) -> None:
        """A member is gone, or runs anew and may hold nothing: `resume` finds another one."""
        if self._with == name:
            self._with = None

    # For this member.

    def begin(self, other: Claim, now: int) -> None:
        """Compare all keys with this member, unless that goes on with another one."""
        if self._with is None:
            self._with, self._round, self._window = other.name, 0, WINDOW
            self._begin_round()
            self._ask(now)

    def _begin_round(self) -> None:
        self._store.comparer.begin()
        self._start_over()
        self._kept, self._kept_bytes = [], 0
        self._round += 1

    def _start_over(self) -> None:
        self._progress, self._agreed, self._hashes = Comparison(), None, None
        self._session = None  # what still comes of the last answer is of no use
        self._to_hash = len(self._store.entries) > FEW_KEYS
        self._most = FETCHED_KEYS

    def repair(self, other: Claim, now: int) -> None:
        """Get the leaves that this member has and ours lacks, though both have seen the same."""
        if self._with is None and self._store.comparer.progress is None:
            self._store.comparer.begin(repairs=True)
            self._start_over()
            self._with, self._kept, self._window = other.name, None, WINDOW
            self._ask(now)

    @property
    def busy(self) -> bool:
        return self._with is not None

    def occupy(self, source: str) -> bool:
        """Begin a comparison with what is no member: the caller joins its ranges. False while
        another one goes on.
        """
        if self.busy:
            return False
        self._timers.stop("compare")  # one may be left of the last comparison
        self._with = source
        self._store.comparer.begin()
        self._start_over()
        return True

    def release(self, source: str, now: int) -> None:
        """Let other comparisons begin. If this one is not complete, they go on with it."""
        self._with = None
        if self._store.comparer.progress is None:
            self._done(source, None, now)

    def resume(self, name: str, now: int) -> None:
        """A comparison is not complete: begin anew with this member if the other one has failed."""
        other = self._membership.get(name)
        if other is not None:
            self.begin(other, now)

    def _ask(self, now: int) -> None:
        """Send the next request, when all leaves are hashed and sorted."""
        other = None if self._with is None else self._membership.get(self._with)
        if other is None or not other.state.running:
            self._with = None
        elif self._store.comparer.progress is None or self._progress.is_complete:
            self._with = None
            self._done(other.name, self._latest, now)
        elif self._store.comparer.here is None and self._store.hashes.prepare():
            self._timers.set("compare", now + MILLISECOND, self._ask)
        elif self._to_hash:
            self._compare(other, now)
        else:
            self._fetch(other, now)

    def _send(self, other: Claim, request: Compare | Fetch, now: int) -> None:
        self._outbox.send_message(other, request)
        self._timers.set("compare", now + self._timing.pull_timeout, self._ask_again)

    def _ask_again(self, now: int) -> None:
        """No further answer came in time; a large value takes longer than that."""
        if self._with is not None and self._outbox.chunks.is_arriving(self._with):
            self._timers.set("compare", now + self._timing.pull_timeout, self._ask_again)
        else:
            self._window = next_window(whole=False)
            self._ask(now)

    # The ranges that differ.

    def _compare(self, other: Claim, now: int) -> None:
        """Hash the next keys, and send the hashes of all ranges when there are no more."""
        if self._hashes is None:
            ends = [*self._store.order.bounds(RANGE_KEYS, RANGES), b""]
            self._hashes = RangeHashes(self._store, ends)
        if self._hashes.advance():
            self._timers.set("compare", now + MILLISECOND, self._ask)
            return
        self._session = self._next_session()
        # A range that is too large to hash in one step has no hash, and counts as different.
        hashes = b"".join(each or b"\xff" * HASH_BYTES for each in self._hashes.hashes)
        self._send(other, Compare(self._session, pack_bounds(self._hashes.ends), hashes), now)

    def on_compared(self, compared: Compared, sender: str, now: int) -> None:
        """Take note of the ranges in which the other member has the same."""
        ours = self._hashes
        if (compared.session, sender) != (self._session, self._with) or ours is None:
            return
        same = unpack_bits(compared.same, len(ours.ends))
        seen = self._decode(compared.context)
        ranges = list(compress(zip(ours.ranges(), ours.hashes, strict=True), same))
        self._agreed = Agreed(seen, ours.version, ranges[::-1])
        self._hashes, self._to_hash, self._session = None, False, None
        self._window = next_window(whole=True)
        self._agree(now)

    def _agree(self, now: int) -> None:
        """Take over that ranges are the same, if they still are, a step at a time."""
        if self._agreed is None:
            return
        seen, version, left = self._agreed
        store, same = self._store, list[Range]()
        if store.version == version and not store.extra:
            same = [range_ for range_, _ in left]
            left.clear()
        size = max(RANGE_KEYS, len(store.entries) // RANGES)
        for _ in range(min(len(left), 1 + STEP_KEYS // size)):
            (low, high), hashed = left.pop()
            if store.hashes.range_hashes(low, [high or b""], STEP_KEYS) == [hashed]:
                same.append((low, high))
        if same and store.comparer.progress is not None:
            self._progress = self._progress.joined(same, seen.known)
            store.comparer.agree(same, seen.known)
            self._take_over(seen)
        if left:
            self._timers.set("compare", now + MILLISECOND, self._agree)
        else:
            self._agreed = None
            self._ask(now)

    # What differs in them.

    def _fetch(self, other: Claim, now: int) -> None:
        """Ask for what is not here in the next ranges."""
        self._asked = list(islice(self._ranges(), RANGES))
        self._session = self._next_session()
        bounds = pack_bounds([bound or b"" for each in self._asked for bound in each[:2]])
        counts = bytes(len(asked.leaves) for asked in self._asked)
        hashes = b"".join(hashed for asked in self._asked for _, _, hashed in asked.leaves)
        self._send(other, Fetch(self._session, self._window, bounds, counts, hashes), now)

    def _ranges(self) -> Iterator[Asked]:
        """The next ranges that are not done, each with a few leaves."""
        entries, looked = self._store.entries, 0
        for start, high in self._progress.gaps():
            low = start
            leaves: list[tuple[bytes, Entry, bytes]] = []
            before = b""
            for key, hashed in self._store.comparer.leaf_hashes(low, high):
                if before and (looked >= self._most or len(leaves) == RANGE_KEYS):
                    end = between(before, key)
                    yield Asked(low, end, leaves)
                    low, leaves = end, []
                    if looked >= self._most:
                        return
                if hashed:
                    leaves.append((key, entries[key], leaf_hash(hashed)))
                before = key
                looked += 1
            yield Asked(low, high, leaves)
            if looked >= self._most:
                return

    def on_section(self, section: Section, sender: str, now: int) -> None:
        """Take a range of keys as the other member has it."""
        store = self._store
        if (section.session, sender) != (
            self._session,
            self._with,
        ) or store.comparer.progress is None:
            return
        span, fragment = self._completed(section)
        self._progress = self._progress.joined((span,), fragment.known)
        gap = next(self._progress.gaps(), None)
        if self._kept is None:
            store.comparer.join_range(span, fragment)
        else:
            self._kept.append((span, fragment))
            self._kept_bytes += len(section.fragment)
        self._take_over(fragment)
        if section.end:
            whole = gap is None or (span[1] is not None and gap[0] >= span[1])
            self._window = next_window(whole=whole)
            self._most = FETCHED_KEYS
            if section.high or section.place + 1 < len(self._asked):
                told = sum(len(asked.leaves) for asked in self._asked[: section.place + 1])
                self._most = min(FETCHED_KEYS, max(RANGE_KEYS, 2 * told))
            self._ask(now)
        else:
            self._timers.set("compare", now + self._timing.pull_timeout, self._ask_again)

    def _completed(self, section: Section) -> tuple[Range, Fragment]:
        """A range of keys, and all that the other member has there: what it sent, and those of our
        leaves that it has too. They are taken as they were when it was asked.
        """
        if section.place >= len(self._asked):
            raise Dropped("malformed")
        asked = self._asked[section.place]
        fragment = self._decode(section.fragment)
        low, high = section.low or asked.low, section.high or asked.high
        told = Comparison(done=((low, high),))
        if low < asked.low or (high is None) > (asked.high is None):
            raise Dropped("malformed")
        if high is not None and (high <= low or (asked.high is not None and high > asked.high)):
            raise Dropped("malformed")
        keys = (*fragment.entries, *fragment.marks)
        if keys and not (told.covers(min(keys)) and told.covers(max(keys))):
            raise Dropped("malformed")
        same = unpack_bits(section.same, len(asked.leaves))
        entries = {key: entry for key, entry, _ in compress(asked.leaves, same) if told.covers(key)}
        return (low, high), fragment._replace(entries={**entries, **fragment.entries})

    def _decode(self, data: bytes) -> Fragment:
        try:
            fragment = self._store.read(data)
        except CrdtError:
            raise Dropped("malformed") from None
        if fragment.complete:
            raise Dropped("malformed")
        self._latest = fragment.known
        return fragment

    def _take_over(self, latest: Fragment) -> None:
        """Take over what is kept, if that is all or there is no room for more."""
        done, known = self._progress.is_complete, self._progress.known
        if not done and (self._kept is None or self._kept_bytes < KEPT_BYTES):
            return
        whole = known is not None and known.covers(needed(latest.batches))
        if done and not whole and self._kept is not None and self._round < ROUNDS:
            self._begin_round()
            return
        kept, self._kept = self._kept or (), None
        for span, fragment in kept:
            if self._store.comparer.progress is not None:  # a section may have come twice
                self._store.comparer.join_range(span, fragment)
        if done and known is not None:  # also where it was given up: others may lack these
            self._store.batches.learn(
                batch for batch in latest.batches if known.covers(needed((batch,)))
            )
