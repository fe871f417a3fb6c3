"""Measures CRDT write, read and merge speed, encoded size, and write speed inside a member.

Every write produces its delta, as it would in an application that replicates it. pycrdt returns
deltas as bytes. coterie returns lazily built objects, so writes are also measured with each delta
encoded.
"""

from __future__ import annotations

import gc
import time
import tracemalloc
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import count

from coterie.bench.libraries import Loro, Pair, Pycrdt, library_runs, with_library
from coterie.bench.measure import (
    Comparison,
    Measurement,
    Prepare,
    Progress,
    Run,
    compare,
    rates,
    run_interleaved,
)
from coterie.bench.probe_load import member
from coterie.crdt import Delta, LWWMap, ORSet, PNCounter
from coterie.crdt.codec import encode
from coterie.crdt.fragment import Fragment
from coterie.gossip import Address, Peer

ENTRIES = 100_000

TARGETS = {
    "LWWMap.put, each with its delta": "≥ 1.5× pycrdt (target 3×)",
    "LWWMap.put, each delta as bytes": "≥ 1× pycrdt",
    "LWWMap.update of all entries, one delta": "≥ 1× pycrdt (target 2×)",
    "PNCounter.increment": "≥ 1× loro (target 3×)",
    "ORSet.add": "≥ 150,000",
    "ORSet.remove": "≥ 150,000",
    "LWWMap[key]": "≥ 0.5× loro (target 1×)",
    "LWWMap.merge of 100 entries into 100,000": "< 2",
    "LWWMap.merge of 100 entries into 10,000": "< 2",
    "LWWMap.merge, large map relative to small": "0.8 to 1.2",
    "LWWMap.from_bytes": "≥ 0.5× pycrdt (target 1×)",
    "LWWMap.to_bytes, one entry changed": "≥ 0.33× pycrdt",
    "LWWMap.to_bytes, one entry added": "≥ 0.33× pycrdt",
    "state of an LWWMap, per entry": "≤ 30",
    "digest and delta, 100 entries changed": "≤ 2,800",
    "state after 100,000 writes to 10 keys": "≤ 1,024",
    "memory of an LWWMap, per entry": "≤ 450",
    "memory of an LWWMap read in key order, per entry": "≤ 450",
}
"""The target for each measurement at `ENTRIES` entries, as an absolute value or a ratio."""


def measure(progress: Progress) -> Iterator[Measurement]:
    pairs = [(f"k{number:07}", f"v{number:015}") for number in range(ENTRIES)]
    speed = (puts, update, increments, elements, reads, in_key_order, merges, encodings)
    for part in (*speed, states, differences, overwritten, memory, deltas):
        for measurement in part(pairs, progress):
            yield replace(measurement, bar=TARGETS.get(measurement.what, ""))
    yield from in_member(progress)


KEYS_PER_PREFIX = 100
"""Number of keys that share a prefix. These keys differ only in their last two digits."""

Pairs = Sequence[Pair]


def filled(pairs: Pairs) -> LWWMap:
    """Return a map with `pairs` written one at a time."""
    entries = LWWMap("bench")
    for key, value in pairs:
        entries.put(key, value)
    return entries


def rate(number: int) -> Callable[[float], float]:
    """Return a function that converts the time for `number` operations to operations per second."""
    return lambda taken: number / taken


# Writing.


def puts(pairs: Pairs, progress: Progress) -> list[Measurement]:
    """Measure one `put` per entry."""
    progress("LWWMap.put")
    ours: dict[str, Prepare] = {
        "LWWMap.put, each with its delta": partial(put_each, pairs),
        "LWWMap.put, each delta as bytes": partial(put_each_as_bytes, pairs),
    }
    theirs = dict([library_runs(Pycrdt, lambda doc: partial(doc.put_each, pairs))])
    return compare("crdt", ours, theirs, "writes/s", rate(len(pairs)))


def put_each(pairs: Pairs) -> Run:
    """Prepare a run that puts the entries into a new map one at a time."""
    entries = LWWMap("bench")

    def run() -> None:
        put = entries.put
        for key, value in pairs:
            put(key, value)

    return run


def put_each_as_bytes(pairs: Pairs) -> Run:
    """Prepare a run that puts the entries one at a time and encodes each delta."""
    entries = LWWMap("bench")

    def run() -> None:
        put = entries.put
        for key, value in pairs:
            put(key, value).to_bytes()

    return run


