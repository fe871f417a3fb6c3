"""Converts between trio's clock, in seconds, and the peer's clock, in nanoseconds."""

import math

import trio

from coterie.node.configuration.durations import NS


def clock() -> int:
    """Return trio's current time in nanoseconds, the unit that the peer uses."""
    # Round instead of truncating, so that a deadline is reached when its float value is. On a
    # virtual clock, which stands still between events, a truncated time could stay one nanosecond
    # short forever.
    return round(trio.current_time() * NS)


def to_trio_deadline(deadline_ns: int | None) -> float:
    """Convert a deadline of the peer to seconds on trio's clock."""
    if deadline_ns is None:
        return math.inf
    seconds = deadline_ns / NS
    # After 48 virtual days, a float no longer has a value for every nanosecond.
    return seconds if round(seconds * NS) >= deadline_ns else math.nextafter(seconds, math.inf)
