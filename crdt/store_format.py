"""How a store names its leaves, its messages, and its records on a disk."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from itertools import compress, repeat
from operator import add, gt, is_, itemgetter, not_
from typing import Any

from .batch import EVENTS_MAX
from .codec import FORMAT, decode, encode, require, require_ints, unpack_payloads
from .context import NO_BASELINE, Baseline, CausalContext, Dot, Span
from .errors import CrdtError
from .fragment import NOTHING, Entry, Fragment, Payload, is_seen, union
from .keys import close, decode_key, encode_key, escape, split
from .paths import check, leaf_type, walk
from .range_sync import RangeContext
from .replicated import Replicated
from .schema import TYPES, Kind, Leaves
from .values import REMOVED, pack, unpack, unpack_all

STORE = 0
"""The kind of a store's fragments; those of the types are greater."""

INTERNAL = "\0coterie "
"""The beginning of the names under which a node keeps what is not for its users."""

INTERNAL_KEY_PREFIX = escape(encode_key(INTERNAL))
"""The prefix of every key that belongs to an internal name."""

FRAGMENT_EVENTS_MAX = 2**20
"""The greatest number of events that a message may close. Each becomes an entry of the receiver's
log, and a few bytes could name more than fit into memory.
"""

CHECKED = 1024
"""The size of the cache of untrusted keys that were found valid: a key that is written often also
arrives often. A key has 16 KiB or little more, so the memory is bounded too.
"""


PARSED = 64
"""The keys that are kept parsed: each of a thousand readers asks for the one that has changed."""


class Names(Leaves):
    """Those of a store: a key is a path whose first step has any type."""

    INSIDE = TYPES

    leaf_type = staticmethod(leaf_type)  # type: ignore[assignment]  # one call less for each key

    @staticmethod
    @lru_cache(CHECKED)
    def check_key(key: bytes) -> Kind:
        """The type of the leaf under an untrusted key; `CrdtError` when the key is malformed."""
        parse_key(key)
        return check(key, TYPES)

    @classmethod
    def checked(
        cls, keys: Sequence[bytes], stamps: Sequence[int], payloads: Sequence[Payload]
    ) -> Sequence[Payload]:
        """The normalised payloads of untrusted writes; `CrdtError` when a key, stamp or payload is
        malformed.
        """
        normal: list[Payload] = []
        while (at := len(normal)) < len(keys):
            end = at + 1
            if payloads[at] is REMOVED and not stamps[at]:
                cls.check_key(keys[at])
                normal.append(REMOVED)
                continue
            _, kind, section = parse_key(keys[at])
            if kind.INSIDE:  # the rest of the path has types of its own
                leaf = cls.check_key(keys[at])
                leaf.check_stamp(stamps[at])
                normal.append(leaf.check_payload(payloads[at]))
                continue
            if not at and _are_writes_of(section, keys, payloads):
                end = len(keys)
            while (
                end < len(keys) and keys[end].startswith(section) and payloads[end] is not REMOVED
            ):
                end += 1
            leaves = [*map(itemgetter(slice(len(section), None)), keys[at:end])]
            normal += kind.checked(leaves, stamps[at:end], payloads[at:end])
        return normal


def _are_writes_of(section: bytes, keys: Sequence[bytes], payloads: Sequence[Payload]) -> bool:
    """Whether all keys are of one value, and none is removed: much data mostly is so."""
    is_one = min(keys).startswith(section) and max(keys).startswith(section)
    return is_one and not any(map(is_, payloads, repeat(REMOVED)))


@lru_cache(PARSED)
def parse_key(key: bytes) -> tuple[str, type[Replicated], bytes]:
    """The name and the type of the value that a store's key belongs to, and its section;
    `CrdtError` when the key is malformed.
    """
    step = next(walk(key, TYPES), None)
    name = decode_key(step.name) if step else b""
    if step is None or not isinstance(name, str):
        raise CrdtError("malformed key of a store")
    return name, TYPES[step.kind.KIND], key[: step.end]


