"""The formats of a store's keys, messages and disk records.

A key starts with the *section* of its value: the value's name and type. A store is saved as
key-value records. There is one record for each leaf and each log entry, and a few for contexts.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from itertools import compress, repeat
from operator import add, gt, is_, itemgetter, not_
from typing import Any

from coterie.crdt.core.codec import FORMAT, decode, encode, require, require_ints, unpack_payloads
from coterie.crdt.core.context import MAX_COUNTER, NO_BASELINE, Baseline, CausalContext, Dot, Span
from coterie.crdt.core.errors import CrdtError
from coterie.crdt.core.fragment import (
    EMPTY_CONTEXT,
    Entry,
    Fragment,
    Payload,
    Write,
    dot_of,
    is_seen,
    union,
)
from coterie.crdt.core.keys import decode_key, encode_component, encode_key, escape, split
from coterie.crdt.core.paths import check, leaf_type, walk
from coterie.crdt.core.range_sync import RangeContext
from coterie.crdt.core.schema import TYPES, Kind, Schema
from coterie.crdt.core.values import REMOVED, pack, unpack, unpack_all
from coterie.crdt.types.pncounter import PNCounter
from coterie.crdt.types.replicated import Replicated

from .batch import MAX_BATCH_KEYS

STORE = 0
"""The kind of a store's fragments. The kinds of the CRDT types start at 1."""

INTERNAL = "\0coterie "
"""The prefix of the names that a node reserves for its own data."""

INTERNAL_KEY_PREFIX = escape(encode_key(INTERNAL))
"""The prefix of every key that belongs to an internal name."""

MAX_FRAGMENT_DOTS = 2**20
"""Maximum number of dead dots that one message may cover. Each dot becomes an entry in the
receiver's log, and a few bytes could otherwise describe more dots than fit in memory.
"""

VALID_KEY_CACHE_SIZE = 1024
"""Number of validated keys to cache, since frequently written keys also arrive frequently. A key is
at most slightly over 16 KiB, which bounds the cache's memory.
"""

PARSED_KEY_CACHE_SIZE = 64
"""Number of parsed keys to cache. Thousands of subscribers may parse the same changed key."""


class StoreSchema(Schema):
    """The schema of a store: each key is a path whose first step can have any type."""

    INSIDE = TYPES

    leaf_type = staticmethod(leaf_type)  # type: ignore[assignment]  # saves a call per key

    @staticmethod
    @lru_cache(VALID_KEY_CACHE_SIZE)
    def check_key(key: bytes) -> Kind:
        """Validate an untrusted key and return its leaf's type. Raises `CrdtError` if malformed."""
        parse_key(key)
        return check(key, TYPES)

    @classmethod
    def check_columns(
        cls, keys: Sequence[bytes], stamps: Sequence[int], payloads: Sequence[Payload]
    ) -> Sequence[Payload]:
        """Validate untrusted writes, and return their normalized payloads.

        Consecutive writes to the same value are validated in bulk. Raises `CrdtError` if a key,
        timestamp or payload is malformed.
        """
        normalized: list[Payload] = []
        while (start := len(normalized)) < len(keys):
            end = start + 1
            if payloads[start] is REMOVED and not stamps[start]:
                cls.check_key(keys[start])
                normalized.append(REMOVED)
                continue
            _, kind, section = parse_key(keys[start])
            if kind.INSIDE:
                # Nested values can differ in type, so validate their writes individually.
                leaf = cls.check_key(keys[start])
                leaf.check_stamp(stamps[start])
                normalized.append(leaf.check_payload(payloads[start]))
                continue
            if not start and _all_writes_in_section(section, keys, payloads):
                end = len(keys)
            while (
                end < len(keys) and keys[end].startswith(section) and payloads[end] is not REMOVED
            ):
                end += 1
            leaves = [*map(itemgetter(slice(len(section), None)), keys[start:end])]
            normalized += kind.check_columns(leaves, stamps[start:end], payloads[start:end])
        return normalized


def _all_writes_in_section(
    section: bytes, keys: Sequence[bytes], payloads: Sequence[Payload]
) -> bool:
    """Return whether all keys are in `section` and none is removed, as is usual for bulk data."""
    same_section = min(keys).startswith(section) and max(keys).startswith(section)
    return same_section and not any(map(is_, payloads, repeat(REMOVED)))


