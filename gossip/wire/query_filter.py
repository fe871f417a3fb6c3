"""Query filters, which select members by name and by tags.

A tag is compared with a literal string or with a glob pattern, in which `*` matches any sequence
and `?` matches one character. Every member evaluates patterns other members send, so matching must
be cheap. It takes at most `len(pattern) * len(text)` steps, and these run in C; in Python they
could stall every member for a quarter of a second. Regular expressions are not offered, because
`(a+)+$` against thirty letters would hang the whole cluster.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from coterie.gossip.member import is_name

MAX_WHERE_BYTES = 256
"""Maximum total size of a filter's strings in UTF-8. The filter is sent with the query. The sender
and the receiver both enforce the limit with `check`.
"""

MAX_CONDITIONS = 16
"""Maximum number of names in a filter, and also of tag conditions. Both sides use `check`."""


class Condition(NamedTuple):
    """Requires the tag `key` to equal `text` or, if `pattern` is true, to match it as a glob."""

    key: str
    pattern: bool
    text: str


class Where(NamedTuple):
    """A query filter, created with `where`. An empty filter selects all members."""

    names: tuple[str, ...] = ()
    conditions: tuple[Condition, ...] = ()

    def selects(self, name: str, tags: Mapping[str, str]) -> bool:
        """Return whether the filter selects the member with this `name` and these `tags`."""
        if self.names and name not in self.names:
            return False
        return all(
            key in tags and (glob_match(text, tags[key]) if pattern else tags[key] == text)
            for key, pattern, text in self.conditions
        )


def where(
    *,
    names: Iterable[str] = (),
    tags: Mapping[str, str] | None = None,
    patterns: Mapping[str, str] | None = None,
) -> Where:
    """Create a query filter. A member must meet all of the given criteria.

    Args:
        names: If not empty, the member must have one of these names. A string is one name.
        tags: Tags that must have exactly these values.
        patterns: Tags that must match these glob patterns, with `*` and `?` as wildcards.

    Raises:
        ValueError: The filter is too large, or contains an invalid name or a non-string.
    """
    if isinstance(names, str) and names:
        names = [names]
    equal = [Condition(key, False, text) for key, text in (tags or {}).items()]  # noqa: FBT003
    globs = [Condition(key, True, text) for key, text in (patterns or {}).items()]  # noqa: FBT003
    selection = Where(tuple(names), tuple(equal + globs))
    check(selection)
    return selection


def check(selection: Where) -> None:
    """Raise `ValueError` if `selection` is invalid or too large to send."""
    names, conditions = selection
    if len(names) > MAX_CONDITIONS or len(conditions) > MAX_CONDITIONS:
        raise ValueError(
            f"a filter can have at most {MAX_CONDITIONS} names and {MAX_CONDITIONS} conditions, "
            f"got {len(names)} and {len(conditions)}"
        )
    texts: list[Any] = list(names)
    for key, _, text in conditions:
        texts += [key, text]
    if not all(type(text) is str for text in texts):
        raise ValueError("the names, tags and patterns of a filter must be strings")
    if not all(map(is_name, names)):
        raise ValueError(f"invalid member name in filter: {names!r}")
    size = sum(len(text.encode()) for text in texts)
    if size > MAX_WHERE_BYTES:
        raise ValueError(f"a filter can have at most {MAX_WHERE_BYTES} bytes, got {size}")


def glob_match(pattern: str, text: str) -> bool:
    """Return whether the glob `pattern` matches all of `text`.

    Each segment between two stars is matched at its earliest position. Backtracking is unnecessary,
    because a later match would only leave less text for the remaining segments.
    """
    first, *between = pattern.split("*")
    if not between:
        return _matches(first, text)
    last = between.pop()
    end = len(text) - len(last)
    if end < len(first) or not (_matches(first, text[: len(first)]) and _matches(last, text[end:])):
        return False
    at = len(first)
    inner = text[:end]
    for part in between:
        found = _find(part, inner, at)
        if found < 0:
            return False
        at = found + len(part)
    return True


def _matches(part: str, text: str) -> bool:
    return len(part) == len(text) and _find(part, text, 0) == 0


def _find(part: str, text: str, at: int) -> int:
    """Return the index of the first match of the star-free `part` at or after `at`, or -1."""
    if "?" not in part:
        return text.find(part, at)
    atoms = ["." if char == "?" else re.escape(char) for char in part]
    # The expression has no quantifiers, so it cannot backtrack exponentially.
    found = re.compile("".join(atoms), re.DOTALL).search(text, at)
    return found.start() if found else -1
