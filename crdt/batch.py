"""Batches: writes that another replica shows all together or not at all.

A batch is a run of consecutive events of one replica, each of another key. A replica *has* a batch
when its context has these events. Otherwise it may not even know of one of them as replaced: the
next payload of a counter, or a value that a program made from the last one, contains what the batch
did to that key. So a message about a key needs every batch that changed the key, the replaced ones
too. Its author lists them, and a receiver that would have only a part of one refuses the message.

That is cheap, because little has to be listed. A replica that has a batch also has all earlier ones
that changed the same keys, as it refused the others. So the list has the batches whose events come
with the message, and for each key the latest one before these. The sender puts keys that share a
new batch into one message. A receiver that lacks an earlier batch gets that by itself, and by the
next pull at the latest: the answer has every key of every batch that the other side lacks a part
of.

**All writes of a batch have one time stamp.** So of two concurrent batches over the same registers
or entries, one wins everywhere.

**The block of a batch that is under way** writes into the store as always, but nothing is noted for
sending, saving or telling. At its end everything is put back, and what has changed happens again as
one change. So a batch has one event for each key, and undoing it needs no code of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple
from weakref import ref

from .context import MAX_COUNTER, CausalContext, Span
from .errors import CrdtError
from .fragment import Entry, NewWrite, add
from .values import pack

EVENTS_MAX = 10_000
"""The greatest number of keys that one batch changes: some tenths of a second of work for each
receiver.
"""

BYTES_MAX = 1024 * 1024
"""The greatest size of the keys and payloads of a batch: a thousand datagrams."""

MESSAGE_BYTES_MAX = 8 * 1024 * 1024
"""The greatest size of a message that is sent whole, because batches over common keys hold it
together: half of what a parcel carries. A larger one is sent in parts.
"""

SETTLED_MAX = 16
"""The most replicas of which the last batch is known when it is in no log any more. With
strangers there, it is some hundred bytes in each message."""


MISSING_KEYS = 512
"""The greatest number of keys in one answer to a peer: some rounds of datagrams carry as many."""

MISSING_EVENTS = 2**16
"""The greatest number of events in one answer to a peer. It bounds the time of a look at the log: a
single counter may have a million events.
"""

Log = Mapping[str, Mapping[int, bytes]]
"""The key of each event, by replica and counter."""


class Missing(NamedTuple):
    """The keys and events that a peer lacks."""

    keys: dict[bytes, tuple[Span, ...]]
    """Each key with those of its events that the peer has not seen."""
    more: bool
    """Whether the peer lacks more than these."""


class Block:
    """Lives as long as the block of a batch."""


class Attempt:
    """A batch that is under way: what its keys had before."""

    context: CausalContext
    """That of the store, with `last` events of its own before the batch."""
    last: int

    def __init__(self, block: Block, caller: Callable[[], object]) -> None:
        """`caller` tells which task calls."""
        self.block = ref(block)
        self.before: dict[bytes, tuple[Entry, Entry]] = {}
        """By key, its live writes and its removals."""
        self.waited = False
        """Whether the node had to work meanwhile, so that all was put back."""
        self._caller = caller
        self._task = caller()

    def check(self) -> None:
        """`CrdtError` for a change that cannot be a part of it."""
        if self._caller() is not self._task:
            raise CrdtError(
                "another task is within a batch, and nothing was changed: the block of a batch"
                " must not wait for anything"
            )
        if self.waited:
            raise CrdtError(
                "the block of a batch has waited, and nothing in it was changed: wait before or"
                " after the block"
            )

    def changes(self, entries: Mapping[bytes, Entry]) -> tuple[list[NewWrite], list[bytes]]:
        """The writes and removals that make what the block has made. `ValueError` when these are
        too many or too large.
        """
        writes: list[NewWrite] = []
        removals: list[bytes] = []
        for key, (before, _) in self.before.items():
            entry = entries.get(key, ())
            if entry and entry is not before:
                ((stamp, _, _, payload),) = entry
                writes.append((key, payload, stamp))
            elif before and not entry:
                removals.append(key)
        number = len(writes) + len(removals)
        if number > EVENTS_MAX:
            raise ValueError(f"a batch changes at most {EVENTS_MAX} elements, not {number}")
        size = sum(map(len, removals)) + sum(len(key) + len(pack(each)) for key, each, _ in writes)
        if size > BYTES_MAX:
            raise ValueError(f"a batch of {size} bytes is larger than {BYTES_MAX}")
        latest = max((stamp for _, _, stamp in writes), default=0)
        return [(key, each, latest if stamp else 0) for key, each, stamp in writes], removals


def needed(listed: Iterable[Span]) -> CausalContext:
    """The events that a message needs, from what it lists."""
    return CausalContext(
        (replica, 1 if first == last else first, last) for replica, first, last in listed
    )


class Batches:
    """The batches in the log of a store."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._of: dict[bytes, dict[str, dict[int, tuple[int, int]]]] = {}
        """By key, replica and first event: the last event, and that of the key."""
        self._latest: dict[str, int] = {}
        """By replica, the last event of the last batch that was ever here."""
        self._unclear: dict[str, int] = {}
        """The same, of a replica with which all keys were compared: it does not tell which key a
        batch changed, so all messages need these events, until all have them."""
        self._settled: dict[str, int] = {}
        """By replica, the last event of the last batch that every replica has which this one knows:
        the latest of them."""

    def __contains__(self, key: bytes) -> bool:
        return key in self._of

    def add(self, replica: str, first: int, last: int) -> None:
        """Add a batch, of whose events the log has the keys."""
        log = self._log.get(replica, {})
        for at in range(first, last + 1):
            if at in log:
                self._of.setdefault(log[at], {}).setdefault(replica, {})[first] = last, at
        self._latest[replica] = max(last, self._latest.get(replica, 0))

    def cut(self, key: bytes, replica: str, counter: int) -> int:
        """The log drops an event of a key, after the earlier ones of its replica. Returns the first
        event of the batch that ends with this one; 0 if none does.
        """
        by_replica, ended = self._of[key], 0
        batches = by_replica.get(replica, {})
        while batches and (first := next(iter(batches))) <= counter:
            last, _ = batches.pop(first)
            ended = first if last == counter else ended
        if not batches:
            by_replica.pop(replica, None)
        if not by_replica:
            del self._of[key]
        if self._latest.get(replica, MAX_COUNTER) <= counter:
            self._remember_settled(replica, self._latest.pop(replica))
        return ended

    def _remember_settled(self, replica: str, last: int) -> None:
        self._settled[replica] = max(last, self._settled.pop(replica, 0))
        if len(self._settled) > SETTLED_MAX:
            del self._settled[next(iter(self._settled))]

    # What messages have to list.

    def arrange(
        self, leaves: Mapping[bytes, Iterable[Span]]
    ) -> tuple[list[list[bytes]], dict[bytes, list[Span]]]:
        """The keys in groups, of which each has to be sent in one message, and what has to be
        listed with each key. `leaves` has the events that the message closes, by key.
        """
        groups = {key: [key] for key in leaves}
        listed: dict[bytes, list[Span]] = {}
        holders: dict[Span, bytes] = {}
        for key in leaves:
            if key not in self._of:
                continue
            closed = CausalContext(leaves[key])
            for replica, batches in self._of[key].items():
                for first in reversed(batches):
                    last, at = batches[first]
                    listed.setdefault(key, []).append((replica, first, last))
                    if (replica, at) not in closed:
                        break  # a replica that has this one has all before
                    _unite(groups, key, holders.setdefault((replica, first, last), key))
        return [group for key, group in groups.items() if group[0] == key], listed

    def unclear(self) -> list[Span]:
        """What has to be listed in every message."""
        return [(replica, last, last) for replica, last in sorted(self._unclear.items())]

    # What another replica lacks.

    def missing(self, mine: CausalContext, theirs: CausalContext) -> Missing:
        """What a replica with the context `theirs` lacks, as far as the log has it: at most
        `MISSING_KEYS` keys and `MISSING_EVENTS` events, and the rest of their batches.
        """
        keys: dict[bytes, list[Span]] = {}
        more, room = False, MISSING_EVENTS
        for replica, low, high in mine.beyond(theirs):
            events = self._log[replica]
            for counter in range(low, high + 1):
                key = events[counter]
                if not room or (key not in keys and len(keys) == MISSING_KEYS):
                    more = True
                    break
                room -= 1
                add(keys, key, [(replica, counter, counter)])
        if more:
            self._complete(keys, theirs)
        return Missing({key: tuple(spans) for key, spans in keys.items()}, more)

    def _complete(self, keys: dict[bytes, list[Span]], theirs: CausalContext) -> None:
        """Add what a replica lacks of all batches that changed these keys, and so on."""
        complete, left = CausalContext(), list(keys)
        while left:
            for replica, batches in self._of.get(left.pop(), {}).items():
                for first in reversed(batches):
                    last, _ = batches[first]
                    if theirs.holds(replica, first, last):
                        break
                    if not complete.add_span(replica, first, last):
                        continue
                    for counter in range(first, last + 1):
                        key = self._log[replica].get(counter)
                        if key is not None:
                            if key not in keys:
                                left.append(key)
                            add(keys, key, [(replica, counter, counter)])

    def unlogged(self) -> list[Span]:
        """Return the end of each replica's last batch that the log no longer has.

        The next process treats these as unclear. It does not know which members this process had
        stopped waiting for, and such a member may return without the batches.
        """
        ends = dict(self._settled)
        for replica, last in self._unclear.items():
            ends[replica] = max(last, ends.get(replica, 0))
        return [(replica, last, last) for replica, last in sorted(ends.items())]

    # Comparisons of all keys.

    def latest(self) -> list[Span]:
        """What a replica that compares all keys with this one has to `learn`."""
        replicas = sorted({**self._latest, **self._unclear})
        ends = [max(t.get(each, 0) for t in (self._latest, self._unclear)) for each in replicas]
        return [(replica, last, last) for replica, last in zip(replicas, ends, strict=True)]

    def learn(self, latest: Iterable[Span]) -> None:
        """Another replica told what was `latest` there."""
        for replica, _, last in latest:
            self._unclear[replica] = max(last, self._unclear.get(replica, 0))

    def doubt(self) -> None:
        """There are replicas of which it is not known what they have. They may come from another
        cluster, and lack batches that are in no log here.
        """
        if self._settled:
            self.learn((replica, last, last) for replica, last in self._settled.items())

    def settle(self, stable: CausalContext) -> None:
        """Every replica has these events."""
        for replica, last in [*self._unclear.items()]:
            if stable.holds(replica, 1, last):
                self._remember_settled(replica, self._unclear.pop(replica))


def _unite(groups: dict[bytes, list[bytes]], one: bytes, other: bytes) -> None:
    """Let two keys be in the same group."""
    larger, smaller = groups[one], groups[other]
    if larger is smaller:
        return
    if len(larger) < len(smaller):
        larger, smaller = smaller, larger
    larger += smaller
    groups.update(dict.fromkeys(smaller, larger))