@lru_cache(PARSED_KEY_CACHE_SIZE)
def parse_key(key: bytes) -> tuple[str, type[Replicated], bytes]:
    """Return the name, type and section of the top-level value that `key` belongs to.

    Raises `CrdtError` if the key is malformed.
    """
    step = next(walk(key, TYPES), None)
    name = decode_key(step.name) if step else b""
    if step is None or not isinstance(name, str):
        raise CrdtError("malformed store key")
    return name, TYPES[step.kind.KIND], key[: step.end]


def decode_fragment(data: bytes, baseline: Baseline = NO_BASELINE) -> Fragment:
    """Decode an untrusted store message, which may be encoded relative to `baseline`.

    Raises `CrdtError` if the message is malformed.
    """
    _, fragment = decode(data, {STORE: StoreSchema}, baseline)
    covered = (span for spans, _ in fragment.key_contexts.values() for span in spans)
    if sum(high - low + 1 for _, low, high in covered) > MAX_FRAGMENT_DOTS:
        raise CrdtError(f"message covers too many dots: the limit is {MAX_FRAGMENT_DOTS}")
    return fragment


MESSAGE_CACHE_SIZE = 32
"""Number of decoded datagram-sized messages to cache. Several members often send the same message
at about the same time, and in a simulation many members receive it.
"""

MAX_CACHED_MESSAGE_BYTES = 1500

# Sharing the results is safe, because fragments are never mutated.
_decode_cached = lru_cache(MESSAGE_CACHE_SIZE)(decode_fragment)


def decode_message(data: bytes, baseline: Baseline) -> Fragment:
    """Decode a message like `decode_fragment`, but cache the results for small messages."""
    decoder = _decode_cached if len(data) <= MAX_CACHED_MESSAGE_BYTES else decode_fragment
    return decoder(data, baseline)


def clear_decoder_caches() -> None:
    """Forget the cached keys and messages, which may contain erased data."""
    for cached in (_decode_cached, parse_key, StoreSchema.check_key):
        cached.cache_clear()


# The first byte of a record's key identifies the type of the record.
CONTEXT_RECORD = b"c"
LEAF_RECORD = b"k"
LOG_RECORD = b"s"
TRUNCATED_RECORD = b"f"
BATCH_RECORD = b"t"
RANGE_RECORD = b"r"
BASELINE_RECORD = b"b"
BASELINE_HASH_RECORD = b"m"
EVICTED_RECORD = b"e"
"""The dots of `TRUNCATED_RECORD` that may not be stable. Releases up to 0.5.0 ignore the record."""

COMPACT_LEAF_TAG = b"\x04"
"""The first byte of a compact leaf record, which holds a single write. Such a leaf has no extra
context, except possibly from a range record. All other leaf records are encoded fragments.
"""

Record = tuple[bytes, bytes | None]
"""A disk record as (key, value). A value of None deletes the record."""

LOAD_SLICE_RECORDS = 4096
"""Number of records to decode at a time while loading. With larger slices, the temporary memory is
not returned to the operating system.
"""

CORRUPTION_REMEDY = (
    "Move the data directory aside; the member will then fetch the data from other members"
)


def log_record_key(replica: str, counter: int) -> bytes:
    """Return the key of the log record of a dot. The record's value is the key of the leaf."""
    return _dot_record_prefix(replica, LOG_RECORD) + counter.to_bytes(8, "big")


def baseline_records(baseline: Baseline) -> list[Record]:
    """Return the records of a baseline: its dots, and its hash, which is slow to recompute."""
    data = encode(STORE, Fragment({}, CausalContext(baseline=baseline)))
    hash_record = _baseline_hash_record(baseline.checksum.to_bytes(16, "big"), data)
    return [(BASELINE_RECORD, data), (BASELINE_HASH_RECORD, hash_record)]


def _baseline_hash_record(baseline_hash: bytes, baseline: bytes) -> bytes:
    """Append a checksum that binds a baseline's hash to the encoded baseline.

    Release 0.2.0 replaces the baseline record without updating the hash record. The checksum
    detects such a stale hash.
    """
    return baseline_hash + blake2b(baseline, key=baseline_hash, digest_size=16).digest()


