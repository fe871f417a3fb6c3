"""What can be done to the replicated data: each operation on each type, in one table.

The routes of the data with their permissions and their description, the verbs of the command, what
it completes, and the words of the audit log are made of it.

An operation calls the method of its name of the value. Where that is not enough, `MapRoutes` and
the others in this folder have a method of that name, and `cli/subcommands/data.py` a function.

The command loads this for its help. So it imports neither the types nor a server.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from coterie.agent.http.requests.schemas import (
    COUNT,
    TIME,
    Schema,
    fields,
    listed,
    mapping,
    only,
    schema,
)

ANY, BOOLEAN = schema(Any), schema(bool)
AMOUNT = {"type": "integer", "minimum": -(2**63) + 1, "maximum": 2**63 - 1}
NATURAL = {"type": "integer", "minimum": 0, "maximum": 2**63 - 1}
MEMBER = {"type": "string", "minLength": 1, "maxLength": 64}


class Operation(NamedTuple):
    """One thing that can be done to the values of a type."""

    name: str
    """The method of the value, and the action of the command."""
    request: str
    """The method over HTTP, and what follows the name in the path."""
    body: Schema | None = None
    """What it takes."""
    opposite: str = ""
    """The method and the action for a negative number, or for `false`."""
    text: str = ""
    """The description over HTTP. Where there is none, a method has it in its docstring."""
    answer: Schema | None = None
    """What is answered; unless given, what a client gets for the value."""
    query: Mapping[str, Any] = {}
    """The parameters that it knows beside those of all writes."""
    prints: bool = False
    """Whether the command prints the value after it."""
    help: str = ""
    """The help of the command."""
    not_in: Mapping[str, str] = {}
    """Why the `command` or `grpc` has no action or field of that name."""


class Type(NamedTuple):
    """What can be done to the values of one type."""

    path: str
    """Where they are over HTTP."""
    help: str
    """The help of the command."""
    answer: Schema
    """What a client gets for a value."""
    operations: Sequence[Operation]


TEXTS = listed(str)
YES = {"const": True}

CHANGES: Mapping[str, tuple[Schema, str]] = {
    "increment": (AMOUNT, "add to a counter, or subtract from it"),
    "reset": (YES, "set a counter to 0"),
    "flag": (BOOLEAN, "turn a flag on or off: true or false"),
    "register": (ANY, "set a register"),
    "mvregister": (ANY, "set a register that keeps concurrent values"),
    "add": (TEXTS, "add a text to a set"),
    "remove": (TEXTS, "remove a text from a set"),
    "delete": (YES, "delete all that is there"),
}
"""What can happen to a value within an ormap: what it takes, and the help of the command."""

DEPTH_MAX = 64
"""The most keys that lead to a value over HTTP: JSON of more levels is refused by many readers."""

PATH = {"type": "array", "items": schema(str), "minItems": 1, "maxItems": DEPTH_MAX}
CHANGE = {"oneOf": [only(path=PATH, **{name: takes}) for name, (takes, _) in CHANGES.items()]}

TTL = {"ttl": TIME}
UPDATED = fields(updated=COUNT)

DELETE = Operation(
    "delete", "DELETE", answer=fields(dropped=str),
    text="Remove what this member has seen under a name; 404 when there is nothing.",
)  # fmt: skip
"""For types whose values are one thing. The others have `clear`."""

TYPES: Mapping[str, Type] = {
    "counter": Type(
        "counters", "numbers that all members can change at the same time", fields(value=int), [
            Operation("get", "GET", text="The value as this member knows it."),
            DELETE,
            Operation("reset", "POST /reset", prints=True,
                text="Set the counter to 0; increments that this member has not seen yet stay."),
            Operation("increment", "POST", only(increment=AMOUNT), "decrement", prints=True,
                text='Add ``{"increment": n}``; a negative n is subtracted.'),
        ]),
    "gcounter": Type(
        "gcounters", "numbers that only grow", fields(value=NATURAL), [
            Operation("get", "GET", text="The sum of all increments that this member has seen."),
            DELETE,
            Operation("increment", "POST", only(increment=NATURAL), prints=True,
                text='Add ``{"increment": n}``, from 0: this counter never goes down.'),
        ]),
    "bounded": Type(
        "bounded", "numbers that are never below zero, at any member",
        fields(value=NATURAL, rights=NATURAL), [
            Operation("get", "GET",
                text="The value, and how much of it this member may take without asking others."),
            DELETE,
            Operation("increment", "POST", only(increment=AMOUNT), "decrement", prints=True,
                text='Add ``{"increment": n}``. A negative n is taken, or 409 if this member has'
                " fewer rights: the counter is never below 0 at any member."),
            Operation("transfer", "POST /transfer", only(amount=NATURAL, to=MEMBER),
                help="let another member take so many",
                text="Pass ``amount`` rights to the member ``to``; 409 if this one has fewer."),
        ]),
    "flag": Type(
        "flags", "on or off; a concurrent enable wins over a disable", fields(value=bool), [
            Operation("get", "GET", text="Whether the flag is on."),
            DELETE,
            Operation("enable", "PUT", BOOLEAN, "disable",
                text="Turn the flag on or off: the body is ``true`` or ``false``."),
        ]),
    "register": Type(
        "registers", "single values, of which the latest wins", fields(value=Any), [
            Operation("get", "GET", text="The latest value; null when there is none."),
            DELETE,
            Operation("set", "PUT", ANY, query=TTL,
                text="Set the register to the body, a bare JSON value."),
        ]),
    "mvregister": Type(
        "mvregisters", "single values, of which concurrent ones are all kept",
        fields(value=listed(Any)), [
            Operation("get", "GET",
                text="All values that were set at the same time: one, unless members did not know"
                " of each other's writes; none when it was never set."),
            DELETE,
            Operation("set", "PUT", ANY,
                text="Replace all values that this member has seen by the body, a bare JSON value."
                " With ``If-Match`` only if these are the ones that the client has read."),
        ]),
    "set": Type(
        "sets", "sets in which a concurrent add wins over a remove", fields(value=listed(Any)), [
            Operation("get", "GET", text="All elements, in canonical order."),
            Operation("clear", "DELETE"),
            Operation("has", "GET /{element:text}", answer=fields(value=str),
                not_in={"grpc": "Get has all elements"}),
            Operation("add", "PUT /{element:text}", query=TTL),
            Operation("remove", "DELETE /{element:text}"),
            Operation("update", "PUT", TEXTS, query=TTL, answer=UPDATED,
                not_in=dict.fromkeys(("command", "grpc"), "`add` takes several elements")),
        ]),
    "map": Type(
        "maps", "maps in which the later write of a key wins", fields(value=mapping(Any)), [
            Operation("get", "GET",
                query={"prefix": str, "start": str, "stop": str, "limit": COUNT}),
            Operation("put", "PUT /{key:text}", ANY, query=TTL, answer=fields(value=Any)),
            Operation("delete", "DELETE /{key:text}", answer=fields(value=Any)),
            Operation("clear", "DELETE", not_in={"grpc": "Drop does the same"}),
            Operation("update", "PUT", mapping(Any), query=TTL, answer=UPDATED,
                not_in={"grpc": "`put` takes several entries"}),
            Operation("get_key", "GET /{key:text}", answer=fields(value=Any),
                not_in={"command": "`get` takes a key", "grpc": "GetEntries takes a range"}),
        ]),
    "ormap": Type(
        "ormaps", "maps of counters, sets, registers, flags and further maps",
        fields(value=mapping(Any)), [
            Operation("get", "GET", help="print all, or what is under the keys",
                text="All values in the map, those of maps within it as objects."),
            Operation("get_part", "GET /{path:keys}", answer=fields(type=str, value=Any),
                not_in={"command": "`get` takes keys", "grpc": "Get has all values"}),
            Operation("change", "POST", {"oneOf": [CHANGE, listed(CHANGE)]}, answer=UPDATED,
                not_in={"command": "`CHANGES` are actions", "grpc": "a Change has a path"}),
            Operation("clear", "DELETE",
                not_in={"command": "`delete` without keys", "grpc": "Drop does the same"}),
            Operation("delete", "DELETE /{path:keys}", answer=fields(value=Any),
                help="delete what is under the keys, or all"),
        ]),
}  # fmt: skip
"""All types by their names, which are also the verbs of the command, and the fields of a `Change`
over gRPC.
"""
