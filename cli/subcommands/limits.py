"""The verb about how often something may happen."""

from __future__ import annotations

import argparse

from coterie.cli.subcommands.common import Subparsers, add_group, add_verb, ask_long, show


def add(subparsers: Subparsers) -> None:
    text = "limit how often something happens at all members together"
    actions = add_group(subparsers, "limit", text)
    hit = add_verb(actions, "hit", run_hit, timeout=1.0)
    hit.add_argument("name")
    hit.add_argument("key", nargs="?", default="", help="what is counted by itself, like a user")
    hit.add_argument("--rate", metavar="N", required=True, help="how often, in each window")
    text = "the length of a window, like 60 or 1h"
    hit.add_argument("--per", metavar="TIME", required=True, help=text)
    hit.add_argument("-n", metavar="N", help="how often it happens now (default: 1)")
    text = "never let more through, also in a partition; the agent needs the names of all members"
    hit.add_argument("--exact", action="store_true", help=text)


def run_hit(args: argparse.Namespace) -> int:
    """Count a use of KEY; exit code 0 when it may happen now, 1 when the limit is reached."""
    query = {"rate": args.rate, "per": args.per, "n": args.n}
    query["exact"] = "true" if args.exact else None
    content = ask_long(args, "POST", "v1", "limits", args.name, args.key, query=query)
    show(args, content, "")
    return 0 if content["admitted"] else 1
