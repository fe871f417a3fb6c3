"""The `event` and `query` subcommands send messages, and `events` and `monitor` stream them."""

import argparse
import json
import math
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any

from coterie.agent.client import DEFAULT_TIMEOUT, Client
from coterie.cli.output import (
    COLORS,
    colored,
    format_json,
    format_value,
    is_terminal,
    print_error,
    printable,
)
from coterie.cli.subcommands.common import (
    Subparsers,
    UsageError,
    add_subcommand,
    client,
    show,
    show_table,
    write,
)
from coterie.cli.subcommands.long_running import print_line, reconnecting_stream
from coterie.cli.subcommands.values import JSON_LINES_REASON, JSON_LINES_REMEDY, is_json_lines
from coterie.node.configuration.tag_filters import parse, to_where_arguments

RECONNECT_TIMEOUT_SECONDS = 10.0
"""How long `events` and `monitor` wait for the agent to come back before they exit."""


def add(subparsers: Subparsers) -> None:
    event = add_subcommand(subparsers, "event", run_event, keyed=True)
    _add_topic(event)
    query = add_subcommand(subparsers, "query", run_query, timeout=5.0)
    _add_topic(query)
    add_where_option(query, parse_tag_filter, "query only members")
    text = "query only this member; may be repeated"
    query.add_argument("--node", metavar="NAME", action="append", default=[], help=text)
    text = "also relay each response through N other members"
    query.add_argument("--relays", metavar="N", type=int, default=0, help=text)
    add_stream_options(add_subcommand(subparsers, "events", run_events, timeout=None))
    add_stream_options(add_subcommand(subparsers, "monitor", run_monitor, timeout=None))


def add_stream_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of the subcommands that call `follow`."""
    text = "prefix each line with the local time, even if stdout is not a terminal"
    parser.add_argument("--timestamps", action="store_true", help=text)
    # These subcommands always follow. The flag is accepted because users know it from `tail`,
    # `docker logs` and `journalctl`.
    parser.add_argument("-f", "--follow", action="store_true", help=argparse.SUPPRESS)


def add_where_option(
    parser: argparse.ArgumentParser, convert: Callable[[str], Any], help_prefix: str
) -> None:
    """Add the `--where` option, which selects members by tag."""
    text = f"{help_prefix} with this tag; in a pattern, * matches any text and ? one character"
    form = "TAG=TEXT|TAG~PATTERN"
    parser.add_argument(
        "--where", metavar=form, type=convert, action="append", default=[], help=text
    )


def _add_topic(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("topic", help="the topic that applications subscribe to")
    parser.add_argument("payload", nargs="?", help="a string, or any JSON value with --json")
    parser.add_argument("--json", action="store_true", help="parse the payload as JSON")


def parse_tag_filter(text: str) -> tuple[str, str, str]:
    """Parse one `--where` value; see `node/configuration/tag_filters.py` for the syntax."""
    try:
        return parse(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _payload(args: argparse.Namespace) -> Any:
    if args.json and args.payload is not None:
        try:
            return json.loads(args.payload)
        except (ValueError, RecursionError) as error:
            if is_json_lines(error):
                what = "the payload is not valid JSON"
                raise UsageError(what, why=JSON_LINES_REASON, remedy=JSON_LINES_REMEDY) from None
            raise UsageError(f"the payload is not valid JSON: {error}") from None
    return args.payload


def run_event(args: argparse.Namespace) -> int:
    """Broadcast a user event to all members."""
    body = json.dumps({"topic": args.topic, "payload": _payload(args)})
    return show(args, write(args, "POST", "v1", "broadcast", body=body), "")


def run_query(args: argparse.Namespace) -> int:
    """Send a query and print the members' responses."""
    body: dict[str, Any] = {"topic": args.topic, "payload": _payload(args), "relays": args.relays}
    try:
        where = to_where_arguments(args.where) | ({"names": args.node} if args.node else {})
    except ValueError as error:
        raise UsageError(str(error)) from None
    body |= {"timeout": args.timeout} | ({"where": where} if where else {})
    with client(args, DEFAULT_TIMEOUT) as agent:
        content = agent.request("POST", "v1", "query", body=json.dumps(body))
    rows = [(reply["responder"], format_value(reply["payload"])) for reply in content["answers"]]
    rows += [(name, "-") for name in content["silent"]]
    show_table(args, content, ("NAME", "ANSWER"), rows)
    if content["answers"]:
        return 0
    if content["silent"]:
        why = f"timed out after {args.timeout:g} s"
    elif where:
        why = "no member matches the filters and has a working handler"
    else:
        why = "no member has a working handler"
    print_error(f"no answer to the query {args.topic!r} ({why})")
    return 1


def run_events(args: argparse.Namespace) -> int:
    """Stream membership changes until Ctrl-C."""
    return follow(args, lambda agent: agent.stream("v1", "events"), RECONNECT_TIMEOUT_SECONDS)


def run_monitor(args: argparse.Namespace) -> int:
    """Stream the agent's log and all events until Ctrl-C."""
    return follow(args, lambda agent: agent.stream("v1", "monitor"), RECONNECT_TIMEOUT_SECONDS)


def follow(
    args: argparse.Namespace,
    open_stream: Callable[[Client], Iterator[dict[str, Any]]],
    reconnect_timeout: float = math.inf,
) -> int:
    """Print one line for each item of a stream, until interrupted.

    Lines start with the local time on a terminal. Elsewhere this requires `--timestamps`, because
    scripts read the first word of a line as the event type. JSON output has the time in UTC.
    """
    has_time = args.timestamps or is_terminal(sys.stdout)
    for event in reconnecting_stream(args, open_stream, reconnect_timeout):
        now = datetime.now(UTC)
        if args.output == "json":
            time = now.isoformat(timespec="milliseconds").replace("+00:00", "Z")
            print_line(format_json(event | {"time": time}))
        else:
            local = now.astimezone().replace(tzinfo=None).isoformat(" ", "milliseconds")
            first, space, rest = printable(format_stream_item(event)).partition(" ")
            line = colored(first, COLORS.get(first)) + space + rest
            print_line(f"{local} {line}" if has_time else line)
    return 0


def format_stream_item(event: dict[str, Any]) -> str:
    """Format a stream item as one line of text."""
    match event["kind"]:
        case "member":
            rival = f", conflicting process at {event['rival']}" if "rival" in event else ""
            member = event["member"]
            return f"{event['event']} {member['name']} {member['address']}{rival}"
        case "event":
            return (
                f"event {event['topic']} from {event['origin']}: {format_value(event['payload'])}"
            )
        case "lost":
            return f"{event['missed']} events from {event['origin']} were lost"
        case "lagged":
            return f"{event['missed']} lines were dropped: the client fell behind"
        case "arrived" | "departed" as kind:
            entry = event["entry"]
            return f"{kind} {entry if isinstance(entry, str) else format_value(entry)}"
        case _:
            return f"{event['level']} {event['message']}"
