"""Measures CRDT values: the speed of writes, reads and merges, their size, and the speed of writes
in a member; each figure with its target.

Every write creates its delta, as an application that sends it would need. The deltas of pycrdt are
bytes; ours are objects that are built when they are read, so they are also measured as bytes.
"""

from __future__ import annotations

import gc
import time
import tracemalloc
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import count

from coterie.bench.libraries import Loro, Pair, Pycrdt, asked, turns
from coterie.bench.measure import Beside, Figure, Prepare, Progress, Run, contest, in_turns, rates
from coterie.bench.probe_load import member
from coterie.crdt import Delta, LWWMap, ORSet, PNCounter
from coterie.crdt.codec import encode
from coterie.crdt.fragment import Fragment
from coterie.gossip import Address, Peer

ENTRIES = 100_000

BARS = {
    "LWWMap.put, each with its delta": "≥ 1.5× pycrdt (target 3×)",
    "LWWMap.put, each delta as bytes": "≥ 1× pycrdt",
    "LWWMap.update of all, one delta": "≥ 1× pycrdt (target 2×)",
    "PNCounter.increment": "≥ 1× loro (target 3×)",
    "ORSet.add": "≥ 150,000",
    "ORSet.remove": "≥ 150,000",
    "LWWMap[key]": "≥ 0.5× loro (target 1×)",
    "LWWMap.merge of 100 entries into 100,000": "< 2",
    "LWWMap.merge of 100 entries into 10,000": "< 2",
    "LWWMap.merge, the one divided by the other": "0.8 to 1.2",
    "LWWMap.from_bytes": "≥ 0.5× pycrdt (target 1×)",
    "LWWMap.to_bytes, one entry changed": "≥ 0.33× pycrdt",
    "LWWMap.to_bytes, one entry new": "≥ 0.33× pycrdt",
    "state of an LWWMap, for each entry": "≤ 30",
    "digest and delta, 100 entries changed": "≤ 2,800",
    "state after 100,000 sets of 10 keys": "≤ 1,024",
    "memory of an LWWMap, for each entry": "≤ 450",
    "memory of an LWWMap read in key order, for each entry": "≤ 450",
}
"""The target of each figure with `ENTRIES` entries, in its own unit or as a ratio."""


def measure(say: Progress) -> Iterator[Figure]:
    pairs = [(f"k{number:07}", f"v{number:015}") for number in range(ENTRIES)]
    speed = (puts, update, increments, elements, reads, in_key_order, merges, encodings)
    for part in (*speed, states, differences, overwritten, memory, deltas):
        for figure in part(pairs, say):
            yield replace(figure, bar=BARS.get(figure.what, ""))
    yield from in_member(say)


SHARING = 100
"""Entries that share a prefix: keys that differ in their last two digits."""

Pairs = Sequence[Pair]


def filled(pairs: Pairs) -> LWWMap:
    """A map with these entries, written one by one."""
    entries = LWWMap("bench")
    for key, value in pairs:
        entries.put(key, value)
    return entries


def rate(number: int) -> Callable[[float], float]:
    """Converts the seconds for `number` operations to operations per second."""
    return lambda taken: number / taken


# Writing.


def puts(pairs: Pairs, say: Progress) -> list[Figure]:
    """One `put` for each entry."""
    say("LWWMap.put")
    ours: dict[str, Prepare] = {
        "LWWMap.put, each with its delta": partial(put_each, pairs),
        "LWWMap.put, each delta as bytes": partial(put_each_as_bytes, pairs),
    }
    theirs = dict([turns(Pycrdt, lambda doc: partial(doc.put_each, pairs))])
    return contest("crdt", ours, theirs, "writes/s", rate(len(pairs)))


def put_each(pairs: Pairs) -> Run:
    """Put entries one by one into a new map."""
    entries = LWWMap("bench")

    def run() -> None:
        put = entries.put
        for key, value in pairs:
            put(key, value)

    return run


def put_each_as_bytes(pairs: Pairs) -> Run:
    """The same, and encode the delta of each."""
    entries = LWWMap("bench")

    def run() -> None:
        put = entries.put
        for key, value in pairs:
            put(key, value).to_bytes()

    return run


def update(pairs: Pairs, say: Progress) -> list[Figure]:
    """One `update` with all entries."""
    say("LWWMap.update")
    mapping: dict[str | bytes, str] = dict(pairs)
    ours: dict[str, Prepare] = {
        "LWWMap.update of all, one delta": lambda: partial(LWWMap("bench").update, mapping)
    }
    theirs = dict([turns(Pycrdt, lambda doc: partial(doc.put_all, pairs))])
    return contest("crdt", ours, theirs, "writes/s", rate(len(pairs)))