def read_baseline(data: bytes, hash_record: bytes) -> Baseline:
    """Decode the output of `baseline_records`. Raises `CrdtError` if it is malformed."""
    if hash_record != _baseline_hash_record(hash_record[:16], data):
        return decode_fragment(data).known.as_baseline()
    # In a baseline, each replica has exactly one span, which starts at 1.
    _, replicas, _, spans, *_ = unpack(data[1:])
    lows, lengths = spans[1::3], spans[2::3]
    vector = dict(zip(replicas, map(add, lows, lengths), strict=True))
    return Baseline(vector, int.from_bytes(hash_record[:16], "big"))


def range_record(adopted: Fragment) -> bytes:
    """Encode the record of an adopted key range: its context, and its writes' counters by replica.

    The record contains no keys, because a key may have to be erased later.
    """
    counters: dict[str, list[int]] = {}
    for ((_, replica, counter, _),) in adopted.entries.values():
        counters.setdefault(replica, []).append(counter)
    return pack([encode(STORE, Fragment({}, adopted.known)), counters])


def batch_record_key(replica: str, first: int) -> bytes:
    """Return the key of the record for `replica`'s batch that starts at `first`."""
    return _dot_record_prefix(replica, BATCH_RECORD) + first.to_bytes(8, "big")


@lru_cache(1024)
def _dot_record_prefix(replica: str, kind: bytes) -> bytes:
    """Return the key prefix of all records of type `kind` for the dots of `replica`."""
    return kind + encode_component(replica.encode())


def _parse_dot_record(record: bytes) -> Dot:
    return _replica_of(record[:-8]), int.from_bytes(record[-8:], "big")


@lru_cache(1024)
def _replica_of(prefix: bytes) -> str:
    """Return the replica named in a record key prefix. Raises `CrdtError` if it is malformed."""
    replica, end = split(prefix, 1)
    try:
        name = replica.decode()
    except UnicodeDecodeError:
        name = ""
    if not name or end != len(prefix):
        raise CrdtError("malformed log record")
    return name


