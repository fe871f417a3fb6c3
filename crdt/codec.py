"""The encoding of fragments: canonical, compact, and safe to read from untrusted sources.

Layout (msgpack after one version byte):

    [kind, replicas, complete, known, live, keys, stamps, payloads, marks, batches?]

`live` has the dots of the live writes, ordered by replica and counter. The next three columns have
the keys, time stamps and payloads of the same writes in the same order: consecutive writes of one
replica differ little. `marks` is `[[key, slots, beyond], …]` in order of keys. `replicas` has each
replica's name once, and everything else refers to it by index; a context is
`[index, low, length - 1, …]`, and so are the batches, which are left out if there are none.

The columns have many values of one sort in few bytes of msgpack, which C code reads in one pass:

    live       [index, low, length - 1, …]     runs of consecutive events, as in a context
    keys       [prefix, lengths, blob]         the common prefix once; the rests concatenated
    stamps     [first, difference, …]          [] when all are 0
    payloads   [values]                        one by one, in general
               [lengths, blob]                 when all are str, or all are bytes
               []                              when all are None

`lengths` is one number when all lengths are equal and not 0, otherwise a list of them. The size of
the input bounds what a reader allocates.

Equal fragments have equal bytes.

Members of a cluster also send fragments whose `known` stands on a baseline that both have. These
begin with another version byte and the baseline's id, and `known` has only what is beyond it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain, pairwise, repeat
from operator import itemgetter, sub
from typing import Any

import msgpack

from .context import BASELINE_ID_BYTES, MAX_COUNTER, NO_BASELINE, Baseline, CausalContext, Span
from .errors import CrdtError
from .fragment import NO_MARK, NOTHING, Base, Entry, Event, Fragment, Mark, Payload, Write, is_seen
from .schema import Kind
from .values import unpack

FORMAT = 2
"""The version of this layout. A reader refuses all others."""

BASED = 3
"""The version byte of a fragment on a baseline."""

AHEAD_SPANS_MAX = 2**20
"""The greatest number of spans that one message may add to extra contexts: `known` is kept once for
each key that is ahead of it, so without a limit a short message could take much memory.
"""

pack_small: Callable[[Any], bytes] = msgpack.Packer().pack
"""As `values.pack`, in a third of the time where there is little to pack: it has its buffer."""


# Writing.


def encode(kind: int, fragment: Fragment, *, based: bool = False) -> bytes:
    """The encoding of a fragment; `based` for a reader that has the same baseline."""
    indexes: dict[str, int] = {}
    seen, head = fragment.known, _FORMAT_BYTE
    if based and seen.baseline is not NO_BASELINE:
        head = bytes([BASED]) + seen.baseline.id
    known = _flat(seen.spans() if head is _FORMAT_BYTE else seen.beyond_baseline(), indexes)
    live, *columns = _columns(fragment.entries, indexes)
    marks = [
        [key, _flat(mark.slots, indexes), _flat(mark.beyond.spans(), indexes)]
        for key, mark in sorted(fragment.marks.items())
    ]
    batches = [_flat(fragment.batches, indexes)] if fragment.batches else []
    return head + pack_small(
        [kind, list(indexes), fragment.complete, known, live, *columns, marks, *batches]
    )


_FORMAT_BYTE = bytes([FORMAT])


def _flat(spans: Iterable[Span], indexes: dict[str, int]) -> list[int]:
    flat: list[int] = []
    for replica, low, high in spans:
        flat += (indexes.setdefault(replica, len(indexes)), low, high - low)
    return flat


def _columns(
    entries: Mapping[bytes, Entry], indexes: dict[str, int]
) -> tuple[list[int], list[Any], list[int], list[Any]]:
    """The writes in order of replica and counter: their dots, keys, stamps and payloads."""
    keys, writes = list(entries), [write for entry in entries.values() for write in entry]
    if len(keys) != len(writes):
        keys = [key for key, entry in entries.items() for _ in entry]
    replicas, counters = [write[1] for write in writes], [write[2] for write in writes]
    if not _in_order(replicas, counters):
        places = sorted(range(len(writes)), key=counters.__getitem__)
        places.sort(key=replicas.__getitem__)
        in_order: Callable[[Any], Any] = itemgetter(*places)
        keys, writes, replicas, counters = map(in_order, (keys, writes, replicas, counters))
    stamps, payloads = [write[0] for write in writes], [write[3] for write in writes]
    live = _live(replicas, counters, indexes)
    return live, pack_keys(keys), pack_stamps(stamps), pack_payloads(payloads)


def _in_order(replicas: Sequence[str], counters: list[int]) -> bool:
    """Whether these are the dots of one replica in order: the usual case, and cheap to check."""
    one = not replicas or replicas.count(replicas[0]) == len(replicas)
    return one and counters == sorted(counters)


def _live(replicas: Sequence[str], counters: Sequence[int], indexes: dict[str, int]) -> list[int]:
    if not replicas:
        return []
    if replicas[0] is replicas[-1] and counters[-1] - counters[0] == len(counters) - 1:
        return [indexes.setdefault(replicas[0], len(indexes)), counters[0], len(counters) - 1]
    at = (indexes.setdefault(replica, len(indexes)) for replica in replicas)
    return list(runs(zip(at, counters, strict=True)))


def encode_write(kind: int, key: bytes, event: Event) -> bytes:
    """The delta of one write: the same bytes as from `encode`, several times faster."""
    ((stamp, _, counter, payload),), _, base, _ = event
    if base.encoded is None or base.encoded[0] != kind:
        base.encoded = kind, *_common(kind, base)
    _, head, spans, at = base.encoded
    known = spans.copy()
    known[at + 2] += counter
    rest = [
        known,
        [spans[at], counter, 0],
        [key, [0], b""] if len(key) <= PREFIX_BYTES_MAX else pack_keys([key]),
        [stamp] if stamp else [],
        pack_payloads([payload]),
        [],
    ]
    return head + pack_small(rest)[1:]


def _common(kind: int, base: Base) -> tuple[bytes, list[int], int]:
    """What the deltas of all events after `base` have in common: their first bytes, the spans of
    their context, and the place among these of the replica's own last span, whose length is open.
    """
    replica, known = base.replica, base.context.copy()
    known.advance(replica)
    indexes: dict[str, int] = {}
    spans = _flat(known.spans(), indexes)
    (*_, at) = (place for place in range(0, len(spans), 3) if spans[place] == indexes[replica])
    spans[at + 2] = -spans[at + 1]
    nine_follow = _FORMAT_BYTE + pack_small([None] * 9)[:1]
    return nine_follow + pack_small([kind, list(indexes), False])[1:], spans, at


# Reading.


def baseline_of(data: bytes) -> bytes:
    """The id of the baseline that is needed to decode these bytes; empty when none is."""
    based = data[:1] == bytes([BASED]) and len(data) > BASELINE_ID_BYTES
    return data[1 : 1 + BASELINE_ID_BYTES] if based else b""


def decode(
    data: bytes, types: Mapping[int, Kind], baseline: Baseline = NO_BASELINE
) -> tuple[int, Fragment]:
    """The kind and the fragment of untrusted bytes; `baseline` is the one that they need.

    `CrdtError` for malformed bytes, another format version, or a kind that is not in `types`.
    """
    if type(data) is not bytes or not data:
        raise malformed()
    start = 1
    if baseline is not NO_BASELINE and baseline_of(data) == baseline.id:
        start += BASELINE_ID_BYTES
    elif data[0] != FORMAT:
        raise CrdtError(f"format version {data[0]} is unknown here (this is version {FORMAT})")
    body = unpack(data[start:])
    require(type(body) is list and 9 <= len(body) <= 10)
    kind, replicas, complete, known, live, keys, stamps, payloads, marks, *rest = body
    if type(kind) is not int or kind not in types:
        raise CrdtError("these bytes hold another type")
    require(type(replicas) is list and all(type(name) is str and name for name in replicas))
    require(len(dict.fromkeys(replicas)) == len(replicas) and type(complete) is bool)
    schema = types[kind]
    seen = CausalContext(_spans(known, replicas), baseline if start > 1 else NO_BASELINE)
    held = _spans(live, replicas)
    entries = _entries(held, keys, stamps, payloads, schema)
    by_key = _marks(marks, replicas, schema)
    if not all(seen.holds(*span) for span in held):  # an author has seen what it sends
        for key, entry in entries.items():
            require(is_seen(entry, seen, by_key.get(key, NO_MARK).beyond))
    # A key with dots beyond `known` is kept with a copy of `known`, but in a whole state without.
    ahead = sum(1 for mark in by_key.values() if mark.beyond)
    require(complete or ahead * (len(known) // 3) <= AHEAD_SPANS_MAX)
    batches = [span for flat in rest for span in _batches(flat, replicas)]
    return kind, Fragment(entries, seen, by_key, complete, batches)


def _spans(flat: Any, replicas: Sequence[str]) -> list[Span]:
    """The spans of a context. Those of one replica have to be in order and not adjacent, so a
    context is built from them in linear time.
    """
    numbers = require_ints(flat)
    require(len(numbers) % 3 == 0)
    ends: dict[int, int] = {}
    spans = []
    for at in range(0, len(numbers), 3):
        index, low, length = numbers[at : at + 3]
        require(0 <= index < len(replicas))
        require(ends.get(index, -1) + 1 < low and 0 <= length <= MAX_COUNTER - low)
        ends[index] = low + length
        spans.append((replicas[index], low, low + length))
    return spans


def _batches(flat: Any, replicas: Sequence[str]) -> list[Span]:
    """Spans in any order: one batch may follow another."""
    numbers = require_ints(flat)
    require(len(numbers) % 3 == 0 < len(numbers))
    triples = [numbers[at : at + 3] for at in range(0, len(numbers), 3)]
    return [span for triple in triples for span in _spans(triple, replicas)]


def _entries(
    live: Sequence[Span], keys: Any, stamps: Any, payloads: Any, schema: Kind
) -> dict[bytes, Entry]:
    """The live writes by key, the greatest of each key first."""
    keys = unpack_keys(keys)
    count = len(keys)
    require(sum(high - low + 1 for _, low, high in live) == count)
    stamps = unpack_stamps(stamps, count)
    payloads = schema.checked(keys, stamps, unpack_payloads(payloads, count))
    replicas = chain.from_iterable(repeat(name, high - low + 1) for name, low, high in live)
    counters = chain.from_iterable(range(low, high + 1) for _, low, high in live)
    writes = list(zip(stamps, replicas, counters, payloads, strict=True))
    entries: dict[bytes, Entry] = dict(zip(keys, zip(writes), strict=True))
    return entries if len(entries) == count else _with_siblings(keys, writes)


def _with_siblings(keys: Sequence[bytes], writes: Sequence[Write]) -> dict[bytes, Entry]:
    gathered: dict[bytes, list[Write]] = {}
    for key, write in zip(keys, writes, strict=True):
        gathered.setdefault(key, []).append(write)
    return {key: tuple(sorted(each, reverse=True)) for key, each in gathered.items()}


def _marks(marks: Any, replicas: Sequence[str], schema: Kind) -> dict[bytes, Mark]:
    require(type(marks) is list)
    by_key: dict[bytes, Mark] = {}
    for mark in marks:
        require(type(mark) is list and len(mark) == 3)
        key, slots, beyond = mark
        require(type(key) is bytes and key not in by_key)
        schema.check_key(key)
        ahead = _spans(beyond, replicas)
        by_key[key] = Mark(
            tuple(_spans(slots, replicas)), CausalContext(ahead) if ahead else NOTHING
        )
    return by_key


# Columns.


PREFIX_BYTES_MAX = 128
"""The greatest length of a common prefix. It also bounds how much larger keys can be in memory than
in the bytes that they were read from.
"""

Text = Any
"""str or bytes."""


def malformed() -> CrdtError:
    """The error for bytes that no encoder of ours makes."""
    return CrdtError("malformed bytes: not a replicated state")


def require(condition: bool) -> None:
    """`CrdtError` unless a condition holds that every encoder of ours keeps."""
    if not condition:
        raise malformed()


def require_ints(numbers: Any) -> list[int]:
    """`numbers`, if it is a list of integers without bools; `CrdtError` otherwise."""
    require(type(numbers) is list and set(map(type, numbers)) <= {int})
    return numbers  # type: ignore[no-any-return]


# Concatenated strings.


def _pack_lengths(texts: Sequence[Text]) -> Any:
    lengths = list(map(len, texts))
    first = lengths[0]
    return first if first and lengths.count(first) == len(lengths) else lengths


def _unpack_lengths(lengths: Any, blob: Text) -> list[Text]:
    if type(lengths) is int:
        require(lengths > 0 and len(blob) % lengths == 0)
        return [blob[at : at + lengths] for at in range(0, len(blob), lengths)]
    require_ints(lengths)
    require(not lengths or min(lengths) >= 0)
    ends = list(accumulate(lengths, initial=0))
    require(ends[-1] == len(blob))
    return [blob[start:end] for start, end in pairwise(ends)]


# Keys.


def pack_keys(keys: Sequence[bytes]) -> list[Any]:
    """The column of some keys."""
    if not keys:
        return []
    first, last = min(keys), max(keys)
    cut = 0
    for mine, other in zip(first[:PREFIX_BYTES_MAX], last, strict=False):
        if mine != other:
            break
        cut += 1
    rest = [*map(bytes.removeprefix, keys, repeat(first[:cut]))] if cut else keys
    return [first[:cut], _pack_lengths(rest), b"".join(rest)]


def unpack_keys(column: Any) -> list[bytes]:
    """The keys of an untrusted column; `CrdtError` when it is malformed."""
    require(type(column) is list)
    if not column:
        return []
    require(len(column) == 3)
    prefix, lengths, blob = column
    require(type(prefix) is bytes and type(blob) is bytes)
    require(len(prefix) <= PREFIX_BYTES_MAX)
    rest = _unpack_lengths(lengths, blob)
    return [prefix + key for key in rest] if prefix else rest


# Stamps.


def pack_stamps(stamps: Sequence[int]) -> list[int]:
    """The column of time stamps: their differences, which are small for one replica's writes."""
    return list(map(sub, stamps, chain((0,), stamps))) if any(stamps) else []


