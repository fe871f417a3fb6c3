"""Measures CRDT write, read and merge speed, encoded size, and write speed inside a member.

Every write produces its delta, as it would in an application that replicates it. pycrdt returns
deltas as bytes. coterie returns lazily built objects, so writes are also measured with each delta
encoded.

A `Prepare` function does the untimed setup, and returns the `Run` function that is timed.
"""

import gc
import os
import time
import tracemalloc
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random

from coterie.bench.libraries import Loro, Pair, Pycrdt, library_runs, with_library
from coterie.bench.measure import (
    Measurement,
    Prepare,
    Progress,
    Run,
    compare,
    rates,
    run_interleaved,
    summarize,
)
from coterie.crdt import Delta, LWWMap, ORSet, PNCounter
from coterie.crdt.core.codec import encode
from coterie.crdt.core.fragment import Fragment
from coterie.gossip import Address, Peer, Timing

ENTRIES = 100_000

TARGETS = {
    "LWWMap.put, each with its delta": "≥ 1.5× pycrdt",
    "LWWMap.put, each delta as bytes": "≥ 1× pycrdt",
    "LWWMap.update of all entries, one delta": "≥ 1× pycrdt",
    "PNCounter.increment": "≥ 1× loro",
    "ORSet.add": "≥ 150,000",
    "ORSet.remove": "≥ 150,000",
    "LWWMap[key]": "≥ 0.5× loro",
    "LWWMap.merge of 100 entries into 100,000": "< 2",
    "LWWMap.merge of 100 entries into 10,000": "< 2",
    "LWWMap.merge, large map relative to small": "0.8 to 1.2",
    "LWWMap.from_bytes": "≥ 0.5× pycrdt",
    "state of an LWWMap, per entry": "≤ 30",
    "digest and delta, 100 entries changed": "≤ 2,800",
    "state after 100,000 writes to 10 keys": "≤ 1,024",
    "memory of an LWWMap, per entry": "≤ 450",
    "memory of an LWWMap read in key order, per entry": "≤ 450",
}
"""The target for each measurement at `ENTRIES` entries, as an absolute value or a ratio."""


def measure(progress: Progress) -> Iterator[Measurement]:
    pairs = [(f"k{number:07}", f"v{number:015}") for number in range(ENTRIES)]
    speed_cases = (puts, update, increments, set_writes, reads, in_key_order, merges, encodings)
    for case in (*speed_cases, state_size, sync_size, overwritten_size, memory, delta_sizes):
        for measurement in case(pairs, progress):
            yield replace(measurement, target=TARGETS.get(measurement.label, ""))
    yield from writes_in_node(progress)


KEYS_PER_PREFIX = 100
"""Number of keys that share a prefix. These keys differ only in their last two digits."""

Pairs = Sequence[Pair]


def filled_map(pairs: Pairs) -> LWWMap:
    """Return a map with `pairs` written one at a time."""
    entries = LWWMap("bench")
    for key, value in pairs:
        entries.put(key, value)
    return entries


def per_second(count: int) -> Callable[[float], float]:
    """Return a function that converts the time for `count` operations to operations per second."""
    return lambda seconds: count / seconds


# Writing.


def puts(pairs: Pairs, progress: Progress) -> list[Measurement]:
    """Measure one `put` per entry."""
    progress("LWWMap.put")
    runs: dict[str, Prepare] = {
        "LWWMap.put, each with its delta": partial(put_each, pairs),
        "LWWMap.put, each delta as bytes": partial(put_each_as_bytes, pairs),
    }
    other_runs = dict([library_runs(Pycrdt, lambda doc: partial(doc.put_each, pairs))])
    return compare("crdt", runs, other_runs, "writes/s", per_second(len(pairs)))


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
    runs: dict[str, Prepare] = {
        "LWWMap.update of all entries, one delta": lambda: partial(LWWMap("bench").update, mapping)
    }
    other_runs = dict([library_runs(Pycrdt, lambda doc: partial(doc.put_all, pairs))])
    return compare("crdt", runs, other_runs, "writes/s", per_second(len(pairs)))


