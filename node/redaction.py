"""Leaves out passwords of what people are shown: of settings, and of what checks say."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

HIDDEN = "(hidden)"

LOGIN = re.compile(r"(?<=://)[^/?#\s\"'<>]*@")
"""What precedes the host in a URL."""

NAMES = (
    r"pass(?:word|wd|phrase)?|pwd|secret|token|credentials?|cookie|authorization|signature"
    r"|(?:api|access|auth|private)[-_ ]?key"
)

NAMED = re.compile(rf"(?:^|[-_ ])(?:{NAMES})s?$", re.IGNORECASE)
"""A name whose value is a password."""

GIVEN = re.compile(
    rf"""(  (?:{NAMES}) ["']? \s* [=:] \s* ["']? (?:(?:basic|bearer)\s+)?
          | --[\w-]*(?:{NAMES}) \s+ ["']?
          | (?:^|\s)(?:-u|--user|--proxy-user)[ =]?["']? [^\s:"']* :
         ) [^\s&;,"']+""",
    re.IGNORECASE | re.VERBOSE,
)
"""A password after its name: in a query, a header, a variable or an option."""

SHORT = 4
"""Texts with fewer characters are words of others, too."""


def without_logins(text: str) -> str:
    """A text in which URLs have no login."""
    return LOGIN.sub(f"{HIDDEN}@", text)


def without_passwords(value: Any, name: str = "") -> Any:
    """A setting without the passwords in its texts, as far as they can be recognised, and without
    all headers of requests. `name` is what it is called in its table.
    """
    if isinstance(value, Mapping):
        is_secret = name.lower() in ("header", "headers")
        return {key: HIDDEN if is_secret else without_passwords(value[key], key) for key in value}
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return _without_passwords_in_words(value, name)
    if not isinstance(value, str):
        return value
    return HIDDEN if NAMED.search(name) else GIVEN.sub(rf"\1{HIDDEN}", without_logins(value))


def _without_passwords_in_words(words: Sequence[Any], name: str) -> list[Any]:
    """The words of a command, of which an option and its value are two."""
    shown = []
    for before, word in zip(["", *words], words, strict=False):
        if isinstance(before, str) and isinstance(word, str) and before.startswith("-"):
            both = without_passwords(f"{before} {word}", name)
            shown.append(both.partition(" ")[2] if both != f"{before} {word}" else word)
        else:
            shown.append(without_passwords(word, name))
    return shown


def without(text: str, secrets: Iterable[str]) -> str:
    """A text without these words, and without logins."""
    for secret in secrets:
        if len(secret) >= SHORT:
            text = text.replace(secret, HIDDEN)
    return without_logins(text)