def unpack_stamps(column: Any, count: int) -> list[int]:
    """The `count` time stamps of an untrusted column; `CrdtError` when it is malformed."""
    if column == []:
        return [0] * count
    stamps = list(accumulate(require_ints(column)))
    require(len(stamps) == count)
    return stamps


# Payloads.


def pack_payloads(payloads: Sequence[Payload]) -> list[Any]:
    """The column of some payloads."""
    if len(payloads) == 1 and type(payloads[0]) in {str, bytes}:
        return [len(payloads[0]) or [0], payloads[0]]
    kinds = set(map(type, payloads))
    if kinds == {str}:
        return [_pack_lengths(payloads), "".join(payloads)]
    if kinds == {bytes}:
        return [_pack_lengths(payloads), b"".join(payloads)]
    return [payloads] if kinds - {type(None)} else []


def unpack_payloads(column: Any, count: int) -> list[Payload]:
    """The `count` payloads of an untrusted column, each still to be validated by its type;
    `CrdtError` when the column is malformed.
    """
    require(type(column) is list and len(column) <= 2)
    if not column:
        return [None] * count
    if len(column) == 1:
        payloads = column[0]
        require(type(payloads) is list)
    else:
        require(type(column[1]) in {str, bytes})
        payloads = _unpack_lengths(*column)
    require(len(payloads) == count)
    return payloads  # type: ignore[no-any-return]


# Runs of dots.


def runs(dots: Iterable[tuple[int, int]]) -> Iterator[int]:
    """Sorted (index, counter) pairs as runs: index, low, length - 1, …"""
    at = low = high = -1
    for index, counter in dots:
        if index == at and counter == high + 1:
            high = counter
            continue
        if at >= 0:
            yield from (at, low, high - low)
        at, low, high = index, counter, counter
    if at >= 0:
        yield from (at, low, high - low)
