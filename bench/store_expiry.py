"""Measures what deadlines, expiry and eviction cost the application of a `BlockingNode`."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from itertools import count, cycle

from coterie import BlockingNode
from coterie.bench.calls import compare_calls, local_config, repeated
from coterie.bench.measure import Measurement, Progress, summarize
from coterie.node.caches.replicated_cache import ReplicatedCache

DAY_SECONDS = 86_400

SECONDS_PER_ENTRY = 50e-6
"""An upper estimate of the time that a node needs to index an entry, or to expire it."""

REQUEST_INTERVAL_SECONDS = 0.001


def expire_among_deadlines(size: int, progress: Progress) -> Iterator[Measurement]:
    """Compare `expire` with a map put, on a node with `size` deadlines."""
    progress(f"setting {size:,} deadlines")
    with BlockingNode(local_config("a")) as node:
        names = [f"visits/{number}" for number in range(size)]
        for name in names:
            node.counter(name).increment()
            node.expire(name, DAY_SECONDS)
        table, next_name = node.map("table"), cycle(names).__next__
        expire = repeated(lambda: node.expire(next_name(), DAY_SECONDS))
        put = repeated(lambda: table.put(next_name(), 1))
        label = f"expire among {size:,} deadlines"
        yield from compare_calls("store", {label: expire}, {"a map put": put}, "5 times a map put")


def pauses_during_expiry(size: int, progress: Progress) -> Iterator[Measurement]:
    """Measure the longest call while `size` entries expire together, by TTL or with their map."""
    lifetime = 0.2 + size * SECONDS_PER_ENTRY
    for cause in ("TTL", "deadline"):
        progress(f"waiting for the {cause} of {size:,} entries")
        with BlockingNode(local_config("a")) as node:
            began = time.monotonic()
            entries: dict[str | bytes, int] = {f"item {number}": number for number in range(size)}
            node.map("prices").update(entries, ttl=lifetime if cause == "TTL" else None)
            if cause == "deadline":
                node.expire("prices", lifetime)
            time.sleep(max(0, began + 0.9 * lifetime - time.monotonic()))
            durations = _time_request(node)
            while time.monotonic() < began + 2 * lifetime or len(node.map("prices")) > 1:
                durations += _time_request(node)
                time.sleep(REQUEST_INTERVAL_SECONDS)
        yield _longest(f"{size:,} entries reach their {cause}", durations)


def pauses_during_eviction(size: int, progress: Progress) -> Iterator[Measurement]:
    """Measure the longest insertion into a full cache, until all its entries are replaced."""
    progress(f"filling a cache of {size:,} entries twice")
    with BlockingNode(local_config("a")) as node:
        cache, numbers = ReplicatedCache(node, "cache", size), count()

        def insert() -> None:
            cache.put(f"session {next(numbers)}", b"value", DAY_SECONDS)

        durations = [_duration(insert) for _ in range(2 * size)]
    yield _longest(f"{size:,} entries are evicted", durations[size:])


def _time_request(node: BlockingNode) -> list[float]:
    """Time a write and a read of the expiring map, and of an unrelated counter."""
    return [
        _duration(lambda: node.counter("visits").increment()),
        _duration(lambda: node.map("prices").put("new", 1)),
        _duration(lambda: node.counter("visits").value),
        _duration(lambda: len(node.map("prices"))),
    ]


def _duration(call: Callable[[], object]) -> float:
    began = time.perf_counter()
    call()
    return time.perf_counter() - began


def _longest(event: str, durations: list[float]) -> Measurement:
    return summarize("store", f"longest call while {event}", [1e3 * max(durations)], "ms", "25 ms")