def increments(pairs: Pairs, progress: Progress) -> list[Measurement]:
    """Measure `len(pairs)` counter increments."""
    progress("PNCounter.increment")
    runs: dict[str, Prepare] = {"PNCounter.increment": lambda: increment_each(len(pairs))}
    other_runs = dict([library_runs(Loro, lambda doc: partial(doc.increment_each, len(pairs)))])
    return compare("crdt", runs, other_runs, "writes/s", per_second(len(pairs)))


def increment_each(times: int) -> Run:
    """Prepare a run that increments a new counter `times` times."""
    counter = PNCounter("bench")

    def run() -> None:
        increment = counter.increment
        for _ in range(times):
            increment(1)

    return run


def set_writes(pairs: Pairs, progress: Progress) -> list[Measurement]:
    """Measure adding the keys to a set and removing them again."""
    progress("ORSet")
    keys = [key for key, _ in pairs]
    latest_set: list[ORSet] = []

    def add() -> Run:
        latest_set[:] = [ORSet("bench")]
        return partial(call_with_keys, latest_set[0].add, keys)

    def remove() -> Run:
        # Reuse the set that the preceding `add` run filled.
        return partial(call_with_keys, latest_set[0].remove, keys)

    runs: dict[str, Prepare] = {"ORSet.add": add, "ORSet.remove": remove}
    return compare("crdt", runs, {}, "writes/s", per_second(len(keys)))


def call_with_keys(operation: Callable[[str], object], keys: Sequence[str]) -> None:
    for key in keys:
        operation(key)


# Reading.


def reads(pairs: Pairs, progress: Progress) -> list[Measurement]:
    progress("LWWMap[key]")
    keys = [key for key, _ in pairs]
    entries = filled_map(pairs)

    def look_up() -> None:
        for key in keys:
            entries[key]

    def lookups(doc: Pycrdt | Loro) -> Prepare:
        doc.put_all(pairs)
        return lambda: partial(doc.read, keys)

    other_runs = dict([with_library(Loro, lookups), with_library(Pycrdt, lookups)])
    return compare(
        "crdt", {"LWWMap[key]": lambda: look_up}, other_runs, "reads/s", per_second(len(keys))
    )


