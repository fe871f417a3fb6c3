"""Converts sizes to bytes: a number, or a string such as ``64 KiB`` or ``2G``."""

import re

SIZE_PATTERN = re.compile(r"\s*([0-9]{1,15})\s*([kmgt]?)(i?b)?\s*", re.IGNORECASE)

UNIT_BYTES = {"": 1, "k": 2**10, "m": 2**20, "g": 2**30, "t": 2**40}

MAX_LIMIT_BYTES = 2**60
"""The maximum of a limit on the size of data."""


def parse_size(size: object, maximum: int = MAX_LIMIT_BYTES) -> int:
    """Return `size` in bytes. Raises `ValueError` with a message that follows a setting's name."""
    if isinstance(size, str) and (match := SIZE_PATTERN.fullmatch(size)):
        size = int(match[1]) * UNIT_BYTES[match[2].lower()]
    if type(size) is not int or not 0 < size <= maximum:
        raise ValueError(f"must be a size from 1 to {maximum} bytes, got {size!r}")
    return size
