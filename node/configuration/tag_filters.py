"""Parses filters on member tags, such as ``role=web`` and ``zone~eu-*``."""

from collections.abc import Iterable
from typing import Any

Condition = tuple[str, str, str]
"""The kind of filter (``tags`` or ``patterns``), the tag, and the value or pattern."""


def parse(text: str) -> Condition:
    """Parse a single filter. Raises `ValueError` if it is invalid."""
    for sign, kind in (("=", "tags"), ("~", "patterns")):
        key, separator, value = text.partition(sign)
        if separator and key and not set(key) & {"=", "~"}:
            return kind, key, value
    raise ValueError(f"{text!r} is not of the form TAG=TEXT or TAG~PATTERN")


def to_where_arguments(conditions: Iterable[Condition]) -> dict[str, Any]:
    """Combine filters into the arguments of `coterie.gossip.where` and of the HTTP API.

    Raises `ValueError` if one filter would replace another.
    """
    arguments: dict[str, Any] = {}
    for kind, key, value in conditions:
        earlier = arguments.setdefault(kind, {}).setdefault(key, value)
        if earlier != value:
            raise ValueError(f"cannot filter the tag {key!r} by both {earlier!r} and {value!r}")
    return arguments