def decode_fragment(data: bytes, baseline: Baseline = NO_BASELINE) -> Fragment:
    """An untrusted message of a store, which may stand on this baseline; `CrdtError` when it is
    malformed.
    """
    fragment = decode(data, {STORE: Names}, baseline)[1]
    slots = (span for mark in fragment.marks.values() for span in mark.slots)
    if sum(high - low + 1 for _, low, high in slots) > FRAGMENT_EVENTS_MAX:
        raise CrdtError("a message that closes more events than a replica could log")
    return fragment


DECODED = 32
"""The messages that are kept decoded, of those that fit into a datagram: several members send the
same one at about the same time, and many members of one simulation receive it.
"""

DECODED_BYTES = 1500

_decoded = lru_cache(DECODED)(decode_fragment)  # fragments are never written to


def decode_message(data: bytes, baseline: Baseline) -> Fragment:
    """The same; one that came just before need not be decoded again."""
    return (_decoded if len(data) <= DECODED_BYTES else decode_fragment)(data, baseline)


CONTEXT, LEAF, SLOT, FLOOR, BATCH, RANGE = b"c", b"k", b"s", b"f", b"t", b"r"
BASELINE, MARK = b"b", b"m"
"""The first bytes of the keys of records."""

ONE = b"\x04"
"""The first byte of the record of a leaf with one write, and no extra context but that of its
`RANGE`. That of all others is a fragment."""

Record = tuple[bytes, bytes | None]
"""A durable record: key and value; None deletes."""

DECODED_TOGETHER = 4096
"""The records that are decoded at a time when a store is loaded: with more, the memory that this
takes for a moment is not given back."""

REMEDY = "Move the data directory away: a member with a new one gets the data from the others"


def event_records(events: Iterable[Span], key: bytes | None) -> list[Record]:
    """The records that these events are of a key; None deletes them."""
    records: list[Record] = []
    for replica, low, high in events:
        start = _events_of(replica, SLOT)
        records += [(start + at.to_bytes(8, "big"), key) for at in range(low, high + 1)]
    return records


def baseline_records(baseline: Baseline) -> list[Record]:
    """The records of a baseline: its events, and its hash, which takes long to work out."""
    data, mark = encode(STORE, Fragment({}, CausalContext(baseline=baseline))), baseline.mark
    return [(BASELINE, data), (MARK, _mark_record(mark.to_bytes(16, "big"), data))]


def _mark_record(mark: bytes, baseline: bytes) -> bytes:
    """The hash of a baseline, with a check: release 0.2.0 replaces the baseline, and not this."""
    return mark + blake2b(baseline, key=mark, digest_size=16).digest()


def read_baseline(data: bytes, marked: bytes) -> Baseline:
    """The baseline in its `baseline_records`; `CrdtError` when they are malformed."""
    if marked != _mark_record(marked[:16], data):
        return decode_fragment(data).known.as_baseline()
    _, replicas, _, spans, *_ = unpack(data[1:])  # each replica has one span, which begins with 1
    vector = dict(zip(replicas, map(add, spans[1::3], spans[2::3]), strict=True))
    return Baseline(vector, int.from_bytes(marked[:16], "big"))


def range_record(taken: Fragment) -> bytes:
    """The record of a range that was taken over: its context, and the counters of its writes by
    replica. It names no key, which could be erased.
    """
    counters: dict[str, list[int]] = {}
    for ((_, replica, counter, _),) in taken.entries.values():
        counters.setdefault(replica, []).append(counter)
    return pack([encode(STORE, Fragment({}, taken.known)), counters])


def batch_record(replica: str, first: int) -> bytes:
    """The key of the record of a batch."""
    return _events_of(replica, BATCH) + first.to_bytes(8, "big")


@lru_cache(1024)
def _events_of(replica: str, kind: bytes) -> bytes:
    """The beginning of all records of a kind for the events of a replica."""
    return kind + close(replica.encode())


def _parse_event(record: bytes) -> Dot:
    return _replica_of(record[:-8]), int.from_bytes(record[-8:], "big")


@lru_cache(1024)
def _replica_of(events: bytes) -> str:
    """The replica of the records of events that begin so; `CrdtError` for other ones."""
    replica, end = split(events, 1)
    try:
        name = replica.decode()
    except UnicodeDecodeError:
        name = ""
    if not name or end != len(events):
        raise CrdtError("malformed record of an event")
    return name