class SavedState:
    """The state of a store as decoded from its records."""

    def __init__(self) -> None:
        self.context = CausalContext()
        self.truncated = CausalContext()
        """The dots of the context that are not in the log."""
        self.truncated_batches: Sequence[Span] = ()
        self.entries: dict[bytes, Entry] = {}
        self.extra_contexts: dict[bytes, CausalContext] = {}
        self.log: dict[str, dict[int, bytes]] = {}
        self.implying_writes: dict[bytes, Write] = {}
        """The writes whose log entries have no record, by key; see `saved_log.py`."""
        self.obsolete_log_records: list[bytes] = []
        """The keys of the log records whose dots are truncated or outside the context."""
        self.batches: list[Span] = []
        self.repaired: dict[bytes, list[Span]] = {}
        """Keys whose records were incomplete, each with the dots that were missing from the log."""
        self.ranges: dict[bytes, CausalContext] = {}
        """The contexts of the ranges adopted during a range sync, by record key."""
        self._range_of: dict[Dot, CausalContext] = {}
        """The contexts of the adopted ranges, by the dots of their writes."""
        self.unseen: list[bytes] = []
        """Keys with writes outside the context, because a crash interrupted a range sync."""
        self.removed: list[bytes] = []
        """Keys whose entries may contain removals or be empty."""
        self._replicas: dict[str, str] = {}
        """Interned replica names."""
        self._contexts: dict[tuple[object, ...], CausalContext] = {}
        """Interned extra contexts."""

    def add_range(self, name: bytes, record: bytes) -> None:
        """Add an untrusted `range_record`. Must be called before the range's leaves are added."""
        match unpack(record):
            case [bytes(seen), dict(counters)]:
                known = self.ranges[name] = RangeContext(decode_fragment(seen).known)
                for replica, numbers in counters.items():
                    dots = zip(repeat(replica), require_ints(numbers))
                    self._range_of.update(dict.fromkeys(dots, known))
            case _:
                raise CrdtError("malformed range record")

    def add_leaves(self, keys: list[bytes], records: list[bytes]) -> None:
        """Add the leaves stored in untrusted `records`."""
        is_compact = [*map(COMPACT_LEAF_TAG.__eq__, map(itemgetter(slice(1)), records))]
        if not all(is_compact):
            encoded_fragments = compress(zip(keys, records, strict=True), map(not_, is_compact))
            self._add_fragment_records(dict(encoded_fragments))
            keys, records = [*compress(keys, is_compact)], [*compress(records, is_compact)]
        # The tag byte is also a valid msgpack integer, so each record decodes as two values.
        decoded = unpack_all(records, 2)
        if decoded[::2].count(COMPACT_LEAF_TAG[0]) != len(keys):
            raise CrdtError("malformed leaf record")
        self._add_writes(keys, decoded[1::2])
        for key in keys if self._range_of else ():
            if known := self._range_of.get(dot_of(self.entries[key][0])):
                self.extra_contexts[key] = known

    def _add_fragment_records(self, records: Mapping[bytes, bytes]) -> None:
        plain = {key: data for key, data in records.items() if data[:1] == bytes([FORMAT])}
        writes: dict[bytes, Any] = {}
        for key, body in zip(plain, unpack_all([*plain.values()], 2)[1::2], strict=True):
            if found := _parse_legacy_leaf(key, body):
                writes[key], shared = found
                if shared not in self._contexts:
                    self._contexts[shared] = decode_fragment(plain[key]).key_contexts[key].beyond
                self.extra_contexts[key] = self._contexts[shared]
        self._add_writes([*writes], [*writes.values()])
        for data in (data for key, data in records.items() if key not in writes):
            for key, entry, key_context in decode_fragment(data).leaves():
                self.entries[key], self.extra_contexts[key] = entry, key_context.beyond
                self.removed.append(key)
                if not is_seen(entry, self.context):
                    self.unseen.append(key)

    def _add_writes(self, keys: list[bytes], writes: list[Any]) -> None:
        """Add leaves that have one write each. Validation is column-wise, so the loops run in C."""
        if not keys:
            return
        if {*map(type, writes)} != {list} or {*map(len, writes)} != {4}:
            raise CrdtError("malformed leaf record")
        stamps, names, counters, payloads = zip(*writes, strict=True)
        if {*map(type, stamps), *map(type, counters)} != {int} or {*map(type, names)} != {str}:
            raise CrdtError("malformed leaf record")
        checked = StoreSchema.check_columns(keys, stamps, payloads)
        replicas = map(self._replicas.setdefault, names, names)
        entries = zip(zip(stamps, replicas, counters, checked, strict=True))
        self.entries.update(zip(keys, entries, strict=True))
        self.removed += compress(keys, map(is_, payloads, repeat(REMOVED)))
        seen = {name: self.context.seen(name) for name in dict.fromkeys(names)}
        later = compress(keys, map(gt, counters, map(seen.__getitem__, names)))
        self.unseen += [key for key in later if not is_seen(self.entries[key], self.context)]


def read_records(
    records: Mapping[bytes, bytes], prefix: bytes, read: Callable[[bytes], Fragment]
) -> SavedState:
    """Decode the `records` whose keys start with `prefix`, and repair gaps in the log.

    Args:
        records: The saved records by key.
        prefix: The prefix of this store's record keys.
        read: Decodes a fragment that may be encoded relative to a baseline.

    Raises:
        CrdtError: The records are malformed.
    """
    saved = SavedState()
    logged = CausalContext()
    names = sorted(records)
    prefix_length = len(prefix)

    def names_of(kind: bytes) -> list[bytes]:
        after = prefix + bytes([kind[0] + 1])
        return names[bisect_left(names, prefix + kind) : bisect_left(names, after)]

    if prefix + CONTEXT_RECORD in records:
        saved.context.merge(read(records[prefix + CONTEXT_RECORD]).known)
    if prefix + TRUNCATED_RECORD in records:
        fragment = read(records[prefix + TRUNCATED_RECORD])
        saved.truncated, saved.truncated_batches = fragment.known, fragment.batches
        logged.merge(saved.truncated)
    for name in names_of(LOG_RECORD):
        replica, counter = _parse_dot_record(name[prefix_length:])
        key = records[name]
        # A key that has a leaf record is validated together with the leaf.
        if prefix + LEAF_RECORD + key not in records:
            StoreSchema.check_key(key)
        if (replica, counter) in saved.context and logged.add((replica, counter)):
            saved.log.setdefault(replica, {})[counter] = key
        else:
            # When release 0.4.0 restores log entries, it includes writes outside the context.
            saved.obsolete_log_records.append(name[prefix_length:])
    for name in names_of(BATCH_RECORD):
        replica, first = _parse_dot_record(name[prefix_length:])
        last = min(int.from_bytes(records[name], "big"), first + MAX_BATCH_KEYS)
        saved.batches.append((replica, first, last))
    for name in names_of(RANGE_RECORD):
        saved.add_range(name[prefix_length:], records[name])
    leaves = names_of(LEAF_RECORD)
    for start in range(0, len(leaves), LOAD_SLICE_RECORDS):
        chunk = leaves[start : start + LOAD_SLICE_RECORDS]
        keys = [*map(itemgetter(slice(prefix_length + len(LEAF_RECORD), None)), chunk)]
        saved.add_leaves(keys, [*map(records.__getitem__, chunk)])
    for key in saved.unseen:
        if not is_seen(
            saved.entries[key], saved.context, saved.extra_contexts.get(key, EMPTY_CONTEXT)
        ):
            problem = "malformed records: a write is missing from the context"
            raise CrdtError(f"{problem}. {CORRUPTION_REMEDY}")
    if not logged.covers(saved.context):
        _add_implied_log_entries(saved, logged)
    if not logged.covers(saved.context):
        _repair_log(saved, logged)
    saved.batches.sort()
    return saved