def increments(pairs: Pairs, say: Progress) -> list[Figure]:
    """As many increments as there are entries."""
    say("PNCounter.increment")
    ours: dict[str, Prepare] = {"PNCounter.increment": lambda: increment_each(len(pairs))}
    theirs = dict([turns(Loro, lambda doc: partial(doc.increment_each, len(pairs)))])
    return contest("crdt", ours, theirs, "writes/s", rate(len(pairs)))


def increment_each(times: int) -> Run:
    """Increment a new counter many times."""
    counter = PNCounter("bench")

    def run() -> None:
        increment = counter.increment
        for _ in range(times):
            increment(1)

    return run


def elements(pairs: Pairs, say: Progress) -> list[Figure]:
    """Add the keys to a set, and remove them again."""
    say("ORSet")
    keys = [key for key, _ in pairs]
    held: list[ORSet] = []

    def add() -> Run:
        held[:] = [ORSet("bench")]
        return partial(each, held[0].add, keys)

    def remove() -> Run:
        return partial(each, held[0].remove, keys)  # what was added just now

    ours: dict[str, Prepare] = {"ORSet.add": add, "ORSet.remove": remove}
    return contest("crdt", ours, {}, "writes/s", rate(len(keys)))


def each(operation: Callable[[str], object], keys: Sequence[str]) -> None:
    """Call `operation` with each key."""
    for key in keys:
        operation(key)


# Reading.


def reads(pairs: Pairs, say: Progress) -> list[Figure]:
    say("LWWMap[key]")
    keys = [key for key, _ in pairs]
    entries = filled(pairs)

    def look_up() -> None:
        for key in keys:
            entries[key]

    def lookups(doc: Pycrdt | Loro) -> Prepare:
        doc.put_all(pairs)
        return lambda: partial(doc.read, keys)

    theirs = dict([asked(Loro, lookups), asked(Pycrdt, lookups)])
    return contest("crdt", {"LWWMap[key]": lambda: look_up}, theirs, "reads/s", rate(len(keys)))


