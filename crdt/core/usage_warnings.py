"""Warns of code that cannot do what it appears to do. The result of such code stays the same."""

from __future__ import annotations

from collections.abc import Container
from contextlib import suppress
from enum import Enum
from sys import _getframe
from typing import Any
from warnings import warn

LIBRARY_MODULES = ("coterie.", "coterie_pytest", "collections.abc", "_collections_abc")
"""A warning skips the frames of these modules. `Mapping.get` calls `__getitem__`, for example."""


class UsageWarning(UserWarning):
    """A call does not do what it appears to do. The message has the remedy."""


def warn_at_caller(message: str, category: type[Warning] = UsageWarning) -> None:
    """Issue a warning that points to the application's line."""
    frame = _getframe()
    level = 1
    while frame.f_back and frame.f_globals.get("__name__", "").startswith(LIBRARY_MODULES):
        frame = frame.f_back
        level += 1
    warn(message, category, stacklevel=level)


# The checks below suppress every error of their own reads, because the checked call has none.


def check_truth(handle: Any) -> bool:
    """Return True, and warn if the value of the register or counter `handle` is false."""
    is_misleading = False
    with suppress(Exception):
        is_misleading = not handle.value
    if is_misleading:
        kind = type(handle).__name__
        warn_at_caller(f"this {kind} is true although its value is false; try: test its `.value`")
    return True


def check_comparison(handle: Any, other: object) -> Any:
    """Return `NotImplemented`, and warn if `other` equals the value of `handle`."""
    is_misleading = False
    with suppress(Exception):
        value = handle.value
        # A matcher such as `mock.ANY` equals the handle as well.
        is_misleading = isinstance(other, (type(value), int, float, str)) and bool(value == other)
    if is_misleading:
        kind = type(handle).__name__
        warn_at_caller(f"this {kind} never equals its plain value; try: compare its `.value`")
    return NotImplemented


def check_lookup(collection: Container[Any], key: Any) -> None:
    """Warn if `collection`, which cannot hold `key`, has the form of `key` that errors suggest."""
    if isinstance(key, str | bytes):
        return
    remedy = ""
    with suppress(Exception):
        if str(key) in collection:
            remedy = "str(key)"
        elif hasattr(key, "isoformat") and key.isoformat() in collection:
            remedy = "key.isoformat()"
        elif isinstance(key, Enum) and key.value in collection:
            remedy = "key.value"
    if remedy:
        problem = f"a lookup by {type(key).__name__} finds nothing, but its plain form is stored"
        warn_at_caller(f"{problem}; try: look up {remedy}")
