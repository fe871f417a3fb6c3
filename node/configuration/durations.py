"""Converts durations to seconds: a `timedelta`, or a string such as ``500ms`` or ``1.5m``."""

import math
import re
from datetime import timedelta

NS = 1_000_000_000
"""Nanoseconds per second. The protocol uses nanoseconds, and trio uses seconds."""

UNIT_SECONDS = {"ms": 0.001, "s": 1.0, "": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
DURATION_PATTERN = re.compile(r"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)(ms|s|m|h|d|)")


def duration_seconds(text: str) -> float:
    """Parse a duration and return it in seconds. Raises `ValueError` if it is invalid."""
    match = DURATION_PATTERN.fullmatch(text.strip())
    value = float(match[1]) * UNIT_SECONDS[match[2]] if match else math.nan
    if not math.isfinite(value):
        raise ValueError(f"{text!r} is not a valid duration, such as 500ms, 2s or 1m")
    return value


def to_seconds(duration: float | timedelta) -> float:
    """Convert a `timedelta` to seconds, and return a number unchanged."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def setting_seconds(setting: float | str | timedelta) -> float:
    """Return the value of a duration setting in seconds."""
    return duration_seconds(setting) if isinstance(setting, str) else float(to_seconds(setting))


def check_timeout(timeout: float | timedelta | None) -> float:
    """Return `timeout` in seconds, or `math.inf` for None. Call this before any change.

    Raises:
        TypeError: `timeout` is not a number, a `timedelta` or None.
        ValueError: `timeout` is NaN or minus infinity.
    """
    if timeout is None:
        return math.inf
    timeout = to_seconds(timeout)
    try:
        is_valid = math.isfinite(timeout) or timeout == math.inf
    except TypeError:
        raise TypeError(f"timeout must be a number of seconds, got {timeout!r}") from None
    if not is_valid:
        raise ValueError(f"timeout must be a number of seconds, got {timeout!r}")
    return timeout


def parse_go_duration(text: str) -> float:
    """Parse a Go-style duration, which may combine units as in ``1m30s``, and return seconds."""
    parts = re.findall("[0-9.]+[a-z]+", text)
    return sum(map(duration_seconds, parts if "".join(parts) == text else [text]))