def _add_implied_log_entries(saved: SavedState, logged: CausalContext) -> None:
    """Add the log entries that the leaves imply to `saved`, and their dots to `logged`."""
    missing = CausalContext(saved.context.beyond(logged))
    first_missing = {replica: low for replica, low, _ in reversed([*missing.spans()])}
    for key, entry in saved.entries.items():
        if len(entry) == 1:
            _, replica, counter, _ = entry[0]
            if counter >= first_missing.get(replica, MAX_COUNTER) and (replica, counter) in missing:
                saved.log.setdefault(replica, {})[counter] = key
                saved.implying_writes[key] = entry[0]
    for replica, low, high in missing.spans():
        log = saved.log.get(replica, {})
        if all(map(log.__contains__, range(low, high + 1))):
            logged.add_span(replica, low, high)


def _repair_log(saved: SavedState, logged: CausalContext) -> None:
    """Repair a state whose context has dots that are neither logged nor truncated.

    Releases up to 0.1 could omit a dot's log record if Ctrl-C interrupted a write. Unless a live
    write reveals the dot's key, the dot is treated as unseen, so that other members resend it if
    they have it. The dot is also added to the extra context of every logged key. Otherwise a write
    that was replaced locally could be resurrected.
    """
    for write in saved.implying_writes.values():
        logged.add(dot_of(write))
    for key, entry in saved.entries.items():
        for _, replica, counter, _ in entry:
            if logged.add((replica, counter)):
                saved.log.setdefault(replica, {})[counter] = key
                saved.repaired.setdefault(key, []).append((replica, counter, counter))
    lost = CausalContext(saved.context.beyond(logged))
    saved.context = context = saved.context.common(logged)
    saved.unseen = [key for key, entry in saved.entries.items() if not is_seen(entry, context)]
    for key in {key: None for log in saved.log.values() for key in log.values()}:
        saved.extra_contexts[key] = union(saved.extra_contexts.get(key, EMPTY_CONTEXT), lost)
        saved.repaired.setdefault(key, [])


def _parse_legacy_leaf(key: bytes, body: Any) -> tuple[list[Any], tuple[object, ...]] | None:
    """Parse a leaf record that has one write and its own context, without the general decoder.

    In release 0.2.0, a joining member saved every leaf in this form.

    Returns:
        The write and a hashable form of its context, or None for any other kind of record.
    """
    match body:
        case [0, [*names], False, seen, live, _, [stamp], payloads, [key_context]] if seen == live:
            match live, key_context:
                case [int(index), counter, 0], [bytes(context_key), [], [*spans]]:
                    if context_key == key and 0 <= index < len(names):
                        require({*map(type, names), *map(type, spans)} <= {str, int})
                        (payload,) = unpack_payloads(payloads, 1)
                        return [stamp, names[index], counter, payload], (*names, *spans)
    return None


def counter_part(key: bytes) -> bytes:
    """Return the name of the part at `key`, or b"" if `key` does not belong to a `PNCounter`."""
    *_, innermost = walk(key, TYPES)
    return key[innermost.end :] if innermost.kind is PNCounter else b""
