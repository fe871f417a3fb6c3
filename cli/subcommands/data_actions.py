"""Runs the actions of the data types, such as `coterie map put`. `data_types.py` parses them."""

import argparse
import json
import re
import sys
from collections.abc import Callable, Mapping
from typing import Any

from coterie.agent.client import AgentProblemError
from coterie.agent.http.operations import (
    Operation,
    Segment,
)
from coterie.cli.output import format_value, is_terminal, printable
from coterie.cli.subcommands.common import (
    UsageError,
    client,
    read,
    show,
    show_table,
    unready_reason,
    write,
)
from coterie.cli.subcommands.map_import import import_map
from coterie.cli.subcommands.values import JsonFile, compact_json, parse_value
from coterie.node.errors import NodeError
from coterie.node.platform import quote_argument

QUOTED_NUMBER = quote_argument('"3"')
VALUE_HELP = (
    f"a string, or JSON such as 3, true, null, [1] or {{}}; {QUOTED_NUMBER} is the string 3"
)

BODY_ARGUMENTS: Mapping[str, tuple[str, Mapping[str, Any]]] = {
    "increment": ("n", {"type": int, "nargs": "?", "default": 1}),
    "amount": ("n", {"type": int}),
    "to": ("to", {"metavar": "MEMBER"}),
}
"""The name and argparse options of the argument for a body field, if they are not the default."""


def body_argument(field: str) -> tuple[str, Mapping[str, Any]]:
    """Return the name and argparse options of the positional argument for a field of a body."""
    default = {"type": decode_value, "metavar": field, "help": VALUE_HELP}
    return BODY_ARGUMENTS.get(field, (f"body_{field}", default))


def decode_value(text: str) -> Any:
    """Return the value of an argument that is either JSON or a plain string."""
    return json.loads(parse_value(text))


def run_with_value(args: argparse.Namespace) -> int:
    """Execute a generated action whose value is either an argument or in a file."""
    if (args.value is None) == (args.file is None):
        raise UsageError("either a value or --file is required, but not both")
    if args.file is not None:
        file = JsonFile(args.file)
        if (args.path, args.operation.name) == ("maps", "update"):
            return import_map(args, file)
        args.value = compact_json(file.value)
    return run_operation(args)


def run_operation(args: argparse.Namespace) -> int:
    """Execute a generated action.

    If the result will not be printed, ask the agent to omit it, because it can be large.
    """
    operation: Operation = args.operation
    method = operation.method
    rest = [text for segment in operation.segments for text in _fill(segment, args)]
    prints = operation.prints or operation.name == "get"
    headers = {} if prints or args.output == "json" else {"Prefer": "return=minimal"}
    content = write(
        args, method, "v1", args.path, args.name, *rest, body=_body(args), headers=headers
    )
    if args.output == "json" and args.path == "sets" and rest and method != "GET":
        content = read(args, "v1", "sets", args.name)
    return show_value(args, content) if prints else show(args, content, "")


def _fill(segment: Segment, args: argparse.Namespace) -> list[str]:
    """Return what stands for `segment` in the path of the request."""
    if segment.kind == "keys":
        return list(args.key)
    return [segment.name if segment.kind == "literal" else getattr(args, segment.name)]


def _body(args: argparse.Namespace) -> str | None:
    """Return the JSON request body, or None if the action has none.

    An opposite action uses the same route with a `sign` of -1. Thus `decrement` sends a negative
    amount, and `disable` sends false.
    """
    operation: Operation = args.operation
    if operation.body is None or "properties" not in operation.body:
        return json.dumps(args.sign > 0) if operation.opposite else getattr(args, "value", None)
    fields = {}
    for field in operation.body["properties"]:
        argument, _ = body_argument(field)
        value = getattr(args, argument)
        if type(value) is int and value < 0 and args.sign < 0:
            raise UsageError(f"the amount must not be negative, got {value}")
        fields[field] = value * args.sign if type(value) is int else value
    return json.dumps(fields)


def show_value(args: argparse.Namespace, content: dict[str, Any]) -> int:
    """Print a value as JSON. With `--raw`, print a string without quoting."""
    value = content["value"]
    is_raw = isinstance(value, str) and getattr(args, "raw", False)
    return show(args, content, value if is_raw else format_value(value))