class Saved:
    """The state that records have."""

    def __init__(self) -> None:
        self.context = CausalContext()
        self.floor = CausalContext()
        """The events that are in no log any more."""
        self.unclear: Sequence[Span] = ()
        """See `Batches.unlogged`."""
        self.entries: dict[bytes, Entry] = {}
        self.extra: dict[bytes, CausalContext] = {}
        self.log: dict[str, dict[int, bytes]] = {}
        self.batches: list[Span] = []
        self.repaired: dict[bytes, list[Span]] = {}
        """Keys whose records were incomplete, with the events that these lacked."""
        self.ranges: dict[bytes, CausalContext] = {}
        """The contexts of the ranges that a comparison took over, by the keys of their records."""
        self._range_of: dict[Dot, CausalContext] = {}
        """The same by the dots of their writes."""
        self.unseen: list[bytes] = []
        """The keys with writes that the context has not seen: a crash interrupted a comparison."""
        self.is_ahead = False
        """Whether there are such keys, when the context is repaired."""
        self.removed: list[bytes] = []
        """The keys that may have removals among their writes, or no write."""
        self._replicas: dict[str, str] = {}
        """So that each name is kept once."""
        self._contexts: dict[tuple[object, ...], CausalContext] = {}
        """Likewise extra contexts."""

    def add_range(self, name: bytes, record: bytes) -> None:
        """Add an untrusted `range_record`, before its leaves."""
        match unpack(record):
            case [bytes(seen), dict(counters)]:
                known = self.ranges[name] = RangeContext(decode_fragment(seen).known)
                for replica, numbers in counters.items():
                    dots = zip(repeat(replica), require_ints(numbers))
                    self._range_of.update(dict.fromkeys(dots, known))
            case _:
                raise CrdtError("malformed record of a range")

    def add_leaves(self, keys: list[bytes], records: list[bytes]) -> None:
        """Add the leaves in untrusted records."""
        is_brief = [*map(ONE.__eq__, map(itemgetter(slice(1)), records))]
        if not all(is_brief):
            self._add_others(dict(compress(zip(keys, records, strict=True), map(not_, is_brief))))
            keys, records = [*compress(keys, is_brief)], [*compress(records, is_brief)]
        both = unpack_all(records, 2)  # `ONE` reads as a number
        if both[::2].count(ONE[0]) != len(keys):
            raise CrdtError("malformed record of a write")
        self._add_writes(keys, both[1::2])
        for key in keys if self._range_of else ():
            if known := self._range_of.get(self.entries[key][0][1:3]):
                self.extra[key] = known

    def _add_others(self, records: Mapping[bytes, bytes]) -> None:
        plain = {key: data for key, data in records.items() if data[:1] == bytes([FORMAT])}
        writes: dict[bytes, Any] = {}
        for key, body in zip(plain, unpack_all([*plain.values()], 2)[1::2], strict=True):
            if found := _write_ahead(key, body):
                writes[key], shared = found
                if shared not in self._contexts:
                    self._contexts[shared] = decode_fragment(plain[key]).marks[key].beyond
                self.extra[key] = self._contexts[shared]
        self._add_writes([*writes], [*writes.values()])
        for data in (data for key, data in records.items() if key not in writes):
            for key, entry, mark in decode_fragment(data).leaves():
                self.entries[key], self.extra[key] = entry, mark.beyond
                self.removed.append(key)
                if not is_seen(entry, self.context):
                    self.unseen.append(key)

    def _add_writes(self, keys: list[bytes], writes: list[Any]) -> None:
        """Add leaves that have one write each. They are checked column by column, in C."""
        if not keys:
            return
        if {*map(type, writes)} != {list} or {*map(len, writes)} != {4}:
            raise CrdtError("malformed record of a write")
        stamps, names, counters, payloads = zip(*writes, strict=True)
        if {*map(type, stamps), *map(type, counters)} != {int} or {*map(type, names)} != {str}:
            raise CrdtError("malformed record of a write")
        checked = Names.checked(keys, stamps, payloads)
        kept = map(self._replicas.setdefault, names, names)
        entries = zip(zip(stamps, kept, counters, checked, strict=True))
        self.entries.update(zip(keys, entries, strict=True))
        self.removed += compress(keys, map(is_, payloads, repeat(REMOVED)))
        seen = {name: self.context.seen(name) for name in dict.fromkeys(names)}
        later = compress(keys, map(gt, counters, map(seen.__getitem__, names)))
        self.unseen += [key for key in later if not is_seen(self.entries[key], self.context)]


