"""The subcommands of the data types, such as `coterie map`.

Each operation of the HTTP API (`agent/http/operations.py`) becomes an action, whose arguments are
the parameters of its path and the fields of its body. `RUNNERS` lists the actions that do more than
send that request.
"""

import argparse
from collections.abc import Callable, Mapping
from typing import Any

from coterie.agent.http.operations import AMOUNT, CHANGES, CONST_TRUE, STRING_LIST, TYPES, Operation
from coterie.cli.subcommands import data_actions as actions
from coterie.cli.subcommands.common import Subparsers, add_group, add_subcommand
from coterie.cli.subcommands.values import parse_value

ACTION_HELP = {
    "get": "print the value",
    "delete": "delete the value",
    "reset": "reset the counter to 0",
    "increment": "increase the counter by n (default: 1)",
    "decrement": "decrease the counter by n (default: 1)",
    "enable": "turn the flag on",
    "disable": "turn the flag off",
    "set": "set the value",
    "clear": "remove all contents",
    "has": "test for an element; exits with 1 if it is absent",
    "add": "add elements",
    "remove": "remove an element; exits with 1 if it is absent",
    "discard": "remove an element if it is present",
    "put": "set a key to a value",
    "update": "set several keys from a JSON object",
}
"""Default help text for actions, shared by all data types."""

TYPE_ACTION_HELP = {
    "maps": {"get": "print the value of a key, or all entries", "delete": "delete a key"},
    "flags": {"get": "print true or false; for an exit status, use `coterie flag test`"},
}
"""Overrides of `ACTION_HELP` for single types."""

RUNNERS: Mapping[tuple[str, str], Callable[[argparse.Namespace], int]] = {
    ("registers", "get"): actions.run_register_get,
    ("sets", "get"): actions.run_set_get,
    ("sets", "add"): actions.run_set_add,
    ("sets", "discard"): actions.run_set_discard,
    ("maps", "get"): actions.run_map_get,
    ("ormaps", "get"): actions.run_ormap_get,
    ("ormaps", "delete"): actions.run_ormap_delete,
}

MAP_LIST_OPTIONS = {
    "--prefix": "list only keys with this prefix",
    "--start": "list keys starting at this key",
    "--stop": "list only keys before this key",
    "--limit": "maximum number of entries to list",
}


def add_type(subparsers: Subparsers, name: str) -> None:
    """Add the subcommand of the data type `name`."""
    data = TYPES[name]
    group = add_group(subparsers, name, data.help)
    operations = {each.name: each for each in data.operations if "command" not in each.omitted_from}
    if name == "set":
        operations["discard"] = operations["remove"]._replace(name="discard")
    for operation in operations.values():
        _add_operation(group, data.path, operation, operation.name)
        if operation.opposite:
            _add_operation(group, data.path, operation, operation.opposite)
    if name == "flag":
        add_subcommand(group, "test", actions.run_flag_test).add_argument("name")
    elif name == "ormap":
        _add_nested_changes(group)


def _add_operation(group: Subparsers, path: str, operation: Operation, action: str) -> None:
    """Add `action`, which is either the name of `operation` or its opposite, such as decrement."""
    takes_value = operation.body is not None and not _fields(operation) and not operation.opposite
    run = actions.run_with_value if takes_value else actions.run_operation
    writes = operation.method != "GET"
    text = _help(path, operation, action)
    parser = add_subcommand(
        group, action, RUNNERS.get((path, action), run), text, writes=writes, keyed=writes
    )
    parser.set_defaults(path=path, operation=operation, sign=1 if action == operation.name else -1)
    parser.add_argument("name")
    for segment in operation.segments:
        if segment.kind == "keys":
            parser.add_argument("key", nargs="*")
        elif segment.kind != "literal":
            parser.add_argument(segment.name, nargs="+" if action == "add" else None)
    for field in _fields(operation):
        argument, options = actions.body_argument(field)
        parser.add_argument(argument, **options)
    if takes_value:
        parser.add_argument("value", type=parse_value, nargs="?", help=actions.VALUE_HELP)
        text = "read the value from this JSON file, or from standard input for -"
        parser.add_argument("--file", metavar="PATH", help=text)
    if "ttl" in operation.query:
        parser.add_argument("--ttl", metavar="TIME", help="time to live, such as 30s or 2h")
    if action == "get":
        _add_selection(parser, path)


def _fields(operation: Operation) -> list[str]:
    """Return the names of the fields in the body of `operation`, if that is an object."""
    return list((operation.body or {}).get("properties", ()))


def _help(path: str, operation: Operation, action: str) -> str:
    """Return the help text of `action`, or else the first sentence of its description."""
    texts = ACTION_HELP | TYPE_ACTION_HELP.get(path, {})
    if text := operation.help or texts.get(action):
        return text
    sentence = operation.description.partition(". ")[0].rstrip(".") or operation.name
    # argparse treats a help text as a format string.
    return (sentence[0].lower() + sentence[1:]).replace("%", "%%")


def _add_selection(get: argparse.ArgumentParser, path: str) -> None:
    """Add the arguments that choose what the action `get` prints."""
    if path in ("registers", "maps"):
        add_value_options(get)
    if path == "maps":
        get.add_argument("key", nargs="?")
        for option, text in MAP_LIST_OPTIONS.items():
            get.add_argument(option, help=text)
    elif path == "ormaps":
        get.add_argument("key", nargs="*")


def _add_nested_changes(group: Subparsers) -> None:
    """Add the actions that change a value inside an ormap. They all share one route."""
    for action, (schema, text) in CHANGES.items():
        if action in group.choices:
            continue
        run = actions.run_ormap_change
        parser = add_subcommand(group, action, run, text, writes=True, keyed=True)
        parser.set_defaults(operation=action, value=True)
        parser.add_argument("name")
        parser.add_argument("key", nargs="+", help="path of keys to the nested value")
        if schema != CONST_TRUE:
            parser.add_argument("value", type=_argument_type(schema))


def add_value_options(get: argparse.ArgumentParser) -> None:
    """Add the options that `show_value` and `show_entry` read."""
    get.add_argument("--raw", action="store_true", help="print a string without JSON quoting")
    text = "print this value if a ready agent has none"
    get.add_argument("--default", metavar="VALUE", type=parse_value, help=text)


def _argument_type(schema: Mapping[str, Any]) -> Callable[[str], Any]:
    """Return the function that converts an argument to a value that matches `schema`."""
    if schema == AMOUNT:
        return int
    if schema == STRING_LIST:
        return lambda text: [text]
    return actions.decode_value