def in_key_order(pairs: Pairs, progress: Progress) -> Iterator[Measurement]:
    """Measure a full scan in key order and prefix scans."""
    progress("LWWMap in key order")
    entries = filled_map(pairs)
    runs: dict[str, Prepare] = {
        "LWWMap in key order, first read": lambda: partial(walk, entries.fork("bench")),
        "LWWMap in key order, repeated read": lambda: partial(walk, entries),
    }
    yield from compare("crdt", runs, {}, "entries/s", per_second(len(pairs)))
    stride = max(KEYS_PER_PREFIX, len(pairs) // KEYS_PER_PREFIX)
    prefixes = [key[:-2] for key, _ in pairs[::stride]]

    def read_prefixes() -> None:
        for prefix in prefixes:
            assert len(list(entries.prefix(prefix))) == KEYS_PER_PREFIX

    runs = {f"LWWMap.prefix, {KEYS_PER_PREFIX} entries": lambda: read_prefixes}
    yield from compare("crdt", runs, {}, "µs", lambda seconds: 1e6 * seconds / len(prefixes))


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
    runs = {
        f"LWWMap.merge of {CHANGES} entries into {size:,}": prepare_merges(pairs[:size])
        for size in (len(pairs), len(pairs) // 10)
    }
    durations = run_interleaved(runs)
    for label, samples in durations.items():
        yield summarize("crdt", label, [1e3 * seconds / MERGES for seconds in samples], "ms")
    ratios = [large / small for large, small in zip(*durations.values(), strict=True)]
    yield summarize("crdt", "LWWMap.merge, large map relative to small", ratios, "×")


def prepare_merges(pairs: Pairs) -> Prepare:
    """Prepare runs that merge another replica's changes, spread evenly over the keys."""
    local = filled_map(pairs)
    remote = local.fork("other")
    stride = len(pairs) // CHANGES
    offsets = count()

    def next_delta() -> Delta:
        changes = pairs[next(offsets) % stride :: stride][:CHANGES]
        return Delta.from_bytes(remote.update(dict(changes)).to_bytes())

    def prepare() -> Run:
        deltas = [next_delta() for _ in range(MERGES)]

        def run() -> None:
            for delta in deltas:
                local.merge(delta)

        return run

    return prepare


def encodings(pairs: Pairs, progress: Progress) -> Iterator[Measurement]:
    """Measure encoding and decoding a full state."""
    progress("LWWMap serialization")
    state = filled_map(pairs).to_bytes()
    runs: dict[str, Prepare] = {
        "LWWMap.from_bytes": lambda: partial(LWWMap.from_bytes, state, "other")
    }
    other_runs = dict([with_library(Pycrdt, partial(prepare_pycrdt_decode, pairs))])
    yield from compare("crdt", runs, other_runs, "entries/s", per_second(len(pairs)))

    runs = {
        "LWWMap.to_bytes, one entry changed": prepare_encode(pairs, adds_key=False),
        "LWWMap.to_bytes, one entry added": prepare_encode(pairs, adds_key=True),
    }
    other_runs = dict([with_library(Pycrdt, partial(prepare_pycrdt_encode, pairs))])
    yield from compare("crdt", runs, other_runs, "entries/s", per_second(len(pairs)))


def prepare_pycrdt_decode(pairs: Pairs, doc: Pycrdt) -> Prepare:
    """Prepare runs that apply a full state to a new pycrdt document."""
    doc.put_all(pairs)
    state = doc.state()
    return lambda: partial(Pycrdt().apply, state)


def prepare_encode(pairs: Pairs, *, adds_key: bool) -> Prepare:
    """Prepare runs that encode the full state, after one write that invalidates any cached bytes.

    The map stores entries in write order. Overwriting an entry breaks that order, but adding a
    new entry does not.
    """
    entries = filled_map(pairs)
    indexes = count()

    def prepare() -> Run:
        key, value = pairs[next(indexes)]
        entries.put(key + "+" if adds_key else key, value[::-1])
        return entries.to_bytes

    return prepare


def prepare_pycrdt_encode(pairs: Pairs, doc: Pycrdt) -> Prepare:
    doc.put_all(pairs)
    indexes = count()

    def prepare() -> Run:
        key, value = pairs[next(indexes)]
        doc.put_all([(key, value[::-1])])
        return doc.state

    return prepare


OVERWRITTEN_KEYS = 10
"""Number of keys that are overwritten repeatedly."""
REPLICAS = (1, 10, 100)
"""Numbers of replicas that have written a map."""


# Sizes do not vary between runs, so each is measured once.


def size_row(label: str, size: float, *other_sizes: tuple[str, float | None]) -> Measurement:
    """Report `size` in bytes, compared with the size for each library, if it is installed."""
    others = {library: [] if other is None else [other] for library, other in other_sizes}
    return summarize("crdt", label, [size], "B", others=others)


def in_both_libraries(size: Callable[[Pycrdt | Loro], float]) -> list[tuple[str, float | None]]:
    return [with_library(Pycrdt, size), with_library(Loro, size)]


def state_size(pairs: Pairs, progress: Progress) -> Iterator[Measurement]:
    progress("state size")

    def library_size(doc: Pycrdt | Loro) -> float:
        doc.put_all(pairs)
        return len(doc.state()) / len(pairs)

    size = len(filled_map(pairs).to_bytes()) / len(pairs)
    label = "state of an LWWMap, per entry"
    yield size_row(label, size, *in_both_libraries(library_size))


def sync_size(pairs: Pairs, progress: Progress) -> Iterator[Measurement]:
    """Measure the bytes of digest and delta needed to sync a few changes in a large map."""
    progress("digest and delta size")
    changes = [(key, value[::-1]) for key, value in pairs[:: len(pairs) // CHANGES]][:CHANGES]

    def library_size(doc: Pycrdt | Loro) -> float:
        doc.put_all(pairs)
        digest = doc.digest()
        doc.put_all(changes)
        return len(digest) + len(doc.delta_since(digest))

    entries = filled_map(pairs)
    digest = encode(LWWMap.KIND, Fragment({}, entries.context))
    delta, *later_deltas = [entries.put(key, value) for key, value in changes]
    for later_delta in later_deltas:
        delta = delta.join(later_delta)
    label = f"digest and delta, {CHANGES} entries changed"
    size = len(digest) + len(delta.to_bytes())
    yield size_row(label, size, *in_both_libraries(library_size))


def overwritten_size(pairs: Pairs, progress: Progress) -> Iterator[Measurement]:
    """Measure the size of a state after a few keys have been overwritten many times."""
    progress(f"size after overwriting {OVERWRITTEN_KEYS} keys")
    writes = [
        (pairs[number % OVERWRITTEN_KEYS][0], value) for number, (_, value) in enumerate(pairs)
    ]

    def library_size(doc: Pycrdt | Loro) -> float:
        doc.put_all(writes)
        return len(doc.state())

    def without_history(doc: Loro) -> float:
        doc.put_all(writes)
        return len(doc.shallow_state())

    size = len(filled_map(writes).to_bytes())
    label = f"state after {len(writes):,} writes to {OVERWRITTEN_KEYS} keys"
    yield size_row(label, size, *in_both_libraries(library_size))
    yield size_row(f"{label}, loro's shallow snapshot", size, with_library(Loro, without_history))


def memory(pairs: Pairs, progress: Progress) -> Iterator[Measurement]:
    """Measure the memory that Python allocates for a map, excluding its keys and values.

    The other libraries allocate outside Python, so they are not compared.
    """
    progress("memory of a map")
    gc.collect()
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        entries = filled_map(pairs)
        after_writes = allocated() - before
        walk(entries)
        after_scan = allocated() - before
    finally:
        tracemalloc.stop()
    yield size_row("memory of an LWWMap, per entry", after_writes / len(pairs))
    yield size_row("memory of an LWWMap read in key order, per entry", after_scan / len(pairs))


def allocated() -> int:
    """Run a garbage collection and return the number of bytes in use."""
    gc.collect()
    return tracemalloc.get_traced_memory()[0]


def delta_sizes(pairs: Pairs, progress: Progress) -> Iterator[Measurement]:
    """Measure the delta size of one `put` in maps written by 1 to 100 replicas."""
    progress("size of a delta")
    share = pairs[: max(1, len(pairs) // max(REPLICAS))]
    for replicas in REPLICAS:
        entries = LWWMap("replica 00")
        entries.update(dict(share))
        for number in range(1, replicas):
            other = LWWMap(f"replica {number:02}")
            for key, value in share:
                other.put(f"{key} {number}", value)
            entries.merge(other)
        key, value = share[0]
        label = f"delta of a put, replicas in its context: {replicas}"
        yield size_row(label, len(entries.put(key, value).to_bytes()))


WRITES = 10_000
WRITES_PER_WAKE = 100

Write = Callable[[int], object]


# Writes to a member's store. As `coterie.gossip` requires, the driver wakes the peer and collects
# its effects after each batch. There are no other members, so the result includes the write, its
# anti-entropy log entry and persistence, but no sending.


def writes_in_node(progress: Progress) -> Iterator[Measurement]:
    cases: dict[str, Callable[[Peer], Write]] = {
        "LWWMap.put of a new key, inside a node": map_writer,
        "PNCounter.increment, inside a node": lambda peer: peer.counter("c").increment,
        "ORSet.add of a new element, inside a node": set_writer,
    }
    for label, make_writer in cases.items():
        progress(label)
        samples = rates(partial(prepare_node_writes, make_writer), WRITES)
        yield summarize("crdt", label, samples, "writes/s")


def map_writer(peer: Peer) -> Write:
    entries = peer.map("m")
    return lambda number: entries.put(f"key {number}", number)


def set_writer(peer: Peer) -> Write:
    elements = peer.set("s")
    return lambda number: elements.add(f"element {number}")


def prepare_node_writes(make_writer: Callable[[Peer], Write]) -> Write:
    """Return a function that writes to a new peer, and wakes the peer between batches."""
    peer = new_peer("bench", b"bench", Address("127.0.0.1", 7847))
    peer.start(time.monotonic_ns(), join=[])
    write = make_writer(peer)

    def write_and_drive(number: int) -> None:
        write(number)
        if number % WRITES_PER_WAKE == WRITES_PER_WAKE - 1:
            peer.wake(time.monotonic_ns())
            peer.effects()

    return write_and_drive


def new_peer(name: str, secret: bytes, address: Address) -> Peer:
    """Return an unstarted peer that uses the real clock and system entropy."""
    return Peer(
        name=name,
        address=address,
        secret=secret,
        wall=time.time_ns,
        random=Random(name),
        entropy=os.urandom,
        timing=Timing.lan(),
        tags={},
        recovered={},
    )
