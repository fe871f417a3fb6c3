"""The verbs that save all data in a file, and merge such a file."""

from __future__ import annotations

import argparse
import sys
from contextlib import closing

from coterie.cli.output import whole_output
from coterie.cli.subcommands.common import Subparsers, add_verb, client, show
from coterie.node.storage.atomic_file import WholeFile

TIMEOUT = 600.0
"""Seconds without an answer, unless `--timeout` says otherwise: an agent that has a million entries
may take a minute or two to merge as many."""


def add(subparsers: Subparsers) -> None:
    backup = add_verb(subparsers, "backup", run_backup, timeout=TIMEOUT)
    backup.add_argument("file", metavar="FILE", help="on this machine; - is standard output")
    restore = add_verb(subparsers, "restore", run_restore, timeout=TIMEOUT)
    restore.add_argument("file", metavar="FILE", help="on this machine; - is standard input")
    text = "write again what the backup has and is deleted now"
    restore.add_argument("--undelete", action="store_true", help=text)
    text = "the cluster of the backup is gone: let this agent lower its bounded counters"
    restore.add_argument("--take-rights", action="store_true", help=text)


def run_backup(args: argparse.Namespace) -> int:
    """Save all data in a file (as it is at one moment, while the agent goes on).

    The file gets its name when it is complete.
    """
    with client(args) as agent, closing(agent.download("v1", "backup")) as blocks:
        if args.file == "-":
            with whole_output("the backup"):
                for block in blocks:
                    sys.stdout.buffer.write(block)
            return 0
        size, file = 0, WholeFile(args.file)
        try:
            for block in blocks:
                file.write(block)
                size += len(block)
            file.finish()
        finally:
            file.discard()
    return show(args, {"bytes": size}, "")


def run_restore(args: argparse.Namespace) -> int:
    """Merge a backup: what was changed or deleted since then stays so."""
    with (
        open(args.file, "rb") if args.file != "-" else sys.stdin.buffer as file,
        client(args) as agent,
    ):
        chosen = {"undelete": args.undelete, "take_rights": args.take_rights}
        query = {name: "true" for name, is_set in chosen.items() if is_set}
        content = agent.upload(file, "v1", "restore", **query)
    lines = [f"{content['undeleted']} deleted entries were written again"] if args.undelete else []
    if number := content.get("left_out"):  # earlier agents leave out nothing
        why = "they would be unpickled, and the file has no seal of this cluster"
        lines.append(f"{number} values were left out ({why}); try: {content['remedy']}")
    return show(args, content, "\n".join(lines))