def update(pairs: Pairs, progress: Progress) -> list[Measurement]:
    """Measure a single `update` with all entries."""
    progress("LWWMap.update")
    mapping: dict[str | bytes, str] = dict(pairs)
    ours: dict[str, Prepare] = {
        "LWWMap.update of all entries, one delta": lambda: partial(LWWMap("bench").update, mapping)
    }
    theirs = dict([library_runs(Pycrdt, lambda doc: partial(doc.put_all, pairs))])
    return compare("crdt", ours, theirs, "writes/s", rate(len(pairs)))


def increments(pairs: Pairs, progress: Progress) -> list[Measurement]:
    """Measure `len(pairs)` counter increments."""
    progress("PNCounter.increment")
    ours: dict[str, Prepare] = {"PNCounter.increment": lambda: increment_each(len(pairs))}
    theirs = dict([library_runs(Loro, lambda doc: partial(doc.increment_each, len(pairs)))])
    return compare("crdt", ours, theirs, "writes/s", rate(len(pairs)))


def increment_each(times: int) -> Run:
    """Prepare a run that increments a new counter `times` times."""
    counter = PNCounter("bench")

    def run() -> None:
        increment = counter.increment
        for _ in range(times):
            increment(1)

    return run


def elements(pairs: Pairs, progress: Progress) -> list[Measurement]:
    """Measure adding the keys to a set and removing them again."""
    progress("ORSet")
    keys = [key for key, _ in pairs]
    held: list[ORSet] = []

    def add() -> Run:
        held[:] = [ORSet("bench")]
        return partial(each, held[0].add, keys)

    def remove() -> Run:
        # Reuse the set that the preceding `add` run filled.
        return partial(each, held[0].remove, keys)

    ours: dict[str, Prepare] = {"ORSet.add": add, "ORSet.remove": remove}
    return compare("crdt", ours, {}, "writes/s", rate(len(keys)))


def each(operation: Callable[[str], object], keys: Sequence[str]) -> None:
    """Call `operation` with each key."""
    for key in keys:
        operation(key)


# Reading.


def reads(pairs: Pairs, progress: Progress) -> list[Measurement]:
    progress("LWWMap[key]")
    keys = [key for key, _ in pairs]
    entries = filled(pairs)

    def look_up() -> None:
        for key in keys:
            entries[key]

    def lookups(doc: Pycrdt | Loro) -> Prepare:
        doc.put_all(pairs)
        return lambda: partial(doc.read, keys)

    theirs = dict([with_library(Loro, lookups), with_library(Pycrdt, lookups)])
    return compare("crdt", {"LWWMap[key]": lambda: look_up}, theirs, "reads/s", rate(len(keys)))


