"""Conditions on the tags of members, as they are typed: ``role=web``, ``zone~eu-*``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

Condition = tuple[str, str, str]
"""``tags`` or ``patterns``, the tag, and the text."""


def parse(text: str) -> Condition:
    """One condition; `ValueError` for anything else."""
    for sign, kind in (("=", "tags"), ("~", "patterns")):
        key, found, value = text.partition(sign)
        if found and key and not set(key) & {"=", "~"}:
            return kind, key, value
    raise ValueError(f"{text!r} is not of the form TAG=TEXT or TAG~PATTERN")


def selected(conditions: Iterable[Condition]) -> dict[str, Any]:
    """All of them as the arguments of `coterie.gossip.where`, or the object of HTTP."""
    found: dict[str, Any] = {}
    for kind, key, value in conditions:
        found.setdefault(kind, {})[key] = value
    return found