def read_records(
    records: Mapping[bytes, bytes], prefix: bytes, read: Callable[[bytes], Fragment]
) -> Saved:
    """The state in the records whose keys have this prefix; `CrdtError` when they are malformed.
    `read` decodes what stands on a baseline.

    An event may lack the record of its key: versions until 0.1 wrote that when Ctrl-C had
    interrupted a write. If a live write does not tell the key, the event counts as not seen, so
    that other members send it if they have it. Every key that is known here keeps it in its extra
    context. Otherwise a write that was replaced here could come back.
    """
    saved, logged, names = Saved(), CausalContext(), sorted(records)
    entries, extra, log, cut = saved.entries, saved.extra, saved.log, len(prefix)

    def of(kind: bytes) -> list[bytes]:
        after = prefix + bytes([kind[0] + 1])
        return names[bisect_left(names, prefix + kind) : bisect_left(names, after)]

    if prefix + CONTEXT in records:
        saved.context.merge(read(records[prefix + CONTEXT]).known)
    if prefix + FLOOR in records:
        _, saved.floor, _, _, saved.unclear = read(records[prefix + FLOOR])
        logged.merge(saved.floor)  # the events of the log follow it
    for name in of(SLOT):
        (replica, counter), key = _parse_event(name[cut:]), records[name]
        if prefix + LEAF + key not in records:  # else it is checked there
            Names.check_key(key)
        log.setdefault(replica, {})[counter] = key
        logged.add((replica, counter))
    for name in of(BATCH):
        replica, first = _parse_event(name[cut:])
        last = min(int.from_bytes(records[name], "big"), first + EVENTS_MAX)
        saved.batches.append((replica, first, last))
    for name in of(RANGE):
        saved.add_range(name[cut:], records[name])
    leaves = of(LEAF)
    for at in range(0, len(leaves), DECODED_TOGETHER):
        some = leaves[at : at + DECODED_TOGETHER]
        keys = [*map(itemgetter(slice(cut + len(LEAF), None)), some)]
        saved.add_leaves(keys, [*map(records.__getitem__, some)])
    ahead = saved.unseen
    if not all(is_seen(entries[key], saved.context, extra.get(key, NOTHING)) for key in ahead):
        raise CrdtError(f"malformed records: a write that was never seen. {REMEDY}")
    if not logged.covers(saved.context):
        for key, entry in entries.items():
            for _, replica, counter, _ in entry:
                if logged.add((replica, counter)):
                    log.setdefault(replica, {})[counter] = key
                    saved.repaired.setdefault(key, []).append((replica, counter, counter))
        lost = CausalContext(saved.context.beyond(logged))
        saved.context = saved.context.common(logged)
        ahead = [key for key, entry in entries.items() if not is_seen(entry, saved.context)]
        for key in {key: None for events in log.values() for key in events.values()}:
            extra[key] = union(extra.get(key, NOTHING), lost)
            saved.repaired.setdefault(key, [])
    saved.batches.sort()
    saved.is_ahead = bool(ahead)
    return saved


def _write_ahead(key: bytes, body: Any) -> tuple[list[Any], tuple[object, ...]] | None:
    """The write of a leaf that has one and a context of its own, and what that context is made of;
    None for other leaves. Newcomers of release 0.2.0 saved all leaves so.
    """
    match body:
        case [0, [*names], False, seen, [int(at), counter, 0], _, [stamp], held, [mark]] if (
            seen == [at, counter, 0] and 0 <= at < len(names)
        ):
            match mark:
                case [bytes(own), [], [*spans]] if own == key:
                    require({*map(type, names), *map(type, spans)} <= {str, int})
                    write = [stamp, names[at], counter, unpack_payloads(held, 1)[0]]
                    return write, (*names, *spans)
    return None
