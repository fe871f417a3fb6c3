"""The verb `audit`: who changed what, and whether the log of that is as it was written."""

from __future__ import annotations

import argparse
import csv
import json
import sqlite3
import sys
from pathlib import Path

from coterie.cli.output import print_json, whole_output
from coterie.cli.subcommands.common import (
    REQUEST_TIMEOUT,
    Subparsers,
    UsageError,
    add_group,
    add_options,
    add_output,
    read,
    show_table,
)
from coterie.node.errors import NodeError

FIELDS = ("n", "at", "who", "via", "do", "type", "name", "key", "result", "missed", "hash")
"""The columns of an export."""

SHOWN = 8
"""Digits of a hash in a table: enough to see which records are about the same name."""

LIMIT = 100


def add(subparsers: Subparsers) -> None:
    actions = add_group(subparsers, "audit", "tell who changed what, from an agent's audit log")
    text = "list the latest changes, or those of a name or a key"
    # `--key` stands for the key of a certificate before the verb, and for that of an entry here.
    show = actions.add_parser("show", help=text, description=text, conflict_handler="resolve")
    add_options(show, argparse.SUPPRESS)
    show.set_defaults(run=run_show, defaults={"output": "table", "timeout": REQUEST_TIMEOUT})
    text = "logs to look into (default: that of the agent)"
    show.add_argument("files", metavar="FILE", nargs="*", type=Path, help=text)
    show.add_argument("--name", help="the name of a counter, a set, a map, …")
    show.add_argument("--key", help="a key or an element under that name")
    text = f"list that many at most (default {LIMIT})"
    show.add_argument("--limit", metavar="N", type=int, default=LIMIT, help=text)

    text = "check that a log is as it was written; else name the first record that is not"
    verify = _add_offline(actions, "verify", text)
    text = "the hash of a record, as it was noted elsewhere: it has to be there"
    verify.add_argument("--expect", metavar="HASH", help=text)
    add_output(verify, "json: an object with what was found")
    verify.set_defaults(run=run_verify)

    export = _add_offline(actions, "export", "print all records, for other programs")
    text = "jsonl: an object in each line (default); csv: a table with a header"
    export.add_argument("--format", choices=("jsonl", "csv"), default="jsonl", help=text)
    export.set_defaults(run=run_export)


def _add_offline(actions: Subparsers, action: str, text: str) -> argparse.ArgumentParser:
    """An action that reads files, and needs no agent."""
    parser: argparse.ArgumentParser = actions.add_parser(action, help=text, description=text)
    text = "a log, also with those that it followed, as in audit.log*"
    parser.add_argument("files", metavar="FILE", nargs="+", type=Path, help=text)
    return parser


def run_show(args: argparse.Namespace) -> int:
    from coterie.agent.auditing.inspection import latest

    if args.key is not None and args.name is None:
        raise UsageError("a key is looked for under a name", remedy="--name NAME --key KEY")
    if args.limit < 1:
        raise UsageError(f"{args.limit} is not a number of records", remedy="--limit 20")
    if args.files:
        try:
            content = {"records": latest(args.files, args.name, args.key, args.limit)}
        except LookupError as error:
            raise NodeError(str(error.args[0])) from None
        except sqlite3.Error as error:
            what = f"the salts of {str(args.files[-1])!r} cannot be read"
            raise NodeError(what, why=str(error)) from None
    else:
        content = read(args, "v1", "audit", name=args.name, key=args.key, limit=str(args.limit))
    rows = [
        (
            record["at"],
            record["who"],
            " ".join(filter(None, (record["do"], record.get("type")))),
            *(record.get(field, "-")[:SHOWN] for field in ("name", "key")),
            record["result"],
        )
        for record in content["records"]
    ]
    return show_table(args, content, ("TIME", "WHO", "DID", "NAME", "KEY", "RESULT"), rows)


def run_verify(args: argparse.Namespace) -> int:
    from coterie.agent.auditing.inspection import checked

    found = checked(args.files, args.expect)
    if getattr(args, "output", "table") == "json":
        print_json(found._asdict())
    elif found.broken:
        print(f"not as it was written: {found.broken}")
    elif not found.last:
        print("there are no records yet")
    else:
        print(f"records {found.first} to {found.last} are as they were written")
        print(f"the hash of the last one is {found.hash}")
    for sentence in found.unknown:
        print(f"coterie: {sentence}", file=sys.stderr)
    return 1 if found.broken else 0


@whole_output("the export")
def run_export(args: argparse.Namespace) -> int:
    """Print all records, as they are: `audit verify` tells whether they are right."""
    from coterie.agent.auditing.hash_chain import link_of
    from coterie.agent.auditing.inspection import in_order, lines_of

    table = csv.DictWriter(sys.stdout, FIELDS, extrasaction="ignore", lineterminator="\n")
    if args.format == "csv":
        table.writeheader()
    for file in in_order(args.files)[0]:
        for line in lines_of(file):
            if link_of(line) is None:  # unfinished, as after a crash
                continue
            if args.format == "csv":
                table.writerow(json.loads(line))
            else:
                sys.stdout.buffer.write(line)  # UTF-8 in any locale: its hash is of these bytes
    return 0
