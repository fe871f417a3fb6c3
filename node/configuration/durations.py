"""Parses durations such as ``500ms``, ``2s``, ``1.5m`` and ``1h``. A bare number means seconds."""

from __future__ import annotations

import math
import re

NS = 1_000_000_000
"""Nanoseconds per second. The protocol uses nanoseconds, and trio uses seconds."""

UNIT_SECONDS = {"ms": 0.001, "s": 1.0, "": 1.0, "m": 60.0, "h": 3600.0}
DURATION_PATTERN = re.compile(r"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)(ms|s|m|h|)")


def duration_seconds(text: str) -> float:
    """Parse a duration and return it in seconds. Raises `ValueError` if it is invalid."""
    match = DURATION_PATTERN.fullmatch(text.strip())
    value = float(match[1]) * UNIT_SECONDS[match[2]] if match else math.nan
    if not math.isfinite(value):
        raise ValueError(f"{text!r} is not a valid duration, such as 500ms, 2s or 1m")
    return value


def check_timeout(timeout: float) -> None:
    """Raise `TypeError` or `ValueError` unless `timeout` is finite. Call this before any change."""
    try:
        is_finite = math.isfinite(timeout)
    except TypeError:
        raise TypeError(f"timeout must be a number of seconds, got {timeout!r}") from None
    if not is_finite:
        raise ValueError(f"timeout must be a finite number of seconds, got {timeout!r}")


def parse_go_duration(text: str) -> float:
    """Parse a Go-style duration, which may combine units as in ``1m30s``, and return seconds."""
    parts = re.findall("[0-9.]+[a-z]+", text)
    return sum(map(duration_seconds, parts if "".join(parts) == text else [text]))