def show_entry(args: argparse.Namespace, *path: str) -> int:
    """Print the value at `path`, or `--default` if a ready agent has none."""
    if args.default is None:
        return show_value(args, read(args, *path))

    def find() -> dict[str, Any] | None:
        try:
            return read(args, *path)
        except AgentProblemError as problem:
            if problem.status != 404:
                raise
            return None

    return show_value(args, _confirm_absence(args, find) or {"value": json.loads(args.default)})


def _confirm_absence(args: argparse.Namespace, find: Callable[[], Any]) -> Any:
    """Return the result of `find`. A false result counts only if the agent was ready before it."""
    if found := find():
        return found
    with client(args) as agent:
        if reason := unready_reason(agent):
            raise NodeError(f"cannot tell whether {args.name!r} has a value", why=reason)
    return find()


def run_register_get(args: argparse.Namespace) -> int:
    """Print the value of a register, or `--default` if it was never set."""

    def find() -> dict[str, Any] | None:
        content = read(args, "v1", "registers", args.name)
        # A register that holds null reads like a register that was never set.
        if content["value"] is None and args.default is not None:
            is_set = args.name in read(args, "v1", "names", prefix=args.name)["names"]
            return read(args, "v1", "registers", args.name) if is_set else None
        return content

    return show_value(args, _confirm_absence(args, find) or {"value": json.loads(args.default)})


def run_flag_test(args: argparse.Namespace) -> int:
    """Test the flag; exits with 1 if it is off."""
    is_on = _confirm_absence(args, lambda: read(args, "v1", "flags", args.name)["value"])
    show(args, {"value": is_on}, "")
    return 0 if is_on else 1


def run_ormap_get(args: argparse.Namespace) -> int:
    """Print an ormap, or the nested value at a path of keys."""
    content = read(args, "v1", "ormaps", args.name, *args.key)
    return show(args, content, format_value(content["value"]))


def run_ormap_delete(args: argparse.Namespace) -> int:
    """Delete the nested value at a path of keys; exits with 1 if it is absent."""
    return show(args, write(args, "DELETE", "v1", "ormaps", args.name, *args.key), "")


def run_ormap_change(args: argparse.Namespace) -> int:
    """Change the nested value at a path of keys."""
    body = json.dumps({"path": args.key, args.operation: args.value})
    return show(args, write(args, "POST", "v1", "ormaps", args.name, body=body), "")


def run_set_get(args: argparse.Namespace) -> int:
    """Print one element per line: strings unquoted, and other values as JSON."""
    content = read(args, "v1", "sets", args.name)
    lines = [
        item if isinstance(item, str) and not re.search("[\r\n]", item) else format_value(item)
        for item in content["value"]
    ]
    if is_terminal(sys.stdout):
        lines = list(map(printable, lines))
    return show(args, content, "\n".join(lines))


def run_set_add(args: argparse.Namespace) -> int:
    """Add one or more elements in a single request."""
    if len(args.element) == 1:
        (args.element,) = args.element
        return run_operation(args)
    write(args, "PUT", "v1", "sets", args.name, body=json.dumps(args.element))
    return show(args, read(args, "v1", "sets", args.name) if args.output == "json" else {}, "")


def run_set_discard(args: argparse.Namespace) -> int:
    """Remove an element, and succeed even if it is absent."""
    try:
        return run_operation(args)
    except AgentProblemError as problem:
        if problem.status != 404:
            raise
    if args.acks is not None:
        # This may be the retry of a removal that has timed out. An empty update waits for it.
        write(args, "PUT", "v1", "sets", args.name, body="[]")
    return show(args, read(args, "v1", "sets", args.name) if args.output == "json" else {}, "")


def run_map_get(args: argparse.Namespace) -> int:
    """Print one value as JSON, or the map as a table."""
    if args.key is not None:
        return show_entry(args, "v1", "maps", args.name, args.key)
    if args.default is not None:
        raise UsageError("--default needs a key")
    selection = {key: getattr(args, key) for key in ("prefix", "start", "stop", "limit")}
    selection["mark_ttls"] = "true" if args.output == "json" else None
    content = read(args, "v1", "maps", args.name, **selection)
    rows = [(key, format_value(value)) for key, value in content["value"].items()]
    return show_table(args, content, ("KEY", "VALUE"), rows)