def in_key_order(pairs: Pairs, progress: Progress) -> Iterator[Measurement]:
    """Measure a full scan in key order and prefix scans."""
    progress("LWWMap in key order")
    entries = filled(pairs)
    ours: dict[str, Prepare] = {
        "LWWMap in key order, first read": lambda: partial(walk, entries.fork("bench")),
        "LWWMap in key order, repeated read": lambda: partial(walk, entries),
    }
    yield from compare("crdt", ours, {}, "entries/s", rate(len(pairs)))
    prefixes = [
        key[:-2] for key, _ in pairs[:: max(KEYS_PER_PREFIX, len(pairs) // KEYS_PER_PREFIX)]
    ]

    def read_prefixes() -> None:
        for prefix in prefixes:
            assert len(list(entries.prefix(prefix))) == KEYS_PER_PREFIX

    what = f"LWWMap.prefix, {KEYS_PER_PREFIX} entries"
    scale = 1e6 / len(prefixes)
    yield from compare("crdt", {what: lambda: read_prefixes}, {}, "µs", lambda taken: taken * scale)


def walk(entries: LWWMap) -> None:
    """Iterate over all entries in key order."""
    for _ in entries.range():
        pass


CHANGES = 100
"""Number of entries per delta."""
MERGES = 10
"""Number of deltas merged per run. A single merge is too fast to time."""


# Merging and full-state encoding.


def merges(pairs: Pairs, progress: Progress) -> Iterator[Measurement]:
    """Measure merging a small delta into two maps. The time should not depend on the map size."""
    progress(f"LWWMap.merge of {CHANGES} entries")
    sizes = [len(pairs), len(pairs) // 10]
    names = [f"LWWMap.merge of {CHANGES} entries into {size:,}" for size in sizes]
    taken = run_interleaved(
        {name: merging(pairs[:size]) for name, size in zip(names, sizes, strict=True)}
    )
    for name in names:
        yield Measurement.of("crdt", name, [1e3 * each / MERGES for each in taken[name]], "ms")
    many, few = (taken[name] for name in names)
    ratios = [much / little for much, little in zip(many, few, strict=True)]
    yield Measurement.of("crdt", "LWWMap.merge, large map relative to small", ratios, "×")


def merging(pairs: Pairs) -> Prepare:
    """Prepare runs that merge another replica's changes, spread evenly over the keys."""
    here = filled(pairs)
    there = here.fork("other")
    stride = len(pairs) // CHANGES
    turn = count()

    def changed() -> Delta:
        few = pairs[next(turn) % stride :: stride][:CHANGES]
        return Delta.from_bytes(there.update(dict(few)).to_bytes())

    def prepare() -> Run:
        deltas = [changed() for _ in range(MERGES)]

        def run() -> None:
            for delta in deltas:
                here.merge(delta)

        return run

    return prepare


def encodings(pairs: Pairs, progress: Progress) -> Iterator[Measurement]:
    """Measure encoding and decoding a full state."""
    progress("LWWMap serialization")
    state = filled(pairs).to_bytes()
    ours: dict[str, Prepare] = {
        "LWWMap.from_bytes": lambda: partial(LWWMap.from_bytes, state, "other")
    }
    theirs = dict([with_library(Pycrdt, partial(applying, pairs))])
    yield from compare("crdt", ours, theirs, "entries/s", rate(len(pairs)))

    ours = {
        "LWWMap.to_bytes, one entry changed": encoding(pairs, new=False),
        "LWWMap.to_bytes, one entry added": encoding(pairs, new=True),
    }
    theirs = dict([with_library(Pycrdt, partial(their_encoding, pairs))])
    yield from compare("crdt", ours, theirs, "entries/s", rate(len(pairs)))


def applying(pairs: Pairs, doc: Pycrdt) -> Prepare:
    """Prepare runs that apply a full state to a new pycrdt document."""
    doc.put_all(pairs)
    state = doc.state()
    return lambda: partial(Pycrdt().apply, state)


def encoding(pairs: Pairs, *, new: bool) -> Prepare:
    """Prepare runs that encode the full state, after one write that invalidates any cached bytes.

    The map stores entries in write order. Overwriting an entry breaks that order, but adding a
    `new` entry does not.
    """
    entries, turn = filled(pairs), count()

    def prepare() -> Run:
        key, value = pairs[next(turn)]
        entries.put(key + "+" if new else key, value[::-1])
        return entries.to_bytes

    return prepare


def their_encoding(pairs: Pairs, doc: Pycrdt) -> Prepare:
    doc.put_all(pairs)
    turn = count()

    def prepare() -> Run:
        key, value = pairs[next(turn)]
        doc.put_all([(key, value[::-1])])
        return doc.state

    return prepare


KEYS = 10
"""Number of keys that are overwritten repeatedly."""
REPLICAS = (1, 10, 100)
"""Numbers of replicas that have written a map."""


# Sizes do not vary between runs, so each is measured once.


def size(what: str, ours: float, unit: str, *theirs: tuple[str, float | None]) -> Measurement:
    beside = [
        Comparison(peer) if other is None else Comparison.of(peer, [ours], [other])
        for peer, other in theirs
    ]
    return Measurement.of("crdt", what, [ours], unit, beside)


def states(pairs: Pairs, progress: Progress) -> Iterator[Measurement]:
    """Measure the size of a full state."""
    progress("state size")

    def theirs(doc: Pycrdt | Loro) -> float:
        doc.put_all(pairs)
        return len(doc.state()) / len(pairs)

    ours = len(filled(pairs).to_bytes()) / len(pairs)
    what = "state of an LWWMap, per entry"
    yield size(what, ours, "B", with_library(Pycrdt, theirs), with_library(Loro, theirs))


def differences(pairs: Pairs, progress: Progress) -> Iterator[Measurement]:
    """Measure the bytes of digest and delta needed to sync a few changes in a large map."""
    progress("digest and delta size")
    few = [(key, value[::-1]) for key, value in pairs[:: len(pairs) // CHANGES]][:CHANGES]

    def theirs(doc: Pycrdt | Loro) -> float:
        doc.put_all(pairs)
        digest = doc.digest()
        doc.put_all(few)
        return len(digest) + len(doc.since(digest))

    entries = filled(pairs)
    digest = encode(LWWMap.KIND, Fragment({}, entries.context))
    first, *others = [entries.put(key, value) for key, value in few]
    for other in others:
        first = first.join(other)
    what = f"digest and delta, {CHANGES} entries changed"
    ours = len(digest) + len(first.to_bytes())
    yield size(what, ours, "B", with_library(Pycrdt, theirs), with_library(Loro, theirs))


def overwritten(pairs: Pairs, progress: Progress) -> Iterator[Measurement]:
    """Measure the size of a state after a few keys have been overwritten many times."""
    progress(f"size after overwriting {KEYS} keys")
    again = [(pairs[number % KEYS][0], value) for number, (_, value) in enumerate(pairs)]

    def theirs(doc: Pycrdt | Loro) -> float:
        doc.put_all(again)
        return len(doc.state())

    def without_history(doc: Loro) -> float:
        doc.put_all(again)
        return len(doc.shallow_state())

    ours = len(filled(again).to_bytes())
    what = f"state after {len(again):,} writes to {KEYS} keys"
    yield size(what, ours, "B", with_library(Pycrdt, theirs), with_library(Loro, theirs))
    yield size(f"{what}, loro's shallow snapshot", ours, "B", with_library(Loro, without_history))


def memory(pairs: Pairs, progress: Progress) -> Iterator[Measurement]:
    """Measure the memory that Python allocates for a map, excluding its keys and values.

    The other libraries allocate outside Python, so they are not compared.
    """
    progress("memory of a map")
    gc.collect()
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        entries = filled(pairs)
        written = allocated() - before
        walk(entries)
        walked = allocated() - before
    finally:
        tracemalloc.stop()
    yield size("memory of an LWWMap, per entry", written / len(pairs), "B")
    yield size("memory of an LWWMap read in key order, per entry", walked / len(pairs), "B")


def allocated() -> int:
    """Run a garbage collection and return the number of bytes in use."""
    gc.collect()
    return tracemalloc.get_traced_memory()[0]


def deltas(pairs: Pairs, progress: Progress) -> Iterator[Measurement]:
    """Measure the delta size of one `put` in maps written by 1 to 100 replicas."""
    progress("size of a delta")
    each = pairs[: max(1, len(pairs) // max(REPLICAS))]
    for replicas in REPLICAS:
        entries = LWWMap("replica 00")
        entries.update(dict(each))
        for number in range(1, replicas):
            other = LWWMap(f"replica {number:02}")
            for key, value in each:
                other.put(f"{key} {number}", value)
            entries.merge(other)
        (key, value), *_ = each
        what = f"delta of a put, replicas in its context: {replicas}"
        yield size(what, len(entries.put(key, value).to_bytes()), "B")


WRITES = 10_000
BATCH = 100

Write = Callable[[int], object]


# Writes to a member's store. As `coterie.gossip` requires, the driver wakes the peer and collects
# its effects after each batch. There are no other members, so the result includes the write, its
# anti-entropy log entry and persistence, but no sending.


def in_member(progress: Progress) -> Iterator[Measurement]:
    cases: dict[str, Callable[[Peer], Write]] = {
        "LWWMap.put of a new key, inside a node": lambda peer: puts_in(peer.map("m")),
        "PNCounter.increment, inside a node": lambda peer: peer.counter("c").increment,
        "ORSet.add of a new element, inside a node": lambda peer: adds_in(peer.set("s")),
    }
    for what, collection in cases.items():
        progress(what)
        samples = rates(partial(driven, collection), WRITES)
        yield Measurement.of("crdt", what, samples, "writes/s")


def puts_in(values: LWWMap) -> Write:
    """Return a function that writes a new key on each call."""
    return lambda number: values.put(f"key {number}", number)


def adds_in(elements: ORSet) -> Write:
    """Return a function that adds a new element on each call."""
    return lambda number: elements.add(f"element {number}")


def driven(collection: Callable[[Peer], Write]) -> Write:
    """Return a function that writes to a new member and wakes it after every `BATCH` writes."""
    peer = member("bench", b"bench", Address("127.0.0.1", 7847))
    peer.start(time.monotonic_ns(), join=[])
    write = collection(peer)

    def write_and_drive(number: int) -> None:
        write(number)
        if number % BATCH == BATCH - 1:
            peer.wake(time.monotonic_ns())
            peer.effects()

    return write_and_drive
