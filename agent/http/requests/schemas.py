"""What `/openapi.json` says of a route beyond the docstring of its handler: JSON Schema, in the few
words of this module. A type of Python stands for its schema.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, TypeVar

Schema = Mapping[str, Any]

TYPES = {str: "string", int: "integer", float: "number", bool: "boolean"}

COUNT: Schema = {"type": "integer", "minimum": 0, "maximum": 999_999_999}
TIME: Schema = {"type": "string", "pattern": r"^[0-9]{1,6}(\.[0-9]{1,3})?(ms|s|m|h)?$"}
"""A length of time, like ``30s``."""

ACKS: Schema = {"type": "string", "pattern": "^([1-9][0-9]{0,8}|majority|all)$"}
"""How many members have to hold a write."""

WAITS = {"acks": ACKS, "timeout": TIME}
"""The parameters of all writes of data."""


F = TypeVar("F", bound=Callable[..., Any])


class Details(NamedTuple):
    """What is known of a handler."""

    answer: Any = Any
    """The object in an answer of 200."""
    body: Any = None
    """The body that it takes. None: none."""
    query: Mapping[str, Any] = {}
    """The parameters of the query that it knows."""
    needs: tuple[str, ...] = ()
    """Those that must be there."""
    media: str = "application/json"
    """The type of the answer."""
    may_stream: bool = False
    """Whether a parameter makes it a stream of server-sent events."""
    writes: bool = False
    """Whether it changes data, and so takes what all such routes take: `acks` and some headers."""
    takes: str = "application/json"
    """The type of the body."""
    may_be_empty: bool = False
    """Whether the body may be left out."""


def described(**details: Any) -> Callable[[F], F]:
    """Add the fields of `Details` to a handler."""
    made = Details(**details)

    def add(handler: F) -> F:
        handler.details = made  # type: ignore[attr-defined]
        return handler

    return add


def schema(kind: Any) -> Schema:
    """The schema of a type, or a schema as it is. That of `Any` allows everything."""
    if isinstance(kind, Mapping):
        return kind
    return {} if kind is Any else {"type": TYPES[kind]}


def listed(items: Any) -> Schema:
    """A list of these."""
    return {"type": "array", "items": schema(items)}


def mapping(values: Any) -> Schema:
    """An object with any keys and these values."""
    return {"type": "object", "additionalProperties": schema(values)}


def fields(*optional: str, **properties: Any) -> Schema:
    """An object with these fields, all of them but the `optional` ones. Answers may get more."""
    required = [name for name in properties if name not in optional]
    schemas = {name: schema(kind) for name, kind in properties.items()}
    return {"type": "object", "properties": schemas, "required": required}


def only(*optional: str, **properties: Any) -> Schema:
    """The same, and no other field: for bodies."""
    return {**fields(*optional, **properties), "additionalProperties": False}


def one_of(*values: str) -> Schema:
    """One of these texts."""
    return {"type": "string", "enum": values}
