"""The verbs that read and write the replicated data: one for each type, and those for all data."""

from __future__ import annotations

import argparse
import json
import re
from collections.abc import Mapping
from typing import Any

from coterie.agent.client import AgentProblemError
from coterie.agent.http.operations import AMOUNT, CHANGES, TEXTS, TYPES, YES, Operation
from coterie.cli.output import json_text, printable, value_text
from coterie.cli.subcommands.common import (
    Subparsers,
    UsageError,
    add_group,
    add_verb,
    ask_long,
    read,
    show,
    show_table,
    write,
)
from coterie.cli.subcommands.long_running import items, tell

VALUE = "a text, or JSON like 3, true, null, [1] or {}; '\"3\"' is a text again"

ARGUMENTS: Mapping[str, tuple[str, Mapping[str, Any]]] = {
    "increment": ("n", {"type": int, "nargs": "?", "default": 1}),
    "amount": ("n", {"type": int}),
    "to": ("to", {"metavar": "MEMBER"}),
}
"""The arguments for the fields of a body."""

HELP = {
    "get": "print it",
    "delete": "delete it",
    "reset": "set it to 0",
    "increment": "add to it: 1, unless you say how much",
    "decrement": "subtract from it: 1, unless you say how much",
    "enable": "turn it on",
    "disable": "turn it off",
    "set": "set it to a value",
    "clear": "delete all that it has",
    "has": "say whether it has an element; exit code 1 if not",
    "add": "add elements",
    "remove": "remove an element; exit code 1 when it is absent",
    "discard": "remove an element; 0 also when it is absent",
    "put": "set a key to a value",
    "update": "set several keys: an object as JSON",
}
"""The help for what can be done to values of several types."""

HELP_OF_MAPS = {"get": "print a key, or all of them", "delete": "delete a key"}
"""The same where it means something else."""

UPKEEP_TIMEOUT = 60.0
"""Seconds for all members to compare their data, or to confirm that nothing is left."""


def add(subparsers: Subparsers) -> None:
    groups = {name: add_group(subparsers, name, data.help) for name, data in TYPES.items()}
    for name, data in TYPES.items():
        for operation in data.operations:
            if "command" not in operation.not_in:
                _add_operation(groups[name], data.path, operation)
    _add_more(groups)
    add_verb(subparsers, "names", run_names).add_argument("prefix", nargs="?", default="")
    watch = add_verb(subparsers, "watch", run_watch, timeout=None)
    watch.add_argument("name")
    watch.add_argument("--prefix", action="store_true", help="all names that begin with NAME")
    add_verb(subparsers, "drop", run_drop, writes=True).add_argument("name")
    erase = add_verb(subparsers, "erase", run_erase, timeout=UPKEEP_TIMEOUT)
    erase.add_argument("name")
    erase.add_argument("key", nargs="?", help="one key of a map, or one element of a set")
    erase.add_argument("--prefix", action="store_true", help="all names that begin with NAME")
    erase.add_argument("--everything", action="store_true", help="allow an empty prefix: all data")
    add_verb(subparsers, "verify", run_verify, timeout=UPKEEP_TIMEOUT)


def _add_operation(actions: Subparsers, path: str, operation: Operation) -> None:
    """Add an operation and its opposite. Their arguments are in the path and the body."""
    writes, body = not operation.request.startswith("GET"), operation.body
    for action, sign in (operation.name, 1), (operation.opposite, -1):
        if not action:
            continue
        special = HELP_OF_MAPS if path == "maps" else {}
        text = operation.help or special.get(action) or HELP[action]
        verb = add_verb(actions, action, run_operation, text, writes=writes)
        verb.set_defaults(path=path, operation=operation, sign=sign)
        verb.add_argument("name")
        for entry in re.findall(r"{(\w+):text", operation.request):
            verb.add_argument(entry, nargs="+" if action == "add" else None)
        if body is not None and "properties" in body:
            for field in body["properties"]:
                argument, options = ARGUMENTS[field]
                verb.add_argument(argument, **options)
        elif body is not None and not operation.opposite:
            verb.add_argument("value", type=typed, help=VALUE)
        if "ttl" in operation.query:
            verb.add_argument("--ttl", metavar="TIME", help="how long it lasts, like 30s or 2h")


