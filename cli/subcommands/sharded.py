"""The verbs for sharded maps."""

from __future__ import annotations

import argparse

from coterie.cli.output import value_text
from coterie.cli.subcommands.common import Subparsers, add_group, add_verb, read, show_table, write
from coterie.cli.subcommands.data import add_raw, show_value, typed

PAGE = "1000"


def add(subparsers: Subparsers) -> None:
    text = "maps of which a few members hold each entry"
    actions = add_group(subparsers, "sharded", text)
    for action, run in (("get", run_get), ("put", run_put), ("delete", run_delete)):
        verb = add_verb(actions, action, run)
        verb.add_argument("name")
        verb.add_argument("key")
        if action == "get":
            add_raw(verb)
        if action == "put":
            verb.add_argument("value", type=typed, help="a text, or JSON")
            verb.add_argument("--ttl", metavar="TIME", help="how long it lasts, like 30s or 2h")
    add_verb(actions, "list", run_list).add_argument("name")
    add_verb(subparsers, "shards", run_shards)


def run_get(args: argparse.Namespace) -> int:
    """Print the value of a key as JSON; exit code 1 when there is none."""
    return show_value(args, read(args, "v1", "sharded", args.name, args.key))


def run_put(args: argparse.Namespace) -> int:
    """Set an entry; return when enough members have it."""
    write(args, "PUT", "v1", "sharded", args.name, args.key, body=args.value)
    return 0


def run_delete(args: argparse.Namespace) -> int:
    """Delete an entry; 0 also when it was absent."""
    write(args, "DELETE", "v1", "sharded", args.name, args.key)
    return 0


def run_list(args: argparse.Namespace) -> int:
    """Print all entries, in no order."""
    found, after = dict[str, object](), None
    while True:
        content = read(args, "v1", "sharded", args.name, after=after, limit=PAGE)
        found |= content["value"]
        after = content["next"]
        if after is None:
            break
    rows = [(key, value_text(value)) for key, value in found.items()]
    return show_table(args, {"value": found}, ("KEY", "VALUE"), rows)


def run_shards(args: argparse.Namespace) -> int:
    """Print how the entries of all sharded maps are spread."""
    content = read(args, "v1", "shards")
    return show_table(args, content, ("", ""), [(key, str(n)) for key, n in content.items()])
