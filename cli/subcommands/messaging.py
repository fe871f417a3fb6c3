"""The verbs for messages: event and query send them, events and monitor follow a stream."""

from __future__ import annotations

import argparse
import json
import math
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

from coterie.cli.output import COLORS, colored, is_terminal, json_text, printable, value_text
from coterie.cli.subcommands.common import (
    REQUEST_TIMEOUT,
    Subparsers,
    UsageError,
    add_verb,
    client,
    show,
    show_table,
)
from coterie.cli.subcommands.long_running import items, tell
from coterie.node.tag_filters import parse, selected

RESTART_SECONDS = 10.0
"""For how long an agent may be away before the verbs that follow its events end."""


def add(subparsers: Subparsers) -> None:
    event = add_verb(subparsers, "event", run_event)
    _add_topic(event)
    query = add_verb(subparsers, "query", run_query, timeout=5.0)
    _add_topic(query)
    add_where(query, condition, "ask only members")
    text = "ask only this member"
    query.add_argument("--node", metavar="NAME", action="append", default=[], help=text)
    text = "send each answer through N other members too"
    query.add_argument("--relays", metavar="N", type=int, default=0, help=text)
    add_timestamps(add_verb(subparsers, "events", run_events, timeout=None))
    add_timestamps(add_verb(subparsers, "monitor", run_monitor, timeout=None))


def add_timestamps(parser: argparse.ArgumentParser) -> None:
    """Add the option of the verbs that call `follow`."""
    text = "begin each line with the local time, also when this is not a terminal"
    parser.add_argument("--timestamps", action="store_true", help=text)
    # These verbs do that anyway, but `tail`, `docker logs` and `journalctl` have to be told.
    parser.add_argument("-f", "--follow", action="store_true", help=argparse.SUPPRESS)


def add_where(parser: argparse.ArgumentParser, kind: Callable[[str], Any], whom: str) -> None:
    """Add the option that chooses members by their tags."""
    text = f"{whom} with this tag; in a pattern, * is any text and ? any character"
    form = "TAG=TEXT|TAG~PATTERN"
    parser.add_argument("--where", metavar=form, type=kind, action="append", default=[], help=text)


def _add_topic(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("topic", help="a name that programs listen for")
    parser.add_argument("payload", nargs="?", help="a text; with --json, any JSON")
    parser.add_argument("--json", action="store_true", help="the payload is JSON")


def condition(text: str) -> tuple[str, str, str]:
    """One ``--where``: see `parse`."""
    try:
        return parse(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _payload(args: argparse.Namespace) -> Any:
    if args.json and args.payload is not None:
        try:
            return json.loads(args.payload)
        except (ValueError, RecursionError) as error:
            raise UsageError(f"the payload is not JSON: {error}") from None
    return args.payload


def run_event(args: argparse.Namespace) -> int:
    """Send an event to the programs at all members."""
    body = json.dumps({"topic": args.topic, "payload": _payload(args)})
    with client(args) as agent:
        content = agent.request("POST", "v1", "broadcast", body=body)
    return show(args, content, "")


def run_query(args: argparse.Namespace) -> int:
    """Ask the programs at all members (or at some), and print their answers."""
    body: dict[str, Any] = {"topic": args.topic, "payload": _payload(args), "relays": args.relays}
    where = selected(args.where) | ({"names": args.node} if args.node else {})
    body |= {"timeout": args.timeout} | ({"where": where} if where else {})
    # The agent may use the whole time-out; its answer needs some more.
    with client(args, args.timeout + REQUEST_TIMEOUT) as agent:
        content = agent.request("POST", "v1", "query", body=json.dumps(body))
    rows = [(each["responder"], value_text(each["payload"])) for each in content["answers"]]
    rows += [(name, "-") for name in content["silent"]]
    show_table(args, content, ("NAME", "ANSWER"), rows)
    return 0 if content["answers"] else 1


def run_events(args: argparse.Namespace) -> int:
    """Print each change of the member table, until Ctrl-C."""
    return follow(args, "events", patience=RESTART_SECONDS)


def run_monitor(args: argparse.Namespace) -> int:
    """Print the agent's log and all events, until Ctrl-C."""
    return follow(args, "monitor", patience=RESTART_SECONDS)


def follow(args: argparse.Namespace, *stream: str, patience: float = math.inf, **query: str) -> int:
    """Print what a stream says, a line for each item, until interrupted.

    The local time begins a line in a terminal. Elsewhere it has to be asked for: programs take the
    first word of a line for what has happened. An object has the time in UTC.
    """
    has_time = args.timestamps or is_terminal(sys.stdout)
    for event in items(args, lambda agent: agent.stream("v1", *stream, **query), patience):
        now = datetime.now(UTC)
        if args.output == "json":
            time = now.isoformat(timespec="milliseconds").replace("+00:00", "Z")
            tell(json_text(event | {"time": time}))
        else:
            local = now.astimezone().replace(tzinfo=None).isoformat(" ", "milliseconds")
            first, space, rest = printable(words(event)).partition(" ")
            line = colored(first, COLORS.get(first)) + space + rest
            tell(f"{local} {line}" if has_time else line)
    return 0


def words(event: dict[str, Any]) -> str:
    """An item of a stream as one line."""
    match event["kind"]:
        case "member":
            rival = f", rival at {event['rival']}" if "rival" in event else ""
            member = event["member"]
            return f"{event['event']} {member['name']} {member['address']}{rival}"
        case "event":
            return f"event {event['topic']} from {event['origin']}: {value_text(event['payload'])}"
        case "lost":
            return f"{event['missed']} events of {event['origin']} are lost"
        case "lagged":
            return f"{event['missed']} lines were left out: too many at once"
        case "arrived" | "departed" as kind:
            entry = event["entry"]
            return f"{kind} {entry if isinstance(entry, str) else value_text(entry)}"
        case _:
            return f"{event['level']} {event['message']}"