def _add_more(groups: Mapping[str, Subparsers]) -> None:
    sets, maps, ormaps = (groups[name].choices for name in ("set", "map", "ormap"))
    sets["get"].set_defaults(run=run_set_get)
    sets["add"].set_defaults(run=run_set_add)
    remove = next(each for each in TYPES["set"].operations if each.name == "remove")
    _add_operation(groups["set"], "sets", remove._replace(name="discard"))
    sets["discard"].set_defaults(run=run_set_discard)
    maps["get"].set_defaults(run=run_map_get)
    maps["get"].add_argument("key", nargs="?")
    for get in groups["register"].choices["get"], maps["get"]:
        add_raw(get)
    for option in "prefix", "start", "stop", "limit":
        maps["get"].add_argument(f"--{option}", help="the part of the map to show")
    for action, run in ("get", run_ormap_get), ("delete", run_ormap_delete):
        ormaps[action].add_argument("key", nargs="*")
        ormaps[action].set_defaults(run=run)
    for action, (takes, text) in CHANGES.items():
        if action not in ormaps:
            verb = add_verb(groups["ormap"], action, run_ormap_change, text, writes=True)
            verb.set_defaults(operation=action, value=True)
            verb.add_argument("name")
            verb.add_argument("key", nargs="+", help="the keys that lead to the value")
            if takes != YES:
                kind = int if takes == AMOUNT else _alone if takes == TEXTS else _loaded
                verb.add_argument("value", type=kind)


def add_raw(get: argparse.ArgumentParser) -> None:
    """The option for `show_value`."""
    get.add_argument("--raw", action="store_true", help="print a text as it is, without quotes")


def _alone(text: str) -> list[str]:
    return [text]


def _loaded(text: str) -> Any:
    return json.loads(typed(text))


def run_operation(args: argparse.Namespace) -> int:
    """Carry out an operation. An answer that is not printed is not asked for: it may be long."""
    operation: Operation = args.operation
    method, *parts = re.split(" ?/", operation.request)
    rest = [getattr(args, part[1:].partition(":")[0]) if "{" in part else part for part in parts]
    prints = operation.prints or operation.name == "get"
    headers = {} if prints or args.output == "json" else {"Prefer": "return=minimal"}
    content = write(
        args, method, "v1", args.path, args.name, *rest, body=_body(args), headers=headers
    )
    return show_value(args, content) if prints else show(args, content, "")


def _body(args: argparse.Namespace) -> str | None:
    operation: Operation = args.operation
    if operation.body is None or "properties" not in operation.body:
        return json.dumps(args.sign > 0) if operation.opposite else getattr(args, "value", None)
    given = {field: getattr(args, ARGUMENTS[field][0]) for field in operation.body["properties"]}
    return json.dumps({field: x * args.sign if type(x) is int else x for field, x in given.items()})


def show_value(args: argparse.Namespace, content: dict[str, Any]) -> int:
    """Print a value as JSON; with `--raw`, a text as it is."""
    value = content["value"]
    is_raw = isinstance(value, str) and getattr(args, "raw", False)
    return show(args, content, value if is_raw else value_text(value))


def run_ormap_get(args: argparse.Namespace) -> int:
    content = read(args, "v1", "ormaps", args.name, *args.key)
    return show(args, content, value_text(content["value"]))


def run_ormap_delete(args: argparse.Namespace) -> int:
    """Delete a part of the map; 1 when there is none."""
    return show(args, write(args, "DELETE", "v1", "ormaps", args.name, *args.key), "")


def run_ormap_change(args: argparse.Namespace) -> int:
    body = json.dumps({"path": args.key, args.operation: args.value})
    return show(args, write(args, "POST", "v1", "ormaps", args.name, body=body), "")


def run_names(args: argparse.Namespace) -> int:
    """List the names in use, with their types."""
    content = read(args, "v1", "names", prefix=args.prefix)
    return show_table(args, content, ("NAME", "TYPE"), content["names"].items())


