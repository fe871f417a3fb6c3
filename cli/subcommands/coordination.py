"""The verbs about who is present, who owns a key, and who leads."""

from __future__ import annotations

import argparse

from coterie.cli.output import json_text, printable, value_text
from coterie.cli.subcommands.common import (
    Subparsers,
    add_group,
    add_verb,
    client,
    read,
    show,
    show_table,
)
from coterie.cli.subcommands.data import typed
from coterie.cli.subcommands.long_running import items, tell
from coterie.cli.subcommands.messaging import add_timestamps, add_where, condition, follow
from coterie.node.errors import NodeError


def add(subparsers: Subparsers) -> None:
    _add_presence(subparsers)
    owner = add_verb(subparsers, "owner", run_owner)
    owner.add_argument("key")
    owner.add_argument("-n", type=int, metavar="N", help="print the first N owners")
    text = "print nothing; exit code 0 if the agent is among them, else 1"
    owner.add_argument("--mine", action="store_true", help=text)
    add_where(owner, _condition, "only members")
    owner.add_argument("--weights", metavar="TAG", help="the tag with the weight of each member")
    owner.add_argument("--zones", metavar="TAG", help="have N owners in different zones")
    add_verb(subparsers, "leader", run_leader).add_argument("name")


def _condition(text: str) -> str:
    condition(text)
    return text


def _add_presence(subparsers: Subparsers) -> None:
    text = "entries that are there as long as what added them runs"
    actions = add_group(subparsers, "presence", text)
    verb = add_verb(actions, "list", run_list)
    verb.add_argument("topic")
    verb.add_argument("entry", nargs="?")
    verb = add_verb(actions, "add", run_add)
    verb.add_argument("topic")
    verb.add_argument("entry")
    verb.add_argument("data", type=typed, nargs="?", help="a text, or JSON, that goes with it")
    verb.add_argument("--ttl", metavar="TIME", help="how long it lasts, like 30s or 2h")
    _add_id(verb)
    verb = add_verb(actions, "remove", run_remove)
    verb.add_argument("topic")
    verb.add_argument("entry")
    _add_id(verb)
    verb = add_verb(actions, "watch", run_watch, timeout=None)
    verb.add_argument("topic")
    add_timestamps(verb)


def _add_id(verb: argparse.ArgumentParser) -> None:
    text = "tells this one from the same entry of another program"
    verb.add_argument("--id", metavar="TEXT", help=text)


def run_list(args: argparse.Namespace) -> int:
    """Print the entries of a topic; with ENTRY that one, and exit code 1 when it is absent."""
    content = read(
        args, "v1", "presence", args.topic, *([] if args.entry is None else [args.entry])
    )
    rows = []
    for row in content["entries"]:
        entry, data = row["entry"], row["data"]
        text = entry if isinstance(entry, str) else value_text(entry)
        rows.append((text, row["member"], "-" if data is None else value_text(data)))
    return show_table(args, content, ("ENTRY", "MEMBER", "DATA"), rows)


def run_add(args: argparse.Namespace) -> int:
    """Add an entry until Ctrl-C, or for a time; the same command renews it.

    Without a ttl, it lasts as long as this command.
    """
    path = "v1", "presence", args.topic, args.entry
    if args.ttl is not None:
        with client(args) as agent:
            query = {"ttl": args.ttl, "id": args.id}
            return show(args, agent.request("PUT", *path, body=args.data, query=query), "")
    for event in items(args, lambda agent: agent.hold(*path, body=args.data)):
        if args.output == "json":
            tell(json_text(event))
        if event["kind"] == "removed":
            break
    raise NodeError(f"another member has removed {args.entry!r}")


def run_remove(args: argparse.Namespace) -> int:
    """Remove an entry that was added for a time; exit code 1 when it is absent."""
    with client(args) as agent:
        path = "v1", "presence", args.topic, args.entry
        return show(args, agent.request("DELETE", *path, query={"id": args.id}), "")


def run_watch(args: argparse.Namespace) -> int:
    """Print the entries of a topic, and each change, until Ctrl-C."""
    return follow(args, "presence", args.topic, watch="true")


def run_owner(args: argparse.Namespace) -> int:
    """Print the member that a key belongs to; exit code 1 when there is none."""
    number = None if args.n is None else str(args.n)
    query = {"n": number, "where": args.where, "weights": args.weights, "zones": args.zones}
    with client(args) as agent:
        content = agent.request("GET", "v1", "owners", args.key, query=query)
    if args.mine:
        return 0 if content["mine"] else 1
    names = [printable(owner["name"]) for owner in content["owners"]]
    return show(args, content, "\n".join(names))


def run_leader(args: argparse.Namespace) -> int:
    """Print the member that leads under a name; exit code 1 when none does."""
    content = read(args, "v1", "leaders", args.name)
    return show(args, content, printable(content["member"]["name"]))
