"""Redacts passwords from displayed settings and from the output of health checks."""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

HIDDEN = "(hidden)"

URL_CREDENTIALS = re.compile(r"(?<=://)[^/?#\s\"'<>]*@")
"""Matches the user name and password before the host in a URL."""

SENSITIVE_WORDS = (
    r"pass(?:word|wd|phrase)?|pwd|secret|token|credentials?|cookie|authorization|signature"
    r"|(?:api|access|auth|private)[-_ ]?key"
)

SECRET_NAME = re.compile(rf"(?:^|[-_ ])(?:{SENSITIVE_WORDS})s?$", re.IGNORECASE)
"""Matches the name of a setting or header whose value is a secret."""

INLINE_SECRET = re.compile(
    rf"""(  (?:{SENSITIVE_WORDS}) ["']? \s* [=:] \s* ["']? (?:(?:basic|bearer)\s+)?
          | --[\w-]*(?:{SENSITIVE_WORDS}) \s+ ["']?
          | (?:^|\s)(?:-u|--user|--proxy-user)[ =]?["']? [^\s:"']* :
         ) [^\s&;,"']+""",
    re.IGNORECASE | re.VERBOSE,
)
"""Matches a secret after its name in a query string, header, variable or command-line option."""

MIN_SECRET_LENGTH = 4
"""Shorter secrets are not redacted, because they would also match unrelated text."""


def redact_url_credentials(text: str) -> str:
    """Redact the user name and password of every URL in `text`."""
    return URL_CREDENTIALS.sub(f"{HIDDEN}@", text)


def redact_passwords(value: Any, name: str = "") -> Any:
    """Return a copy of the setting `value` with recognizable passwords and all headers redacted.

    `name` is the key of `value` in the enclosing table.
    """
    if isinstance(value, Mapping):
        is_secret = name.lower() in ("header", "headers")
        return {key: HIDDEN if is_secret else redact_passwords(value[key], key) for key in value}
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return _redact_arguments(value, name)
    if not isinstance(value, str):
        return value
    if SECRET_NAME.search(name):
        return HIDDEN
    return INLINE_SECRET.sub(rf"\1{HIDDEN}", redact_url_credentials(value))


def _redact_arguments(arguments: Sequence[Any], name: str) -> list[Any]:
    """Redact a command's argument list, in which an option and its value are separate items."""
    redacted = []
    for previous, argument in zip(["", *arguments], arguments, strict=False):
        if isinstance(previous, str) and isinstance(argument, str) and previous.startswith("-"):
            option = f"{previous} {argument}"
            result = redact_passwords(option, name)
            redacted.append(argument if result == option else result.partition(" ")[2])
        else:
            redacted.append(redact_passwords(argument, name))
    return redacted


def redact(text: str, secrets: Iterable[str]) -> str:
    """Redact each of `secrets`, and all URL credentials, from `text`."""
    for secret in secrets:
        if len(secret) >= MIN_SECRET_LENGTH:
            text = text.replace(secret, HIDDEN)
    return redact_url_credentials(text)