def run_watch(args: argparse.Namespace) -> int:
    """Print a value and each change of it, until interrupted."""
    query = {"prefix" if args.prefix else "name": args.name}
    for change in items(args, lambda agent: agent.stream("v1", "watch", **query)):
        tell(json_text(change))
    return 0


def run_set_get(args: argparse.Namespace) -> int:
    """Print an element a line: a text as it is, anything else as JSON."""
    content = read(args, "v1", "sets", args.name)
    lines = [item if isinstance(item, str) else value_text(item) for item in content["value"]]
    return show(args, content, "\n".join(lines))


def run_set_add(args: argparse.Namespace) -> int:
    """Add elements, several in one request."""
    if len(args.element) == 1:
        (args.element,) = args.element
        return run_operation(args)
    write(args, "PUT", "v1", "sets", args.name, body=json.dumps(args.element))
    return show(args, read(args, "v1", "sets", args.name) if args.output == "json" else {}, "")


def run_set_discard(args: argparse.Namespace) -> int:
    """Remove an element; 0 also when it was absent."""
    try:
        return run_operation(args)
    except AgentProblemError as problem:
        if problem.status != 404:
            raise
    return show(args, read(args, "v1", "sets", args.name) if args.output == "json" else {}, "")


def run_map_get(args: argparse.Namespace) -> int:
    """Print one value as JSON, or the map as a table."""
    if args.key is not None:
        return show_value(args, read(args, "v1", "maps", args.name, args.key))
    selection = {key: getattr(args, key) for key in ("prefix", "start", "stop", "limit")}
    content = read(args, "v1", "maps", args.name, **selection)
    rows = [(key, value_text(value)) for key, value in content["value"].items()]
    return show_table(args, content, ("KEY", "VALUE"), rows)


def run_drop(args: argparse.Namespace) -> int:
    """Remove everything under a name; 1 when there is nothing."""
    return show(args, write(args, "DELETE", "v1", "names", args.name), "")


def run_erase(args: argparse.Namespace) -> int:
    """Remove data from the memories, logs and disks of all members; 1 when some are missing."""
    if args.prefix and not args.name and not args.everything:
        raise UsageError("an empty prefix erases all data of the cluster", remedy="--everything")
    body = {"name": args.name, "key": args.key, "prefix": args.prefix}
    content = ask_long(args, "POST", "v1", "erase", body=json.dumps(body))
    names = ", ".join(map(printable, content["waiting"]))
    text = "nothing is left" if content["complete"] else f"not yet confirmed by {names}"
    show(args, content, text)
    return 0 if content["complete"] else 1


def run_verify(args: argparse.Namespace) -> int:
    """Compare all data with each member, and repair what differs; 1 when some are missing."""
    content = ask_long(args, "POST", "v1", "verify")
    said = {None: "not compared: the data changes all the time, or the time was up", 0: "equal"}
    repaired = sorted(content["repaired"].items())
    rows = [(name, said.get(number, f"{number} entries repaired")) for name, number in repaired]
    show_table(args, content, ("MEMBER", "DATA"), rows)
    return 1 if None in content["repaired"].values() else 0


def typed(text: str) -> str:
    """The JSON of a value that was typed in a shell.

    What begins like an object, a list or a quoted text has to be JSON. A number or a word is JSON
    if JSON writes it in the same way, like ``3`` or ``true``. All else is a text: as a number,
    ``1.10`` would come back as ``1.1``.
    """
    bare = text.strip(" \t\n\r")  # what JSON takes for white space
    begins_like_json = bare.startswith(("{", "[", '"'))
    try:
        value = json.loads(bare, parse_constant=str)  # NaN is a text
    except (ValueError, RecursionError):
        if begins_like_json:
            why = "a text that begins like this needs quotes of its own, as in '\"[draft]\"'"
            raise argparse.ArgumentTypeError(f"{text!r} is not JSON ({why})") from None
    else:
        if begins_like_json or json.dumps(value) == bare:
            return text  # as it was typed: the agent decides what it can carry
    return json.dumps(text, ensure_ascii=False)
