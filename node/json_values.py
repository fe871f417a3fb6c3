"""Replicated values as JSON, for HTTP and for commands.

They can be more than JSON has. A ``bytes`` value is shown as ``{"base64": "…"}``, a ``bytes`` key
as ``base64:…``, and a float that JSON has no number for (infinity, not-a-number) as
``{"float": "inf"}``.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Mapping
from typing import Any


def plain(value: Any) -> Any:
    """A replicated value as JSON."""
    match value:
        case bytes():
            return {"base64": base64.b64encode(value).decode()}
        case float() if not math.isfinite(value):
            return {"float": str(value)}
        case list() | tuple():
            return [plain(item) for item in value]
        case Mapping():
            return {plain_key(key): plain(item) for key, item in value.items()}
        case _:
            return value


def plain_key(key: str | bytes) -> str:
    """A key of a replicated map as a key of a JSON object."""
    return "base64:" + base64.b64encode(key).decode() if isinstance(key, bytes) else key


def printable(text: str) -> str:
    """Text of other members for a terminal: on one line, and with control characters escaped."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)
