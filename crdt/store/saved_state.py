"""Decodes and validates the disk records of a store. Start with `read_records`.

The records (see `formats.py`) hold the store's causal context, one leaf for each key, and the log.
Members pull missing updates from the log, so every dot of the context must end up either in the log
or among the truncated dots.

A range sync adopts the other member's context only after the last key range. After a crash before
that point, the copied writes are therefore covered only by extra contexts, which may be in range
records.

Almost every leaf has a compact record with a single write. A store can have millions of them, so
they are decoded column by column with `map` and `compress`, whose loops run in C.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from itertools import compress, repeat
from operator import gt, is_, itemgetter, not_
from typing import Any

from coterie.crdt.core.codec import FORMAT, require, require_ints, unpack_payloads
from coterie.crdt.core.context import MAX_COUNTER, CausalContext, Dot, Span
from coterie.crdt.core.errors import CrdtError
from coterie.crdt.core.fragment import (
    EMPTY_CONTEXT,
    Entry,
    Fragment,
    Write,
    dot_of,
    is_seen,
    union,
)
from coterie.crdt.core.range_sync import RangeContext
from coterie.crdt.core.values import REMOVED, unpack, unpack_all

from .batch import MAX_BATCH_KEYS
from .formats import (
    BATCH_RECORD,
    COMPACT_LEAF_TAG,
    CONTEXT_RECORD,
    LEAF_RECORD,
    LOG_RECORD,
    RANGE_RECORD,
    TRUNCATED_RECORD,
    StoreSchema,
    decode_fragment,
    parse_dot_record,
)

LOAD_SLICE_RECORDS = 4096
"""Number of records to decode at a time while loading. With larger slices, the temporary memory is
not returned to the operating system.
"""

CORRUPTION_REMEDY = (
    "Move the data directory aside; the member will then fetch the data from other members"
)


class SavedState:
    """The state of a store as decoded from its records."""

    def __init__(self) -> None:
        self.context = CausalContext()
        self.truncated = CausalContext()
        """The dots of the context that are not in the log."""
        self.truncated_batches: Sequence[Span] = ()
        """The end of each replica's most recent batch that is not in the log."""
        self.entries: dict[bytes, Entry] = {}
        self.extra_contexts: dict[bytes, CausalContext] = {}
        self.log: dict[str, dict[int, bytes]] = {}
        """The key of each logged update, by replica and counter."""
        self.implying_writes: dict[bytes, Write] = {}
        """The writes whose log entries have no record, because the leaf implies them. By key."""
        self.obsolete_log_records: list[bytes] = []
        """The keys of the log records whose dots are truncated or outside the context."""
        self.batches: list[Span] = []
        self.repaired: dict[bytes, list[Span]] = {}
        """Keys whose records were incomplete, each with the dots that were missing from the log."""
        self.ranges: dict[bytes, CausalContext] = {}
        """The contexts of the ranges adopted during a range sync, by record key."""
        self._range_of: dict[Dot, CausalContext] = {}
        """The contexts of the adopted ranges, by the dots of their writes."""
        self.keys_beyond_context: list[bytes] = []
        """Keys with writes outside the context, because a crash interrupted a range sync."""
        self.irregular_keys: list[bytes] = []
        """Keys whose entries may contain removals or be empty."""
        self._replicas: dict[str, str] = {}
        """Interned replica names."""
        self._contexts: dict[tuple[object, ...], CausalContext] = {}
        """Interned extra contexts."""

    def add_range(self, name: bytes, record: bytes) -> None:
        """Add an untrusted `range_record`. Must be called before the range's leaves are added."""
        match unpack(record):
            case [bytes(seen), dict(counters)]:
                known = RangeContext(decode_fragment(seen).known)
                self.ranges[name] = known
                for replica, numbers in counters.items():
                    dots = zip(repeat(replica), require_ints(numbers))
                    self._range_of.update(dict.fromkeys(dots, known))
            case _:
                raise CrdtError("malformed range record")

    def add_leaves(self, keys: list[bytes], records: list[bytes]) -> None:
        """Add the leaves stored in untrusted `records`."""
        is_compact = [record[:1] == COMPACT_LEAF_TAG for record in records]
        if not all(is_compact):
            encoded_fragments = compress(zip(keys, records, strict=True), map(not_, is_compact))
            self._add_fragment_records(dict(encoded_fragments))
            keys = list(compress(keys, is_compact))
            records = list(compress(records, is_compact))
        # The tag byte is also a valid msgpack integer, so each record decodes as two values.
        decoded = unpack_all(records, 2)
        if decoded[::2].count(COMPACT_LEAF_TAG[0]) != len(keys):
            raise CrdtError("malformed leaf record")
        self._add_writes(keys, decoded[1::2])
        # A leaf from an unfinished range sync shares the extra context of its range.
        if self._range_of:
            for key in keys:
                if known := self._range_of.get(dot_of(self.entries[key][0])):
                    self.extra_contexts[key] = known

    def _add_fragment_records(self, records: Mapping[bytes, bytes]) -> None:
        """Add the leaves whose records are whole fragments, as for concurrent writes."""
        # A store of release 0.2.0 can consist of such records, so their usual form has a fast path.
        plain = {key: data for key, data in records.items() if data[:1] == bytes([FORMAT])}
        writes: dict[bytes, Any] = {}
        for key, body in zip(plain, unpack_all(list(plain.values()), 2)[1::2], strict=True):
            if found := _parse_legacy_leaf(key, body):
                writes[key], shared = found
                if shared not in self._contexts:
                    self._contexts[shared] = decode_fragment(plain[key]).key_contexts[key].beyond
                self.extra_contexts[key] = self._contexts[shared]
        self._add_writes(list(writes), list(writes.values()))
        # All other records need the general decoder.
        for data in (data for key, data in records.items() if key not in writes):
            for key, entry, key_context in decode_fragment(data).leaves():
                self.entries[key], self.extra_contexts[key] = entry, key_context.beyond
                self.irregular_keys.append(key)
                if not is_seen(entry, self.context):
                    self.keys_beyond_context.append(key)

    def _add_writes(self, keys: list[bytes], writes: list[Any]) -> None:
        """Add leaves that have one write each. Validation is column-wise, so the loops run in C."""
        if not keys:
            return
        if set(map(type, writes)) != {list} or set(map(len, writes)) != {4}:
            raise CrdtError("malformed leaf record")
        stamps, names, counters, payloads = zip(*writes, strict=True)
        if {*map(type, stamps), *map(type, counters)} != {int} or set(map(type, names)) != {str}:
            raise CrdtError("malformed leaf record")
        checked = StoreSchema.check_columns(keys, stamps, payloads)
        replicas = map(self._replicas.setdefault, names, names)
        entries = zip(zip(stamps, replicas, counters, checked, strict=True))
        self.entries.update(zip(keys, entries, strict=True))
        self.irregular_keys += compress(keys, map(is_, payloads, repeat(REMOVED)))
        # Compare with the version vector first, which rules out almost all writes cheaply.
        seen = {name: self.context.seen(name) for name in dict.fromkeys(names)}
        later = compress(keys, map(gt, counters, map(seen.__getitem__, names)))
        self.keys_beyond_context += [
            key for key in later if not is_seen(self.entries[key], self.context)
        ]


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
    # The dots of the context that are known to be in the log or truncated.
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
        replica, counter = parse_dot_record(name[prefix_length:])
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
        replica, first = parse_dot_record(name[prefix_length:])
        last = min(int.from_bytes(records[name], "big"), first + MAX_BATCH_KEYS)
        saved.batches.append((replica, first, last))
    for name in names_of(RANGE_RECORD):
        saved.add_range(name[prefix_length:], records[name])
    leaves = names_of(LEAF_RECORD)
    for start in range(0, len(leaves), LOAD_SLICE_RECORDS):
        chunk = leaves[start : start + LOAD_SLICE_RECORDS]
        keys = list(map(itemgetter(slice(prefix_length + len(LEAF_RECORD), None)), chunk))
        saved.add_leaves(keys, list(map(records.__getitem__, chunk)))
    for key in saved.keys_beyond_context:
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
    first_missing = {replica: low for replica, low, _ in reversed(list(missing.spans()))}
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
    context = saved.context.common(logged)
    saved.context = context
    saved.keys_beyond_context = [
        key for key, entry in saved.entries.items() if not is_seen(entry, context)
    ]
    for key in {key: None for log in saved.log.values() for key in log.values()}:
        saved.extra_contexts[key] = union(saved.extra_contexts.get(key, EMPTY_CONTEXT), lost)
        saved.repaired.setdefault(key, [])


def _parse_legacy_leaf(key: bytes, body: Any) -> tuple[list[Any], tuple[object, ...]] | None:
    """Parse a leaf record that has one write and its own context, without the general decoder.

    In release 0.2.0, a joining member saved every leaf in this form.

    Returns:
        The write and a hashable form of its context, or None for any other kind of record.
    """
    # `core/codec.py` describes the fields of an encoded fragment.
    match body:
        case [0, [*names], False, seen, live, _, [stamp], payloads, [key_context]] if seen == live:
            match live, key_context:
                case [int(index), counter, 0], [bytes(context_key), [], [*spans]]:
                    if context_key == key and 0 <= index < len(names):
                        require({*map(type, names), *map(type, spans)} <= {str, int})
                        (payload,) = unpack_payloads(payloads, 1)
                        return [stamp, names[index], counter, payload], (*names, *spans)
    return None
