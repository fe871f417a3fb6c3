"""Refuses the parts of a request that a route would ignore, if ignoring them is dangerous.

``GET /v1/maps/m?prefix=test-`` lists a few entries. A ``DELETE`` of the same URL would clear the
whole map if it ignored the prefix. Refusing every unknown parameter is no solution, because some
clients add their own to every request. This module therefore refuses only the parameters whose
meaning it knows, and their misspellings.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qsl

from starlette.requests import Request

from coterie.agent.http.requests.problems import Problem
from coterie.agent.http.requests.schemas import ACK_PARAMETERS, RouteDetails
from coterie.node.configuration.suggestions import is_typo

PATH_SUBSTITUTES = ("name", "key", "element")
"""Query parameters that can replace a path segment."""

TYPO_SIMILARITY_CUTOFF = 0.66
"""Minimum `difflib` similarity for a name to count as a typo, such as `tll` for `ttl`."""

TTL_SYNONYMS = ("ex", "px", "expire", "expires")
"""Query parameters that set a TTL in other systems, such as Redis."""


SELECTORS = (
    *PATH_SUBSTITUTES, "prefix", "start", "stop", "limit", "after", "only", "path", "sharded",
    "where", "pattern", "node", "member", "n", "zones", "tag", "healthy", "own", "service", "id",
    "candidate", "topic", "entry", "entries", "largest", "filter", "match", "separator", "nodemeta",
    "passing", "cas", "exact", "keyprefix", "startswith",
)  # fmt: skip
"""The parameters and fields that restrict some route or subcommand, and common synonyms."""

ORDINARY_WORDS = ("shop", "step", "state", "note", "tab", "batch", "patch", "sentry", "shared")
"""Words that differ from a selector by one letter, but are unlikely to be misspellings."""

UNRELATED_PARAMETERS = ("time", "etag", "stage", "repo", "port")
"""Common parameters that merely resemble `timeout`, `tag` or `report`."""

MIN_MISSPELLED_LENGTH = 3
"""Shorter selectors and `cas` are one letter away from too many unrelated names."""


async def check_request(request: Request, details: RouteDetails) -> None:
    """Raise a 400 `Problem` if the route with `details` would ignore a part of `request`."""
    is_write = request.method not in ("GET", "HEAD")
    is_destructive = details.destructive or request.method == "DELETE"
    known = list(details.query)
    if details.writes:
        known.extend(ACK_PARAMETERS)
    parameters = request.query_params.multi_items() if request.scope["query_string"] else []
    for name, value in parameters:
        # A handler reads only the last value of a repeated parameter.
        is_used = name in known or _is_in_path(name, value, request.path_params)
        if is_write and not (is_used and value == request.query_params[name]):
            _reject_restriction(name, value, is_destructive=is_destructive)
        if name not in (*known, *PATH_SUBSTITUTES, *UNRELATED_PARAMETERS):
            _reject_misspelling(name, known, is_write=is_write)
    if is_destructive and details.body is None:
        for name, value in (await unused_body_fields(request)).items():
            if request.path_params.get(name) != value:
                _reject_restriction(name, str(value), is_destructive=True)


def _is_in_path(name: str, value: str, path: Mapping[str, Any]) -> bool:
    """Return whether the query parameter `name` selects the same target as the `path`."""
    if name not in PATH_SUBSTITUTES or not path:
        return path.get(name) == value
    segment = list(path)[0 if name == "name" else -1]
    # In ``/v1/maps/?key=k``, the key would take the place of the missing name.
    if segment == "name" and name != "name":
        return False
    selected = path[segment]
    return bool(value == (selected[-1] if isinstance(selected, list) else selected))


def is_restriction(name: str, value: str, *, is_destructive: bool = True) -> bool:
    """Return whether a parameter asks for a dry run, or narrows a destructive request."""
    # Also recognize forms such as `dryRun`, `keys[]` and `where.tags`.
    word = re.sub(r"[.\[].*|(?<=.)[-_ ]", "", name.lower())
    if word == "dry" or _is_spelling(word, "dryrun"):
        return value.lower() not in ("false", "f", "0", "no", "off")
    return is_destructive and any(_is_spelling(word, each) for each in SELECTORS)


def _reject_restriction(name: str, value: str, *, is_destructive: bool) -> None:
    """Raise if `name`, which the route does not read, asks for a dry run or selects data."""
    if is_restriction(name, value, is_destructive=is_destructive):
        reason = f"this route cannot apply {name!r} as given, so nothing was changed"
        raise Problem(400, f"{reason}; try: see /openapi.json for the route's parameters")


def _is_spelling(word: str, selector: str) -> bool:
    """Return whether `word` is `selector`, its plural, or a misspelling of either."""
    if len(selector) < MIN_MISSPELLED_LENGTH or selector == "cas":
        return word in (selector, "ids")
    if word in ORDINARY_WORDS:
        return False
    # With another first letter, a short name is another word, such as `game`, `mode` or `etag`.
    if len(selector) <= len("name") and word[:1] != selector[0]:
        return sorted(word) == sorted(selector)
    return is_typo(word, selector) or is_typo(word, f"{selector}s")


def _reject_misspelling(name: str, known: list[str], *, is_write: bool) -> None:
    """Raise if `name` looks like a misspelling of one of the route's `known` parameters.

    With ``?ackz=3`` the client would believe that three members have its write, and with
    ``?tll=30s`` an entry would never expire. For the same reason, a write rejects `TTL_SYNONYMS`.
    """
    if is_write and name.lower() in TTL_SYNONYMS:
        hint = "use ttl, as in ?ttl=30s" if "ttl" in known else "this route has no ttl"
        raise Problem(400, f"unknown parameter {name!r}; {hint}")
    # Import lazily: difflib takes half a megabyte and is needed only for unknown parameters.
    from difflib import get_close_matches

    spelling = name.lower() if name.lower() in known else name
    if similar := get_close_matches(spelling, known, 1, TYPO_SIMILARITY_CUTOFF):
        raise Problem(400, f"unknown parameter {name!r}; did you mean {similar[0]}?")


async def unused_body_fields(request: Request) -> dict[str, Any]:
    """Return the fields of a JSON object or a form that was sent to a route without a body.

    Raises a 400 `Problem` for any other content, such as a list of keys.
    """
    body = (await request.body()).strip()
    try:
        content = json.loads(body or b"null")
    except (ValueError, RecursionError):
        is_form = re.match(rb"[\w%.\[\]-]+=", body) and not body.startswith(b"--")
        content = dict(parse_qsl(body.decode("latin-1"), keep_blank_values=True)) if is_form else []
    if content not in (None, "") and not isinstance(content, dict):
        raise _selection_in_body()
    return content or {}


async def require_empty_body(request: Request) -> None:
    """Raise a 400 `Problem` if the deletion of a collection has fields, which may be its keys."""
    if await unused_body_fields(request):
        raise _selection_in_body()


def _selection_in_body() -> Problem:
    reason = "this route cannot apply a selection in the body, so nothing was changed"
    return Problem(400, f"{reason}; try: name one target in the path, and send no body")