def in_key_order(pairs: Pairs, say: Progress) -> Iterator[Figure]:
    """Read all entries in key order, and those that share a prefix."""
    say("LWWMap in key order")
    entries = filled(pairs)
    ours: dict[str, Prepare] = {
        "LWWMap in key order, the first time": lambda: partial(walk, entries.fork("bench")),
        "LWWMap in key order, again": lambda: partial(walk, entries),
    }
    yield from contest("crdt", ours, {}, "entries/s", rate(len(pairs)))
    prefixes = [key[:-2] for key, _ in pairs[:: max(SHARING, len(pairs) // SHARING)]]

    def read_prefixes() -> None:
        for prefix in prefixes:
            assert len(list(entries.prefix(prefix))) == SHARING

    what = f"LWWMap.prefix, {SHARING} entries"
    scale = 1e6 / len(prefixes)
    yield from contest("crdt", {what: lambda: read_prefixes}, {}, "µs", lambda taken: taken * scale)


def walk(entries: LWWMap) -> None:
    """Read each entry."""
    for _ in entries.range():
        pass


CHANGES = 100
"""Entries in a delta."""
MERGES = 10
"""Deltas merged in one run: a single merge is too short to be timed."""


# Merging, and whole states as bytes.


def merges(pairs: Pairs, say: Progress) -> Iterator[Figure]:
    """Merge a small delta into a large map, and into one of a tenth: both should take as long."""
    say(f"LWWMap.merge of {CHANGES} entries")
    sizes = [len(pairs), len(pairs) // 10]
    names = [f"LWWMap.merge of {CHANGES} entries into {size:,}" for size in sizes]
    taken = in_turns({name: merging(pairs[:size]) for name, size in zip(names, sizes, strict=True)})
    for name in names:
        yield Figure.of("crdt", name, [1e3 * each / MERGES for each in taken[name]], "ms")
    many, few = (taken[name] for name in names)
    ratios = [much / little for much, little in zip(many, few, strict=True)]
    yield Figure.of("crdt", "LWWMap.merge, the one divided by the other", ratios, "×")


def merging(pairs: Pairs) -> Prepare:
    """Runs that merge the latest changes of another replica, spread over all entries."""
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


def encodings(pairs: Pairs, say: Progress) -> Iterator[Figure]:
    """Encode and decode a whole state."""
    say("LWWMap as bytes, and back")
    state = filled(pairs).to_bytes()
    ours: dict[str, Prepare] = {
        "LWWMap.from_bytes": lambda: partial(LWWMap.from_bytes, state, "other")
    }
    theirs = dict([asked(Pycrdt, partial(applying, pairs))])
    yield from contest("crdt", ours, theirs, "entries/s", rate(len(pairs)))

    ours = {
        "LWWMap.to_bytes, one entry changed": encoding(pairs, new=False),
        "LWWMap.to_bytes, one entry new": encoding(pairs, new=True),
    }
    theirs = dict([asked(Pycrdt, partial(their_encoding, pairs))])
    yield from contest("crdt", ours, theirs, "entries/s", rate(len(pairs)))


def applying(pairs: Pairs, doc: Pycrdt) -> Prepare:
    """Runs that apply the whole state to a new document of the other library."""
    doc.put_all(pairs)
    state = doc.state()
    return lambda: partial(Pycrdt().apply, state)


def encoding(pairs: Pairs, *, new: bool) -> Prepare:
    """Runs that encode the whole state. One entry changes before each, so that no cached bytes
    help.

    The map keeps entries in the order of writing: a changed entry breaks it, a new one does not.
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
"""Keys that are overwritten many times."""
REPLICAS = (1, 10, 100)
"""Numbers of replicas that have written a map."""


# Sizes do not vary between runs, so each is measured once.


def size(what: str, ours: float, unit: str, *theirs: tuple[str, float | None]) -> Figure:
    beside = [
        Beside(peer) if other is None else Beside.of(peer, [ours], [other])
        for peer, other in theirs
    ]
    return Figure.of("crdt", what, [ours], unit, beside)


def states(pairs: Pairs, say: Progress) -> Iterator[Figure]:
    """The size of a whole state."""
    say("size of a state")

    def theirs(doc: Pycrdt | Loro) -> float:
        doc.put_all(pairs)
        return len(doc.state()) / len(pairs)

    ours = len(filled(pairs).to_bytes()) / len(pairs)
    what = "state of an LWWMap, for each entry"
    yield size(what, ours, "B", asked(Pycrdt, theirs), asked(Loro, theirs))


def differences(pairs: Pairs, say: Progress) -> Iterator[Figure]:
    """The bytes that synchronise a few changed entries among many: the digest and the delta."""
    say("size of a difference")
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
    yield size(what, ours, "B", asked(Pycrdt, theirs), asked(Loro, theirs))


def overwritten(pairs: Pairs, say: Progress) -> Iterator[Figure]:
    """The size of a state after a few keys were overwritten many times."""
    say(f"size after overwriting {KEYS} keys")
    again = [(pairs[number % KEYS][0], value) for number, (_, value) in enumerate(pairs)]

    def theirs(doc: Pycrdt | Loro) -> float:
        doc.put_all(again)
        return len(doc.state())

    def without_history(doc: Loro) -> float:
        doc.put_all(again)
        return len(doc.shallow_state())

    ours = len(filled(again).to_bytes())
    what = f"state after {len(again):,} sets of {KEYS} keys"
    yield size(what, ours, "B", asked(Pycrdt, theirs), asked(Loro, theirs))
    yield size(f"{what}, loro's shallow", ours, "B", asked(Loro, without_history))


def memory(pairs: Pairs, say: Progress) -> Iterator[Figure]:
    """The memory that Python allocates for a map, without its keys and values. The other libraries
    allocate theirs outside of Python, so they are not compared.
    """
    say("memory of a map")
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
    yield size("memory of an LWWMap, for each entry", written / len(pairs), "B")
    yield size("memory of an LWWMap read in key order, for each entry", walked / len(pairs), "B")


def allocated() -> int:
    """Bytes in use now, after a garbage collection."""
    gc.collect()
    return tracemalloc.get_traced_memory()[0]


def deltas(pairs: Pairs, say: Progress) -> Iterator[Figure]:
    """The size of the delta of one `put`, in maps that 1 to 100 replicas have written."""
    say("size of a delta")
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


# Writes in the store of a member. It is driven as `coterie.gossip` requires: after each batch of
# writes the driver wakes it and takes its effects. There are no other members, so the figure
# includes the write, its entry in the log for anti-entropy and its persistence, but no sending.


def in_member(say: Progress) -> Iterator[Figure]:
    cases: dict[str, Callable[[Peer], Write]] = {
        "LWWMap.put of a new key, in a member": lambda peer: puts_in(peer.map("m")),
        "PNCounter.increment, in a member": lambda peer: peer.counter("c").increment,
        "ORSet.add of a new element, in a member": lambda peer: adds_in(peer.set("s")),
    }
    for what, collection in cases.items():
        say(what)
        samples = rates(partial(driven, collection), WRITES)
        yield Figure.of("crdt", what, samples, "writes/s")


def puts_in(values: LWWMap) -> Write:
    """A new key with every call."""
    return lambda number: values.put(f"key {number}", number)


def adds_in(elements: ORSet) -> Write:
    """A new element with every call."""
    return lambda number: elements.add(f"element {number}")


def driven(collection: Callable[[Peer], Write]) -> Write:
    """Writes to a collection of a new member, which is woken after each `BATCH`."""
    peer = member("bench", b"bench", Address("127.0.0.1", 7847))
    peer.start(time.monotonic_ns(), join=[])
    write = collection(peer)

    def write_and_drive(number: int) -> None:
        write(number)
        if number % BATCH == BATCH - 1:
            peer.wake(time.monotonic_ns())
            peer.effects()

    return write_and_drive
