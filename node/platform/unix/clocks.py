"""Clocks on Linux and macOS."""

import time

_UPTIME_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

_AWAKE_CLOCK = getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
"""The clock that stops while the host is suspended. On macOS, `CLOCK_MONOTONIC` keeps running."""


def monotonic() -> float:
    """Return the system's monotonic time in seconds, even if a test has frozen the time."""
    return time.clock_gettime(time.CLOCK_MONOTONIC)


def uptime() -> float:
    """Return a time that runs while the host is suspended. On macOS, `CLOCK_MONOTONIC` does."""
    return time.clock_gettime(_UPTIME_CLOCK)


def suspended_for() -> float:
    """Return for how many seconds of its `uptime` the host has been suspended."""
    return uptime() - time.clock_gettime(_AWAKE_CLOCK)
