"""The `presence`, `owner` and `leader` subcommands."""

import argparse
import time
from collections.abc import Iterator
from typing import Any

from coterie.agent.client import Client
from coterie.cli.output import format_json, format_value, printable
from coterie.cli.subcommands.common import (
    POLL_INTERVAL_SECONDS,
    Subparsers,
    add_group,
    add_subcommand,
    client,
    read,
    show,
    show_table,
    unready_reason,
)
from coterie.cli.subcommands.long_running import print_line, reconnecting_stream
from coterie.cli.subcommands.messaging import (
    add_stream_options,
    add_where_option,
    follow,
    parse_tag_filter,
)
from coterie.cli.subcommands.values import parse_value
from coterie.node.errors import NodeError


def add(subparsers: Subparsers) -> None:
    _add_presence(subparsers)
    owner = add_subcommand(subparsers, "owner", run_owner)
    owner.add_argument("key")
    owner.add_argument("-n", type=int, metavar="N", help="print the first N owners")
    text = "wait until the agent is ready; exit with 0 if it is an owner, and with 1 otherwise"
    owner.add_argument("--mine", action="store_true", help=text)
    add_where_option(owner, _validate_filter, "consider only members")
    owner.add_argument("--weights", metavar="TAG", help="tag that holds each member's weight")
    owner.add_argument("--zones", metavar="TAG", help="spread owners across the zones in this tag")
    add_subcommand(subparsers, "leader", run_leader).add_argument("name")


def _validate_filter(text: str) -> str:
    parse_tag_filter(text)
    return text


def _add_presence(subparsers: Subparsers) -> None:
    text = "manage entries that last as long as their owner is running"
    actions = add_group(subparsers, "presence", text)
    parser = add_subcommand(actions, "list", run_list)
    parser.add_argument("topic")
    parser.add_argument("entry", nargs="?")
    parser = add_subcommand(actions, "add", run_add)
    parser.add_argument("topic")
    parser.add_argument("entry")
    parser.add_argument(
        "data", type=parse_value, nargs="?", help="a string or JSON value to attach"
    )
    parser.add_argument("--ttl", metavar="TIME", help="time to live, such as 30s or 2h")
    _add_id(parser)
    parser = add_subcommand(actions, "remove", run_remove)
    parser.add_argument("topic")
    parser.add_argument("entry")
    _add_id(parser)
    parser = add_subcommand(actions, "watch", run_watch, timeout=None)
    parser.add_argument("topic")
    add_stream_options(parser)


def _add_id(parser: argparse.ArgumentParser) -> None:
    text = "distinguishes this entry from an identical entry added by another client"
    parser.add_argument("--id", metavar="TEXT", help=text)


def run_list(args: argparse.Namespace) -> int:
    """List the entries of a topic; with ENTRY, print only that entry or exit with 1 if absent."""
    content = read(
        args, "v1", "presence", args.topic, *([] if args.entry is None else [args.entry])
    )
    rows = []
    for row in content["entries"]:
        entry = row["entry"]
        data = row["data"]
        text = entry if isinstance(entry, str) else format_value(entry)
        rows.append((text, row["member"], "-" if data is None else format_value(data)))
    return show_table(args, content, ("ENTRY", "MEMBER", "DATA"), rows)


def run_add(args: argparse.Namespace) -> int:
    """Add an entry until Ctrl-C, or with a TTL; repeat the command to renew the TTL.

    Without `--ttl`, the entry exists for as long as this process runs.
    """
    path = "v1", "presence", args.topic, args.entry
    if args.ttl is not None:
        with client(args) as agent:
            query = {"ttl": args.ttl, "id": args.id}
            return show(args, agent.request("PUT", *path, body=args.data, query=query), "")
    for event in reconnecting_stream(args, lambda agent: agent.hold(*path, body=args.data)):
        if args.output == "json":
            print_line(format_json(event))
        if event["kind"] == "removed":
            break
    raise NodeError(f"{args.entry!r} was removed by another member")


def run_remove(args: argparse.Namespace) -> int:
    """Remove an entry that was added with a TTL; exits with 1 if it is absent."""
    with client(args) as agent:
        path = "v1", "presence", args.topic, args.entry
        return show(args, agent.request("DELETE", *path, query={"id": args.id}), "")


def run_watch(args: argparse.Namespace) -> int:
    """Print a topic's entries and then each change, until Ctrl-C."""
    # The entries are keyed by their JSON, because 1 and true are different entries.
    present: dict[str, dict[str, Any]] = {}

    def open_stream(agent: Client) -> Iterator[dict[str, Any]]:
        """Yield the events, and the departures that happened before this stream was opened."""
        unconfirmed = dict.fromkeys(present)
        for event in agent.stream("v1", "presence", args.topic, watch="true", caught_up="true"):
            if event["kind"] == "caught_up":
                yield from (present.pop(key) | {"kind": "departed"} for key in unconfirmed)
                continue
            key = format_json(event["entry"])
            unconfirmed.pop(key, None)
            if event["kind"] == "arrived":
                present[key] = event
            else:
                present.pop(key, None)
            yield event

    return follow(args, open_stream)


def run_owner(args: argparse.Namespace) -> int:
    """Print the member that owns a key; exits with 1 if there is no owner."""
    number = None if args.n is None else str(args.n)
    query = {"n": number, "where": args.where, "weights": args.weights, "zones": args.zones}
    with client(args) as agent:
        if args.mine:
            _require_ready(agent, args.key, args.timeout)
        content = agent.request("GET", "v1", "owners", args.key, query=query)
    if args.mine:
        return 0 if content["mine"] else 1
    names = [printable(owner["name"]) for owner in content["owners"]]
    return show(args, content, "\n".join(names))


def _require_ready(agent: Client, key: str, timeout: float) -> None:
    """Wait until `agent` is ready, because an agent that has not met its cluster owns every key."""
    deadline = time.monotonic() + timeout
    while reason := unready_reason(agent):
        if time.monotonic() >= deadline:
            what = (
                f"cannot tell whether the agent owns {key!r},"
                f" because the agent is not ready after {timeout:g} s"
            )
            raise NodeError(what, why=reason)
        time.sleep(POLL_INTERVAL_SECONDS)


def run_leader(args: argparse.Namespace) -> int:
    """Print the current leader of an election; exits with 1 if there is no leader."""
    content = read(args, "v1", "leaders", args.name)
    return show(args, content, printable(content["member"]["name"]))
