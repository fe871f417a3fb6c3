"""The `backup` and `restore` subcommands."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Generator, Mapping
from contextlib import closing

from coterie.agent.client import AgentUnreachableError, Client
from coterie.cli.output import require_complete_output
from coterie.cli.subcommands.common import Subparsers, add_subcommand, client, show
from coterie.node.errors import NodeError
from coterie.node.storage.atomic_file import AtomicFile

BACKUP_TIMEOUT_SECONDS = 600.0
"""The default for `--timeout`. An agent with a million entries can take a minute or two to merge a
backup of the same size.
"""

RESPONSE_MARGIN_SECONDS = 1.0

SHARDED_HEADER = b"coterie backup 2\n"
"""The start of a backup with sharded maps. Importing it from the node would slow down startup."""


def add(subparsers: Subparsers) -> None:
    backup = add_subcommand(subparsers, "backup", run_backup, timeout=BACKUP_TIMEOUT_SECONDS)
    backup.add_argument("file", metavar="FILE", help="local file to write, or - for stdout")
    backup.add_argument("--skip-sharded", action="store_true", help="omit the sharded maps")
    text = (
        "save the data that the agent has, even if it is not ready (default: wait for readiness"
        " for 10s, or for --timeout if that is given, and then fail)"
    )
    backup.add_argument("--allow-unready", action="store_true", help=text)
    # `run_backup` must be able to tell whether `--timeout` was given.
    backup.set_defaults(defaults={"output": "table"})
    restore = add_subcommand(subparsers, "restore", run_restore, timeout=BACKUP_TIMEOUT_SECONDS)
    restore.add_argument("file", metavar="FILE", help="local file to read, or - for stdin")
    text = "also restore entries that were deleted after the backup was taken"
    restore.add_argument("--undelete", action="store_true", help=text)
    text = (
        "take over the rights to decrement bounded counters; use this only if the cluster that"
        " the backup came from no longer exists"
    )
    restore.add_argument("--take-rights", action="store_true", help=text)


def run_backup(args: argparse.Namespace) -> int:
    """Save a snapshot of all data to a file (taken while the agent runs).

    The file is written under a temporary name and renamed when it is complete.
    """
    query = {
        "sharded": "false" if args.skip_sharded else None,
        "allow_unready": "true" if args.allow_unready else None,
    }
    timeout = BACKUP_TIMEOUT_SECONDS if args.timeout is None else args.timeout
    if args.timeout and not args.allow_unready:
        # Wait a little longer than the agent, so that its reason for not being ready can arrive.
        query["timeout"] = f"{args.timeout:f}s"
        timeout += RESPONSE_MARGIN_SECONDS
    with client(args, timeout) as agent, closing(_download(agent, query)) as blocks:
        if args.file == "-":
            with require_complete_output("the backup"):
                for block in blocks:
                    sys.stdout.buffer.write(block)
            return 0
        size, file = 0, AtomicFile(args.file)
        try:
            for block in blocks:
                file.write(block)
                size += len(block)
            file.finish()
        finally:
            file.discard()
    return show(args, {"bytes": size}, "")


def _download(agent: Client, query: Mapping[str, str | None]) -> Generator[bytes, None, None]:
    """Yield the blocks of a backup. The agent aborts them if a shard becomes unreachable."""
    has_shards = None
    try:
        with closing(agent.download("v1", "backup", **query)) as blocks:
            for block in blocks:
                has_shards = block.startswith(SHARDED_HEADER) if has_shards is None else has_shards
                yield block
    except AgentUnreachableError as error:
        if not has_shards:
            raise
        raise NodeError(
            "the backup is incomplete",
            why=f"a shard may have become unreachable: {error}",
            remedy="repeat the backup, or pass --skip-sharded to omit the sharded maps",
        ) from None


def run_restore(args: argparse.Namespace) -> int:
    """Merge a backup into the cluster; newer changes and deletions are kept."""
    with (
        open(args.file, "rb") if args.file != "-" else sys.stdin.buffer as file,
        client(args) as agent,
    ):
        flags = {"undelete": args.undelete, "take_rights": args.take_rights}
        query = {name: "true" for name, is_set in flags.items() if is_set}
        content = agent.upload(file, "v1", "restore", **query)
    lines = [f"{content['undeleted']} deleted entries were restored"] if args.undelete else []
    # Older agents never skip values, and do not send this field.
    if skipped := content.get("left_out"):
        why = "they would be unpickled, and the backup is not authenticated by this cluster"
        lines.append(f"{skipped} values were skipped ({why}); try: {content['remedy']}")
    return show(args, content, "\n".join(lines))
